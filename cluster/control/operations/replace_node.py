"""`azimuth node replace`: replaces a node with a new one at a new address, while the shard serves.

Each step can be interrupted, and repeating the command resumes from there:

1. The new node is added to cluster.toml as `joining`, and started.
2. The shard's leader is asked repeatedly to advance the change (`Node.change_members`), until the new node
   votes and the old one is no longer a member. No request is lost or refused meanwhile.
3. cluster.toml is updated, and the old node is stopped and deleted.

The new membership is saved only after the change has committed, because a node that has lost its disk
recovers from the members that cluster.toml names (cluster/raft/recovery.py).

A new node that can never start would block the shard's changes forever. So until it votes, the replacement
can be cancelled with `--undo`, which restores the old membership.

With `--host`, the operator starts the new node on that host under a supervisor, and the command waits for it.
Supervised nodes are never stopped or deleted from here.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from azimuth.cluster.az.topology import NodeSpec, ShardSpec
from azimuth.cluster.control.admin_client import AdminClient, Unreachable
from azimuth.cluster.control.cluster_status import describe_states
from azimuth.cluster.control.layout import check_upgraded
from azimuth.cluster.control.local.launcher import Launcher, LaunchError, Progress
from azimuth.cluster.control.local.status import ask
from azimuth.cluster.control.operations.find_primary import find_primary
from azimuth.cluster.control.operations.placement import (
    Host,
    check_new_nodes,
    has_own_addresses,
    parse_host,
    place_node,
)
from azimuth.cluster.control.progress import Part
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.control.waiting import Waiter
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.node_status import NodeStatus
from azimuth.cluster.shard.routing.members import newcomer_like, number_of
from azimuth.cluster.types import Az, NodeId, ShardId

COMMAND = "node replace"  # as recorded in state.json while it is unfinished
LEADER_S = 5.0  # timeout for an election among nodes that answer
FIND_S = 30.0  # timeout for finding a leader that answers
CLIENT_DRAIN_S = 5.0


@dataclass(frozen=True, slots=True)
class Replaced:
    gone: NodeId
    node: NodeSpec  # the replacement
    seconds: float
    supervised: bool = False  # a supervisor runs the new node


def replace_node(
    launcher: Launcher,
    node_id: str,
    on_progress: Progress,
    host: str | None = None,
    on_added: Callable[[NodeSpec], None] = lambda node: None,
) -> Replaced:
    """Replace the node `node_id` with a new node, and wait until the old node has been removed.

    By default the new node is started on this machine. If `host` is given, the caller must have the node
    started on that host; the callback `on_added` receives the node's spec for that purpose. Raises
    ConfigError or LaunchError.
    """
    begin = time.monotonic()
    with launcher.locked(on_progress):
        gone, comes = plan_replacement(launcher, node_id, host)
        supervised = host is not None or launcher.is_supervised(comes.id)
        launcher.note_begun(COMMAND, {gone.shard: 0})
        if launcher.topology.find(comes.id) is None:
            if supervised:
                launcher.mark_supervised(comes.id)
            launcher.add(comes)
        if not supervised:
            launcher.start([comes.id])
        elif not launcher.answering_elsewhere([comes.id]):
            on_added(comes)
        if launcher.state().isolated:
            launcher.apply_isolation()
    # Not under the lock: this may take long, and an operator may have to start a node or heal a zone.
    with launcher.admin() as admin:
        change_members(launcher, admin, gone.shard, [comes], [gone.id], on_progress, ours=not supervised)
        let_clients_go(admin, gone)
    with launcher.locked(on_progress):
        write_down(launcher, gone.shard, (comes, gone))
        launcher.note_begun(COMMAND, {})
    return Replaced(gone.id, replace(comes, joining=False), time.monotonic() - begin, supervised)


def plan_replacement(launcher: Launcher, node_id: str, host: str | None) -> tuple[NodeSpec, NodeSpec]:
    """Return the node to remove and the node to add, without changing anything. Raises ConfigError if the
    replacement could not succeed now."""
    if launcher.config.durability == "async":
        raise ConfigError("nodes of an asynchronous cluster cannot be replaced")
    gone = launcher.node(node_id)
    if gone.joining:
        raise ConfigError(f"{gone.id} is still joining its shard")
    shard = launcher.topology.shard(gone.shard)
    comes, wanted = _already_coming(shard, gone), None if host is None else _host_in(gone.az, host)
    if comes is None and wanted is None and launcher.supervised([gone.id]):
        raise ConfigError(
            f"a supervisor runs {gone.id}: give --host, the address at which you start the new node"
        )
    if comes is not None and wanted is not None and wanted.name != comes.host:
        raise ConfigError(
            f"{comes.id} is to join on {comes.host}: finish that first, or give it up with --undo"
        )
    with launcher.admin() as admin:
        used = numbers_used(launcher, admin, shard)
        if comes is None:
            comes = newcomer(launcher.topology.nodes, gone, used, wanted or Host(gone.host))
            check_newcomers(launcher, admin, [comes], [gone])
    return gone, comes


def _host_in(az: Az, text: str) -> Host:
    """Parse the value of `--host` for a node in the zone `az`. It may have the form `AZ=HOST`, as in other
    commands. Raises ConfigError if it names another zone."""
    named, equals, rest = text.partition("=")
    if not equals or "," in named:
        return parse_host(text)
    if named.strip() != az:
        raise ConfigError(f"the new node stays in zone {az}, so give a host there, not in {named}")
    return parse_host(rest)


def write_down(launcher: Launcher, shard: ShardId, *changes: tuple[NodeSpec | None, NodeSpec | None]) -> None:
    """Kill and delete the nodes that were removed from `shard`, and save its new members in cluster.toml.

    Each of `changes` is a committed membership change, as a pair (added node, removed node). They are saved
    in one write, because saving only some could leave too many voters in one zone, and nodes refuse to start
    with such a file. Idempotent, because a concurrent command may already have saved the changes.
    """
    came = {comes.id for comes, _ in changes if comes is not None}
    gone = sorted(node.id for _, node in changes if node is not None)
    launcher.kill(gone)
    lives = launcher.answering_elsewhere(gone) if gone else []
    nodes = launcher.topology.shard(shard).nodes
    launcher.change_nodes(
        shard,
        [
            replace(node, joining=node.joining and node.id not in came)
            for node in nodes
            if node.id not in gone
        ],
    )
    for node in gone:
        if node not in lives:
            launcher.delete_node(node)


def undo_replacement(launcher: Launcher, node_id: str, on_progress: Progress) -> NodeSpec:
    """Cancel the replacement of `node_id`, delete the joining node and return it. Raises ConfigError or
    LaunchError."""
    with launcher.locked(on_progress):
        stays = launcher.node(node_id)
        shard = launcher.topology.shard(stays.shard)
        coming = None if stays.joining else _already_coming(shard, stays)
        if coming is None:
            raise ConfigError(f"{stays.id} is not being replaced: there is nothing to undo")
        with launcher.admin() as admin:
            _revert_change(launcher, admin, stays, coming, on_progress)
        launcher.kill([coming.id])
        launcher.change_nodes(shard.id, [node for node in shard.nodes if node is not coming])
        launcher.delete_node(coming.id)
        launcher.note_begun(COMMAND, {})
    return coming


def _revert_change(
    launcher: Launcher, admin: AdminClient, stays: NodeSpec, coming: NodeSpec, on_progress: Progress
) -> None:
    """Ask the shard's leader to cancel a node replacement: remove the new node `coming`, and keep the old
    node `stays`. Raises ConfigError if `stays` was already removed, and LaunchError if there is no
    primary."""
    for _ in Waiter(FIND_S * slowness()).polls():
        primary = find_primary(admin, launcher, stays.shard)
        if primary is None:
            break
        with suppress(Unreachable):
            reply = admin.change_members(primary, [stays], [coming.id], can_serve=False)
            if reply.reason:
                raise ConfigError(
                    f"{coming.id} has replaced it already: run the command again without --undo"
                )
            if reply.accepted and not reply.waits_for:
                return
            on_progress(f"waiting for {reply.waits_for or 'a leader'}")
    raise LaunchError(
        f"shard {stays.shard} has no primary that could remove {coming.id}: start its nodes first"
    )


def let_clients_go(admin: AdminClient, gone: NodeSpec) -> None:
    """Wait briefly for the removed node `gone` to redirect its clients and close their connections. Returns
    at once if the node is down."""
    for _ in Waiter(CLIENT_DRAIN_S * slowness()).polls():
        answer = admin.statuses([gone.id]).get(gone.id)
        if answer is None or not answer.sessions:
            return


def _already_coming(shard: ShardSpec, gone: NodeSpec) -> NodeSpec | None:
    """Return the node that an interrupted command added to replace `gone`, or None. Raises ConfigError if a
    joining node is replacing a different member."""
    coming = next((node for node in shard.nodes if node.joining), None)
    if coming is not None and (coming.az, coming.journal_only) != (gone.az, gone.journal_only):
        others = [
            node.id
            for node in shard.nodes
            if (node.az, node.journal_only) == (coming.az, coming.journal_only)
        ]
        place = " or ".join(node for node in others if node != coming.id)
        raise ConfigError(
            f"{coming.id} is taking the place of {place}: finish that first, or give it up with --undo"
        )
    return coming


def numbers_used(launcher: Launcher, admin: AdminClient, shard: ShardSpec) -> int:
    """Return the highest number that a node of `shard` has ever had.

    Raises ConfigError unless the shard could commit a membership change now. That needs a leader, and a
    majority of voters that answer and may vote.
    """
    voters = [node.id for node in shard.nodes if not node.joining]
    waiter = Waiter(LEADER_S * slowness(), error=ConfigError, advice="restore the links between its nodes")
    while True:
        answers = ask(launcher.topology, admin, [node.id for node in shard.nodes])
        leader = next((answer for answer in answers.values() if answer.is_leader), None)
        current = voters if leader is None else list(leader.voters) or voters
        able = [node for node in current if node in answers and not answers[node].recovering]
        if 2 * len(able) <= len(current):
            lacking = ", ".join(node for node in current if node not in able)
            raise ConfigError(
                f"shard {shard.id} has no majority: start more of its nodes first ({lacking} cannot vote; if "
                "their disks are lost, see docs/operate/recovery.md)"
            )
        if leader is not None and (leader.confirmed or not leader.is_primary):
            used = (answer.members_numbers_used for answer in answers.values())
            return max(
                *used, *(number_of(node.id) for node in shard.nodes)
            )  # a joining node is in no log yet
        waiter.sleep_or_raise(f"a leader of shard {shard.id}", "it has no majority that is connected")


def newcomer(nodes: Sequence[NodeSpec], like: NodeSpec, used: int, host: Host) -> NodeSpec:
    """Return a joining node on `host`, with the shard, zone and kind of the node `like`. Its number follows
    `used`, and its ports differ from those of the cluster's `nodes`."""
    spec = newcomer_like(like, used, host=like.host, port=like.port, peer_port=like.peer_port)
    return place_node(replace(spec, joining=True), host, nodes, like.port)


