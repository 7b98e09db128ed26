"""The steps that `node replace`, `replica add` and `replica remove` share.

1. `read_members` asks the shard's leader for the committed members, from which the command plans.
2. `begin_change` adds the new nodes to cluster.toml as `joining`, has the leader commit the goal, which
   reserves their ids and addresses (operations/address_claims.py), and only then starts them.
3. `finish_change` repeats the request until the change has committed.
4. `save_members` deletes the nodes that have left, and writes the committed members to cluster.toml. A node
   that has lost its disk recovers from the members in that file (cluster/raft/recovery.py).

The leader checks every request (cluster/shard/routing/member_change.py), so a command may pause or end
between any two of them. The directory's lock protects only its files. Supervised nodes are never stopped.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from azimuth.cluster.az.replicas import Goal
from azimuth.cluster.az.topology import NodeSpec, ShardSpec, Topology
from azimuth.cluster.errors import ConfigError, LaunchError
from azimuth.cluster.operations.address_claims import nodes_to_withdraw, read_other_nodes
from azimuth.cluster.operations.admin import Admin, Unreachable, ask
from azimuth.cluster.operations.cluster_status import describe_states
from azimuth.cluster.operations.layout import nodes_with_shared_address, read_records
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.placement import (
    Host,
    HostProbe,
    check_new_nodes,
    host_of,
    place_node,
)
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.progress import Part, Progress
from azimuth.cluster.operations.shard_members import ShardMembers, reported_members
from azimuth.cluster.shard.routing.member_change import Change
from azimuth.cluster.shard.routing.members import (
    decode_nodes,
    members_of,
    newcomer_like,
    shard_of,
)
from azimuth.cluster.types import NodeId, ShardId

LEADER_S = 5.0  # timeout for an election among nodes that answer
FIND_S = 30.0  # timeout for finding a leader that answers
CLIENT_DRAIN_S = 5.0


class Refused(ConfigError):
    """A membership change that a leader has refused, or that other commands have made ineffective."""


def outdated_change(members: ShardMembers) -> Refused:
    """Return the error for a change that has ended with the wrong replicas among `members`."""
    return Refused(
        f"another command has changed the members of shard {members.leader.shard}, whose number of replicas "
        f"is now {members.replicas}: look at `azimuth status` before you repeat this command"
    )


def read_members(platform: Platform, shard: ShardId, *, wait_for_majority: bool = False) -> ShardMembers:
    """Return the committed members of `shard`. Raises ConfigError if the shard has no leader, and unless
    `wait_for_majority`, as soon as no majority of its voters answers and may vote."""
    topology = platform.topology
    nodes = {node.id: node for node in topology.shard(shard).nodes}
    timeout_s = FIND_S if wait_for_majority else LEADER_S
    waiter = platform.clock.waiter(timeout_s, error=ConfigError, advice="restore the links between its nodes")
    change_waiter = platform.clock.waiter(FIND_S, error=ConfigError, advice="see `azimuth status`")
    with platform.admin() as admin:
        while True:
            answers = ask(topology, admin, list(nodes))
            for node in _find_members(admin, topology, shard, answers):
                if node.id not in nodes or nodes[node.id].joining:
                    nodes[node.id] = node
            admin.learn(nodes.values())
            if missing := [node for node in nodes if node not in answers]:  # newly learned, late or dead
                answers |= ask(topology, admin, missing)
            if not wait_for_majority:
                _check_majority(topology.shard(shard), answers)
            members = reported_members(topology, shard, answers)
            if members is not None and _has_committed_members(members.leader):
                return members
            if members is not None and members.leader.confirmed:  # a revert takes longer than an election
                waiter.deadline.extend()
                change_waiter.sleep_or_raise(f"the change of the members of shard {shard} to end")
            else:
                waiter.sleep_or_raise(f"a leader of shard {shard}", "it has no majority that is connected")


def _find_members(
    admin: Admin, topology: Topology, shard: ShardId, answers: Mapping[NodeId, NodeStatus]
) -> list[NodeSpec]:
    """Return the members that the nodes of `shard` list in their `answers`. If none has answered, ask the
    other shards, because an interrupted command resumes with nodes that may all have left since."""
    if not answers and (record := read_records(admin, topology).get(shard)):
        return list(decode_nodes(record.data).nodes)
    return [node for answer in answers.values() for node in decode_nodes(answer.members).nodes]


def _check_majority(shard: ShardSpec, answers: Mapping[NodeId, NodeStatus]) -> None:
    """Raise ConfigError unless `answers` show that a majority of the shard's voters may vote."""
    if not answers:
        raise ConfigError(
            f"no node of shard {shard.id} answers: start them, or if they have all been replaced, copy "
            "cluster.toml from a running node's host (if their disks are lost, see docs/operate/recovery.md)"
        )
    voters = max(answers.values(), key=lambda answer: (answer.is_leader, answer.commit_index)).voters
    lacking = [node for node in voters if node not in answers or answers[node].recovering]
    if 2 * len(lacking) >= len(voters):
        raise ConfigError(
            f"shard {shard.id} has no majority: start more of its nodes first ({', '.join(lacking)} cannot "
            "vote; if their disks are lost, see docs/operate/recovery.md)"
        )