def check_newcomers(
    launcher: Launcher, admin: AdminClient, comes: Sequence[NodeSpec], goes: Sequence[NodeSpec]
) -> None:
    """Raise ConfigError if the nodes `comes` must not be added to the cluster in place of the nodes
    `goes`."""
    check_new_nodes(launcher.config, [node for node in launcher.topology.nodes if node not in goes], comes)
    if has_own_addresses(comes):
        check_upgraded(admin, launcher.topology, "read bind and announce addresses")


def change_members(
    launcher: Launcher,
    admin: AdminClient,
    shard: ShardId,
    comes: Sequence[NodeSpec],
    goes: Sequence[NodeId],
    on_progress: Progress,
    *,
    ours: bool = True,
) -> None:
    """Add the nodes `comes` to the shard, remove the nodes `goes`, and wait until the membership change
    commits.

    `ours` means that this launcher started the new nodes. In that case LaunchError is raised if one of them
    exits.
    """
    members = [node.id for node in launcher.topology.shard(shard).nodes]
    waits_for, advice = "a leader", "repeat the command later to resume"
    waiter = Waiter(FIND_S * slowness(), error=LaunchError, advice=advice, on_progress=on_progress)
    while True:
        for new in comes:
            if ours and new.id not in launcher.running():
                raise LaunchError(
                    f"node {new.id} ended: {launcher.last_words(new.id)} (fix it and repeat, or --undo)"
                )
        answers = admin.statuses(members)
        newcomer = answers.get(comes[0].id) if comes else None
        can_serve = all(new.id in answers and can_become_voter(answers[new.id]) for new in comes)
        if newcomer is not None and newcomer.engine_trouble:
            waits_for = f"the engine of {newcomer.node}: {newcomer.engine_trouble}"
        for node, answer in answers.items():
            if not answer.is_leader:
                continue
            try:
                reply = admin.change_members(node, comes, goes, can_serve=can_serve)
            except Unreachable:
                continue
            if not reply.accepted:
                continue
            waiter.deadline.extend()
            if reply.reason:
                raise ConfigError(reply.reason)
            if not reply.waits_for:
                return
            waits_for = reply.waits_for
        waiter.sleep_or_raise(
            f"a leader of shard {shard} to answer",
            describe_states(members, answers),
            progress=_how_far(f"waiting for {waits_for}", newcomer, answers.values()),
        )


def can_become_voter(answer: NodeStatus) -> bool:
    """Return whether a joining node's status `answer` shows that it is ready to become a voter.

    The node must serve, and must have finished recovering its log. A voter can finish recovery only after
    every other voter has answered it. A node that is promoted too early would thus be stuck if one voter is
    permanently down.
    """
    return answer.is_serving and not answer.recovering


def _how_far(text: str, newcomer: NodeStatus | None, answers: Iterable[NodeStatus]) -> str:
    """Attach a joining node's catch-up progress to the message `text`, for a progress bar.

    `newcomer` is the joining node's status. During a snapshot download, progress is the bytes received.
    Otherwise it is the node's applied offset, out of the highest commit offset in `answers`.
    """
    if newcomer is None:
        return text
    if total := newcomer.installing_total:
        return Part(text, newcomer.installing_bytes, total)
    total = max(answer.commit_offset for answer in answers)
    return Part(text, newcomer.applied_offset, total) if total else text