def _has_committed_members(leader: NodeStatus) -> bool:
    """Return whether the members in the status `leader` are committed and current."""
    return leader.members_committed and (leader.confirmed or not leader.is_primary)


def save_members(platform: Platform, members: ShardMembers) -> None:
    """Kill and delete the nodes that have left the shard, and write its `members` to cluster.toml.

    The caller must have held the directory's lock since it read `members`.
    """
    shard = platform.topology.shard(members.leader.shard)
    configured = [node.id for node in shard.nodes]
    # The topology that the nodes report lacks removed nodes, whose processes or files may still be here.
    saved = [node.id for node in platform.saved_topology.nodes if not platform.is_supervised(node.id)]
    here = {node for node in (*configured, *saved, *platform.running()) if shard_of(node) == shard.id}
    if gone := sorted(node for node in here if members.was_removed(node)):
        platform.kill(gone)
        supervised = platform.answering_elsewhere(node for node in gone if node in configured)
        for node in gone:
            if node not in supervised:
                platform.delete_node(node)
    left_out = {*gone, *_joining_at_taken_address(members)}
    nodes = tuple(node for node in members.nodes if node.id not in left_out)
    if nodes != shard.nodes or platform.topology != platform.saved_topology:
        platform.change_nodes(shard.id, nodes)


def _joining_at_taken_address(members: ShardMembers) -> set[NodeId]:
    """Return the joining nodes whose address another shard has given to a node at the same time."""
    return nodes_with_shared_address(members.cluster_nodes) & {node.id for node in members.joining}


def begin_change(
    platform: Platform,
    members: ShardMembers,
    change: Change,
    on_progress: Progress,
    on_added: Callable[[NodeSpec], None] | None,
) -> tuple[Change, list[NodeId]]:
    """Commit the goal of `change`, and have its new nodes started. Returns the change to finish, which has
    other new nodes if another shard has taken an address, and the nodes that run from this directory.

    If a supervisor runs the new nodes, `on_added` receives each that the operator must start. The caller must
    have held the directory's lock since it read `members`. Raises ConfigError or LaunchError.
    """
    save_members(platform, members)
    if not change.comes:
        return change, []
    shard = members.leader.shard
    if conflict := _find_address_conflict(platform, shard, change):
        change = _with_free_addresses(platform.hosts, members, change, *conflict)
    while True:
        try:
            _commit_goal(platform, members, change, on_progress, is_supervised=on_added is not None)
        except Refused:  # the leader may have learned of the other shard's node first
            if not (conflict := _find_address_conflict(platform, shard, change)):
                raise
        else:
            if not (conflict := _find_address_conflict(platform, shard, change)):
                break
        members = read_members(platform, shard, wait_for_majority=True)
        change = _with_free_addresses(platform.hosts, members, change, *conflict)
    elsewhere = platform.answering_elsewhere(node.id for node in change.comes)
    to_start = [node for node in change.comes if node.id not in elsewhere]
    if to_start and members.logged.goal is not None:
        # Another directory may have begun the change, and have issued the certificates only there.
        platform.issue_certificates(platform.topology)
    if on_added is None:
        platform.start([node.id for node in to_start], are_logged=True)
    else:
        for node in to_start:
            on_added(node)
    platform.restore_isolation()
    return change, [node.id for node in to_start if on_added is None]


def _commit_goal(
    platform: Platform, members: ShardMembers, change: Change, on_progress: Progress, *, is_supervised: bool
) -> None:
    """Add the new nodes of `change` to cluster.toml, and wait until the shard has them as learners."""
    shard = members.leader.shard
    for node in change.comes:
        if is_supervised:
            platform.mark_supervised(node.id)
        if node not in members.nodes:
            platform.add(node)
    try:
        _repeat_request(platform, shard, change, on_progress, until_logged=True)
    except ConfigError:
        save_members(platform, members)
        raise
    if members.membership.learners.intersection(change.goes):  # their addresses may be another shard's
        save_members(platform, read_members(platform, shard, wait_for_majority=True))


def _find_address_conflict(
    platform: Platform, shard: ShardId, change: Change
) -> tuple[list[NodeSpec], list[NodeSpec]] | None:
    """Return the new nodes of `change` whose address another shard has taken, and the nodes of all other
    shards. Returns None if no address is taken."""
    with platform.admin() as admin:
        others = read_other_nodes(admin, platform.topology, shard)
        withdrawn = nodes_to_withdraw(admin, change.comes, others)
    return (withdrawn, others) if withdrawn else None


def _with_free_addresses(
    probe: HostProbe,
    members: ShardMembers,
    change: Change,
    withdrawn: Sequence[NodeSpec],
    others: Sequence[NodeSpec],
) -> Change:
    """Return `change` with a node at free ports of the same host in place of each `withdrawn` one. `others`
    are the nodes of the other shards. Raises ConfigError if the change has ended meanwhile."""
    comes, goes = [node for node in change.comes if node not in withdrawn], [*change.goes]
    used = members_of(change.comes, members.numbers_used).numbers_used
    # Two commands that withdraw at the same time must not choose the same ports again.
    skipped = sum(node.joining and node.shard < members.leader.shard for node in others)
    for node in withdrawn:
        if members.was_removed(node.id) or node.id in members.membership.voters:
            raise ConfigError(f"another command has ended the addition of {node.id}: see `azimuth status`")
        nodes = [*others, *members.cluster_nodes, *comes]
        if any(node.id == known.id for known in members.nodes):  # an id never changes its address
            comes.append(newcomer(probe, nodes, node, used, host_of(node, len(withdrawn) + skipped)))
            goes.append(node.id)
            used += 1
        else:
            comes.append(place_node(probe, node, host_of(node), nodes, node.port))
    return replace(change, comes=sorted(comes, key=lambda node: node.id), goes=goes)


def finish_change(
    platform: Platform, shard: ShardId, change: Change, on_progress: Progress, started: Sequence[NodeId] = ()
) -> ShardMembers:
    """Wait until `change` has committed, then save and return the shard's members. Raises ConfigError, or
    LaunchError, for example if one of the nodes `started` exits.

    The call also returns if other commands have added and removed the nodes of `change`. They may have put
    replacements in their place, so a caller that expects a number of replicas must check the result.

    The caller should not hold the directory's lock, because the copy may take long, and an operator may have
    to start a node or heal a zone meanwhile.
    """
    _repeat_request(platform, shard, change, on_progress, started)
    with platform.admin() as admin:
        for node in platform.topology.shard(shard).nodes:
            if node.id in change.goes:
                _let_clients_go(admin, node)
    with platform.locked(on_progress):
        members = read_members(platform, shard, wait_for_majority=True)
        save_members(platform, members)
    return members


def cancel_change(
    platform: Platform, members: ShardMembers, matches: Callable[[Goal], bool], on_progress: Progress
) -> list[NodeSpec]:
    """Cancel the unfinished change if its goal `matches`, delete its joining nodes, and return them.

    Also completes an interrupted cancellation. The caller must have held the directory's lock since it read
    `members`. Raises ConfigError if the shard has another goal, or if the nodes become voters first.
    """
    shard = platform.topology.shard(members.leader.shard)
    cancelled = [node for node in shard.nodes if node.joining and members.was_removed(node.id)]
    joining = members.joining if members.goal_to_resume(matches) else []
    if joining or cancelled:
        save_members(platform, members)
    if joining:
        change = Change((), [node.id for node in joining], members.membership.voters)
        after = finish_change(platform, shard.id, change, on_progress)
        if after.replicas > members.replicas:
            raise outdated_change(after)
    return [*joining, *cancelled]


def _repeat_request(
    platform: Platform,
    shard: ShardId,
    change: Change,
    on_progress: Progress,
    started: Sequence[NodeId] = (),
    *,
    until_logged: bool = False,
) -> None:
    """Send `change` to the shard's leader until it has committed, or with `until_logged`, until its goal has.
    Raises ConfigError if the leader refuses, and LaunchError if there is none or a `started` node exits."""
    nodes, came = [node.id for node in platform.topology.shard(shard).nodes], [it.id for it in change.comes]
    waits_for, advice = "a leader", "repeat the command later to resume"
    waiter = platform.clock.waiter(FIND_S, error=LaunchError, advice=advice, on_progress=on_progress)
    with platform.admin() as admin:
        while True:
            answers = ask(platform.topology, admin, nodes)
            for member in _find_members(admin, platform.topology, shard, answers):
                if member.id not in nodes:  # another command has added it, and it may lead by now
                    admin.learn([member])
                    nodes.append(member.id)
            newcomer = answers.get(came[0]) if came else None
            can_serve = all(node in answers and can_become_voter(answers[node]) for node in came)
            for leader in (answer for answer in answers.values() if answer.is_leader):
                if (result := _request_step(admin, leader, change, can_serve=can_serve)) is None:
                    continue
                waiter.deadline.extend()
                is_logged = {*came} <= {*leader.voters, *leader.learners}
                if not result or (until_logged and is_logged and _has_committed_members(leader)):
                    return
                waits_for = result
            if newcomer is not None and newcomer.engine_trouble:
                waits_for = f"the engine of {newcomer.node}: {newcomer.engine_trouble}"
            for node in started:
                if node not in platform.running():
                    raise LaunchError(
                        f"node {node} ended: {platform.last_words(node)} (fix it and repeat, or --undo)"
                    )
            waiter.sleep_or_raise(
                f"a leader of shard {shard} to answer",
                describe_states(nodes, answers),
                progress=_how_far(f"waiting for {waits_for}", newcomer, answers.values()),
            )


def _request_step(admin: Admin, leader: NodeStatus, change: Change, *, can_serve: bool) -> str | None:
    """Send `change` to `leader` once, and return what it waits for, or "" if it is complete. Returns None if
    the node does not answer as the leader. Raises ConfigError if the change is refused."""
    try:
        reply = admin.change_members(leader.node, change, can_serve=can_serve)
    except Unreachable:
        return None
    if reply.reason:
        raise Refused(reply.reason)
    return reply.waits_for if reply.accepted else None


def _let_clients_go(admin: Admin, gone: NodeSpec) -> None:
    """Wait briefly for the removed node `gone` to redirect its clients and close their connections. Returns
    at once if the node is down."""
    for _ in admin.clock.waiter(CLIENT_DRAIN_S).polls():
        answer = admin.statuses([gone.id]).get(gone.id)
        if answer is None or not answer.sessions:
            return


def newcomer(probe: HostProbe, nodes: Sequence[NodeSpec], like: NodeSpec, used: int, host: Host) -> NodeSpec:
    """Return a joining node on `host`, with the shard, zone and kind of the node `like`. Its number follows
    `used`, and its ports differ from those of the cluster's `nodes`."""
    spec = newcomer_like(like, used, host=like.host, port=like.port, peer_port=like.peer_port)
    return place_node(probe, replace(spec, joining=True), host, nodes, like.port)


def check_newcomers(
    platform: Platform, members: ShardMembers, comes: Sequence[NodeSpec], goes: Sequence[NodeSpec]
) -> None:
    """Raise ConfigError if the nodes `comes` must not be added to the cluster in place of the nodes
    `goes`."""
    check_new_nodes(
        platform.hosts, platform.config, [node for node in members.cluster_nodes if node not in goes], comes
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
