"""`azimuth shard add` and `azimuth shard remove`, while the cluster serves.

A new shard owns no slots, so nothing depends on it until `azimuth slots rebalance` gives it some. Only a
shard without slots can be removed. Each step of adding a shard can be interrupted:

1. The shard is added to cluster.toml. Its nodes start, here or under a supervisor, and elect a primary.
2. Each node is notified (`Introduce`) and stores the change. A node that misses this learns it by gossip.
3. The new nodes receive the cluster's users and settings.

Removal is the reverse: the shard's nodes stop, the others are notified, the shard is dropped from
cluster.toml, and its data are deleted. Its original slots are saved under their current owners. Supervised
nodes cannot be stopped from here, so their links are cut instead, and the operator stops them afterwards.

A shard id is never reused. A node would mistake the old shard's terms or slots for the new one's.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from azimuth.cluster.az.topology import NodeSpec, ShardSpec, plan_nodes
from azimuth.cluster.control.admin_client import AdminClient, Unreachable
from azimuth.cluster.control.archive.complete import ArchiveIncomplete, complete_archive
from azimuth.cluster.control.cluster_status import describe_states, primary_of
from azimuth.cluster.control.layout import check_upgraded, introduce, read_records
from azimuth.cluster.control.local.launcher import Launcher, LaunchError, Progress
from azimuth.cluster.control.local.rejoin import await_serving
from azimuth.cluster.control.local.status import ask
from azimuth.cluster.control.local.up import counted
from azimuth.cluster.control.migration.report import ACTIVE
from azimuth.cluster.control.modules import (
    await_modules,
    check_can_add_shard,
    check_none_removed,
    configured_modules,
    lacking_modules,
    reported_requirements,
)
from azimuth.cluster.control.monitoring.memorydb_metrics import in_databases
from azimuth.cluster.control.operations.failover import check_shard
from azimuth.cluster.control.operations.find_primary import find_primary
from azimuth.cluster.control.operations.move_slots import read_owners
from azimuth.cluster.control.operations.placement import check_new_shard, choose_host, parse_host, place_node
from azimuth.cluster.control.settings import OLD_RELEASE, read_settings
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.control.waiting import NO_TIMEOUT, Waiter
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.runtime.valkey.binary import parse_info
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import FIRST_VERSION, GONE_VERSION, Members, members_of
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slot_ownership import Ownership, decode_ownership
from azimuth.cluster.types import SLOT_COUNT, Az, NodeId, ShardId

ADD, REMOVE = "shard add", "shard remove"  # as recorded in state.json while they are unfinished
NUMBER_MAX = 9999
USERS_S = 30.0
MOVE_END_S = 10.0
POLL_S = 0.1
CANNOT_STORE = "remember a change of shards without a new cluster.toml"

Hosts = Mapping[Az, Sequence[str]]


@dataclass(frozen=True, slots=True)
class Added:
    shard: ShardSpec
    seconds: float
    behind: Sequence[NodeId] = ()  # nodes that did not answer, and learn of the shard when they are back


@dataclass(frozen=True, slots=True)
class Removed:
    nodes: Sequence[NodeSpec]  # empty if an earlier command has removed the shard
    supervised: Sequence[NodeId] = ()  # those of `nodes` that the operator must stop
    behind: Sequence[NodeId] = ()


# -- adding ------------------------------------------------------------------------------------------------


def add_shard(
    launcher: Launcher,
    on_progress: Progress,
    *,
    shard_id: str | None = None,
    hosts: Hosts | None = None,
    on_added: Callable[[NodeSpec], None] = lambda node: None,
    timeout_s: float | None = None,
) -> Added:
    """Add a shard without slots, and wait until it serves and the other nodes have stored that.

    If a supervisor runs the cluster, or `hosts` are given, someone else must start the new nodes. `on_added`
    is then called for each of them that this directory has planned, and the function waits for up to
    `timeout_s`, by default without a limit. `hosts` lists the possible hosts of each zone.

    `shard_id` makes the call idempotent: it adds that shard, or finishes adding it if cluster.toml has it.
    Raises AzimuthError.
    """
    begin = time.monotonic()
    _check_can_change(launcher)
    with launcher.locked(on_progress):
        shard, supervised = plan_shard(launcher, shard_id, hosts or {})
        nodes = [node.id for node in shard.nodes]
        if shard not in launcher.topology.shards:
            _check_not_following(launcher)
            launcher.note_begun(ADD, {shard.id: 0})
            for node in nodes if supervised else ():
                launcher.mark_supervised(node)
            launcher.add_shard(shard)
        is_planned_here = shard.id in launcher.state().begun.get(ADD, {})
        if not supervised:
            launcher.start(nodes)
            await_serving(launcher, nodes, on_progress)
        elif is_planned_here:
            answering = launcher.answering_elsewhere(nodes)
            for spec in shard.nodes:
                if spec.id not in answering:
                    on_added(spec)
    if supervised:  # not under the lock, because the operator may take long
        _await_started(launcher, shard, on_progress, timeout_s)
    with launcher.locked(on_progress), launcher.admin() as admin:
        check_shard(launcher, shard.id)  # `shard remove` may have cancelled the addition meanwhile
        if supervised and launcher.state().isolated:
            launcher.apply_isolation()
        first_members = members_of(node for node in shard.nodes if not node.joining)
        record = MembersRecord(shard.id, FIRST_VERSION, first_members.encode())
        behind = introduce(admin, launcher.topology.shards, record, on_progress)
        _await_users_and_settings(launcher, admin, shard, on_progress)
        _check_modules(launcher, shard)
        if launcher.config.modules:
            await_modules(launcher, on_progress)
        if is_planned_here:
            launcher.note_begun(ADD, {})
    return Added(shard, time.monotonic() - begin, behind)


def plan_shard(launcher: Launcher, shard_id: str | None, hosts: Hosts) -> tuple[ShardSpec, bool]:
    """Return the shard that `add_shard` would add or finish, and whether a supervisor runs its nodes. Changes
    nothing. Raises ConfigError."""
    _check_can_change(launcher)
    for az in hosts:
        launcher.nodes_of_az(az)
    topology, wanted = launcher.topology, None if shard_id is None else _parse_id(shard_id)
    with launcher.admin() as admin:
        if not (answers := ask(topology, admin, launcher.node_ids())):
            launcher.check_unsupervised()  # says how to start the nodes
            raise ConfigError(f"no node of the cluster in {launcher.directory} answers")
        _check_databases(launcher, admin)
        records = read_records(admin, topology)
        listed = next((shard for shard in topology.shards if shard.id == wanted), None)
        shard = listed or _begun(launcher, admin)
        if (record := records.get(wanted or ShardId(""))) is not None and record.version == GONE_VERSION:
            raise ConfigError(
                f"shard {wanted} was removed, and an id is never used again: choose a higher one"
            )
        if shard is None:
            check_can_add_shard(reported_requirements(answers.values()))
            supervised = bool(hosts or launcher.supervised())
            shard = _plan(launcher, admin, wanted, hosts)
            topology = replace(topology, shards=(*topology.shards, shard))
        else:
            # A new node that answers proves nothing: an interrupted command may have started it here.
            supervised = any(launcher.is_supervised(node.id) for node in shard.nodes) or bool(
                launcher.supervised(node.id for node in topology.shards[0].nodes)
            )
            _check_same_request(shard, wanted, hosts)
        if shard.id not in records and not shard.slots:
            check_new_shard(launcher.config, topology, shard.nodes)
        if supervised:
            check_upgraded(admin, launcher.topology, CANNOT_STORE)
        elif needed := reported_requirements(answers.values()):
            check_none_removed(needed, configured_modules(launcher))
    return shard, supervised


def is_half_added(launcher: Launcher) -> bool:
    """Return whether an attempt to add the cluster's newest shard was interrupted. Calling `add_shard` again
    finishes that attempt."""
    with launcher.admin() as admin:
        return _begun(launcher, admin) is not None


def _parse_id(text: str) -> ShardId:
    if not (text.isascii() and text.isdecimal() and len(text) <= 4 and int(text)):
        raise ConfigError(f"{text!r} is not a shard id, such as 0002")
    return ShardId(f"{int(text):04}")


def _check_can_change(launcher: Launcher) -> None:
    """Raise ConfigError if there is no cluster, or if its number of shards is fixed (asynchronous or plain
    mode).

    The caller must check this before taking the cluster's lock, which creates a file in the directory.
    """
    if launcher.config.durability == "async":
        raise ConfigError("the shards of an asynchronous cluster cannot change")
    if launcher.config.plain:
        raise ConfigError(
            "a plain cluster has one shard (`azimuth snapshot restore` takes its data into a larger one)"
        )


def _check_not_following(launcher: Launcher) -> None:
    """Raise ConfigError during a live migration, in which a new shard would take no part."""
    with launcher.admin() as admin:
        statuses = admin.statuses(launcher.node_ids())
    if any(it.is_primary and it.replication.state in ACTIVE for it in statuses.values()):
        raise ConfigError(
            "the cluster follows another server: first run `azimuth replication promote` or `cancel`"
        )


def _check_databases(launcher: Launcher, admin: AdminClient) -> None:
    """Raise ConfigError if any node has keys outside database 0.

    Such keys remain from plain mode, in which the cluster acts as a standalone Redis. Cluster clients cannot
    reach them, and a slot migration would leave them behind.
    """
    for node, report in sorted(admin.engine_reports(launcher.node_ids()).items()):
        others = {name: text for name, text in parse_info(report.info).items() if name != "db0"}
        if left := int(in_databases(others, "keys")):
            raise ConfigError(
                f"{node} holds {counted(left, 'key')} in other databases than 0, which no client of a "
                "cluster can reach: make it plain again (`plain = true`), and move or delete them"
            )


def _begun(launcher: Launcher, admin: AdminClient) -> ShardSpec | None:
    """Return the shard that an interrupted `azimuth shard add` did not finish adding, or None.

    That is the shard that state.json names. Otherwise it is the newest shard in cluster.toml, if some node
    has never been notified of it. An interrupted removal is not mistaken for this, because nodes remember the
    ids of removed shards.
    """
    shards, noted = launcher.topology.shards, launcher.state().begun.get(ADD, {})
    if (shard := next((shard for shard in shards if shard.id in noted), None)) is not None:
        return shard
    last = shards[-1]
    others = [node for node in launcher.node_ids() if node not in [member.id for member in last.nodes]]
    known = [answer.shards_numbers_used for answer in admin.statuses(others).values()]
    return last if known and min(known) < int(last.id) else None


def _check_same_request(shard: ShardSpec, wanted: ShardId | None, hosts: Hosts) -> None:
    """Raise ConfigError if the id `wanted` or the `hosts` contradict `shard`, which cluster.toml has."""
    way_out = f"finish it with `azimuth shard add --id {shard.id}`, or run `azimuth shard remove {shard.id}`"
    if wanted not in (None, shard.id):
        raise ConfigError(f"shard {shard.id} is still being added: {way_out}")
    for node in shard.nodes:
        if node.az in hosts and not any(_matches(node, text) for text in hosts[node.az]):
            raise ConfigError(f"{node.id} is already planned at {node.host}, port {node.port}: {way_out}")


def _matches(node: NodeSpec, host_text: str) -> bool:
    """Return whether `node` has the host names in `host_text`. Ports are not compared, because taken ones are
    skipped."""
    host = parse_host(host_text)
    names = {"host": host.name, **{key: it for key, it in host.settings.items() if isinstance(it, str)}}
    return all(getattr(node, key) == name for key, name in names.items())


def _plan(launcher: Launcher, admin: AdminClient, wanted: ShardId | None, hosts: Hosts) -> ShardSpec:
    """Return the spec of a new shard with the id `wanted`, by default the next unused one.

    The new shard has as many full nodes and journal-only nodes as the first shard. Each runs on a host of its
    zone.
    """
    topology = launcher.topology
    for shard in topology.shards:
        if find_primary(admin, launcher, shard.id) is None:
            raise ConfigError(f"shard {shard.id} has no primary to say which ids were used before")
    used = [answer.shards_numbers_used for answer in admin.statuses(launcher.node_ids()).values()]
    number = max([*used, *(int(shard.id) for shard in topology.shards)]) + 1
    if number > NUMBER_MAX:
        raise ConfigError("all shard ids have been used: restore a snapshot into a new cluster")
    if wanted is not None and int(wanted) < number:
        raise ConfigError(f"shard ids only increase, and are never used again: the next one is {number:04}")
    shard_id, first_port = wanted or ShardId(f"{number:04}"), min(node.port for node in topology.nodes)
    first = [node for node in topology.shards[0].nodes if not node.joining]
    unplaced = plan_nodes(
        shard=shard_id,
        first_az=len(topology.shards),
        members=len(first),
        full_nodes=sum(not node.journal_only for node in first),
        azs=topology.azs,
        host=first[0].host,
        port=first_port,
        regions=topology.regions,
    )
    if unused := sorted(hosts.keys() - {node.az for node in unplaced}):
        zones = ", ".join(sorted({node.az for node in unplaced}))
        raise ConfigError(f"shard {shard_id} gets no node in {unused[0]}: give hosts in {zones}")
    nodes = list(topology.nodes)
    for node in unplaced:
        nodes.append(place_node(node, choose_host(node.az, hosts.get(node.az, ()), nodes), nodes, first_port))
    return ShardSpec(shard_id, (), tuple(nodes[-len(unplaced) :]))


def _await_started(
    launcher: Launcher, shard: ShardSpec, on_progress: Progress, timeout_s: float | None
) -> None:
    """Wait until a supervisor has started the nodes of `shard`, and the shard has a primary.

    If the other shards know the shard already, a node that is down does not matter. Raises LaunchError after
    `timeout_s`, and ConfigError if the shard is removed from cluster.toml meanwhile.
    """
    nodes = [node.id for node in shard.nodes if not node.joining]
    waiter = Waiter(
        NO_TIMEOUT if timeout_s is None else timeout_s,
        poll_s=POLL_S,
        error=LaunchError,
        advice=f"run the command again to continue, or cancel with `azimuth shard remove {shard.id}`",
        on_progress=on_progress,
    )
    with launcher.admin() as admin:
        is_known = shard.id in read_records(admin, launcher.topology)
        while True:
            answers = ask(launcher.topology, admin, nodes)
            silent = [
                f"{it.id} on {it.host}" for it in shard.nodes if it.id in nodes and it.id not in answers
            ]
            late = [node for node, answer in answers.items() if not answer.is_serving]
            if primary_of(answers.values(), confirmed=True) and (is_known or not (silent or late)):
                return
            if any(answer.engine_trouble for answer in answers.values()):
                _check_modules(launcher, shard)
            check_shard(Launcher(launcher.directory), shard.id)
            awaited = ", ".join(silent) or f"shard {shard.id} to form"
            waiter.sleep_or_raise(awaited, describe_states(late, answers))


def _check_modules(launcher: Launcher, shard: ShardSpec) -> None:
    """Raise LaunchError if a node of the new `shard` lacks one of the cluster's modules."""
    for node, reason in lacking_modules(launcher, [node.id for node in shard.nodes]).items():
        raise LaunchError(f"node {node} does not serve: {reason}. Then run the command again")


def _await_users_and_settings(
    launcher: Launcher, admin: AdminClient, shard: ShardSpec, on_progress: Progress
) -> None:
    """Wait until the running nodes of `shard` have the cluster's users and settings in effect. Otherwise a
    redirected client might not be able to log in. Raises LaunchError at the timeout."""
    first = admin.statuses([node.id for node in launcher.topology.shards[0].nodes])
    version = max((answer.access_version for answer in first.values()), default=0)
    advice = "check its logs, then run the command again"
    waiter = Waiter(
        USERS_S * slowness(), poll_s=POLL_S, error=LaunchError, advice=advice, on_progress=on_progress
    )
    while True:
        answers = admin.statuses([node.id for node in shard.nodes])
        pending = {
            **read_settings(launcher).pending,
            **{node: "lacks users" for node, it in answers.items() if it.access_version < version},
        }
        late = [
            f"{node} {pending[node]}" for node in answers if pending.get(node, OLD_RELEASE) != OLD_RELEASE
        ]
        if answers and not late:
            return
        waiter.sleep_or_raise(
            f"shard {shard.id} to apply the users and settings", "; ".join(late) or "no answer"
        )


# -- removing ----------------------------------------------------------------------------------------------


def remove_shard(launcher: Launcher, shard_id: str, on_progress: Progress) -> Removed:
    """Remove a shard, and delete its nodes unless a supervisor runs them. Raises ConfigError if the shard
    still owns slots."""
    _check_can_change(launcher)
    with launcher.locked(on_progress), launcher.admin() as admin:
        topology = launcher.topology
        if all(shard.id != shard_id for shard in topology.shards) and launcher.supervised():
            record = read_records(admin, topology).get(ShardId(shard_id))
            if record is not None and record.version == GONE_VERSION:
                behind = introduce(admin, topology.shards, record, on_progress)
                launcher.change(launcher.config)  # the file may be older than the cluster
                return Removed((), behind=behind)
        shard = topology.shard(check_shard(launcher, shard_id))
        if shard is topology.shards[0]:
            raise ConfigError(f"shard {shard.id} keeps the cluster's users and functions: it stays")
        others = [other for other in topology.shards if other is not shard]
        supervised = launcher.supervised(node.id for node in shard.nodes)
        if launcher.supervised():
            check_upgraded(admin, topology, CANNOT_STORE)
        _complete_archive_of(launcher, admin, shard, on_progress)
        owners = _disconnect_empty_shard(launcher, admin, shard, supervised)
        gone = MembersRecord(shard.id, GONE_VERSION, Members((), 0).encode())
        behind = introduce(admin, others, gone, on_progress)
        for node in sorted(admin.statuses(supervised)):  # so that it sends its clients to the other shards
            with suppress(Unreachable):
                admin.introduce(node, gone)
        launcher.change_shards([replace(other, slots=tuple(owners.slots_of(other.id))) for other in others])
        for spec in shard.nodes:
            if spec.id not in supervised:
                launcher.delete_node(spec.id)
        launcher.note_begun(REMOVE, {})
    return Removed(shard.nodes, supervised, behind)


def _complete_archive_of(
    launcher: Launcher, admin: AdminClient, shard: ShardSpec, on_progress: Progress
) -> None:
    """Archive the end of the log of a shard that is to be removed. Without it, the times just before the
    shard gave its slots away could not be restored. Raises ConfigError."""
    if shard.id in launcher.state().begun.get(REMOVE, {}):
        return  # an interrupted attempt has done this, and has cut the shard off
    if any(status.slots for status in admin.statuses([node.id for node in shard.nodes]).values()):
        return  # it will not be removed, so its writes must not be held
    try:
        complete_archive(admin, [shard], on_progress)
    except ArchiveIncomplete as error:
        raise ConfigError(
            f"the log archive is incomplete ({error}): fix that and try again, or turn the archive off with "
            "`azimuth snapshot schedule --archive-days 0`"
        ) from None


def _disconnect_empty_shard(
    launcher: Launcher, admin: AdminClient, shard: ShardSpec, supervised: Sequence[NodeId]
) -> ShardMap:
    """Check that `shard` owns no slots, make sure that it cannot receive any, and return all slots' owners.

    The shard's nodes are stopped. Those that are `supervised` are cut off from all other nodes instead.
    Records the removal as begun. If the function raises AzimuthError, the shard is running and connected
    again, unless an earlier attempt had begun to remove it.
    """
    stopped: list[NodeId] = []
    try:
        _owners_without(launcher, admin, shard.id, launcher.node_ids())
        stopped = launcher.stop([node.id for node in shard.nodes])
        for node in sorted(admin.statuses(supervised)):
            admin.isolate(node, launcher.topology.azs)
        # Check again, now that no shard can move slots to it. The remaining nodes must know every owner.
        remaining = [node.id for node in launcher.topology.nodes if node.shard != shard.id]
        owners = _owners_without(launcher, admin, shard.id, remaining)
        launcher.note_begun(REMOVE, {shard.id: 0})
        return owners
    except AzimuthError:
        launcher.start(stopped)
        if supervised and shard.id not in launcher.state().begun.get(REMOVE, {}):
            launcher.apply_isolation()  # also undoes the cuts of an interrupted attempt
        raise


def _owners_without(
    launcher: Launcher, admin: AdminClient, gone: ShardId, asked: Sequence[NodeId]
) -> ShardMap:
    """Check that the shard `gone` owns no slots, and return the map of slots to shards as the nodes `asked`
    know it.

    Raises ConfigError if it owns slots. Also raises ConfigError if another shard is moving slots or has no
    reachable primary, because that shard may just have given slots to `gone`.
    """
    others = [shard.id for shard in launcher.topology.shards if shard.id != gone]
    of_primaries = [_settled_ownership(launcher, admin, other, gone) for other in others]
    owners = read_owners(launcher, admin, asked)
    for ownership in of_primaries:  # only stale nodes may have answered the last request
        owners.learn_slots(ownership)
    owned = SLOT_COUNT - sum(last - first + 1 for other in others for first, last in owners.slots_of(other))
    if owned:
        raise ConfigError(f"shard {gone} owns {owned:,} slots: `azimuth slots rebalance --without` it first")
    return owners


def _settled_ownership(launcher: Launcher, admin: AdminClient, other: ShardId, gone: ShardId) -> Ownership:
    """Return the owners of slots as the primary of `other` knows them, once it has learned the end of its
    last move from `gone`. No other shard could report that later. Raises ConfigError."""
    waiter = Waiter(MOVE_END_S * slowness(), error=ConfigError, advice=f"try again while shard {gone} serves")
    while True:
        primary = find_primary(admin, launcher, other)
        answer = None if primary is None else admin.slots([primary]).get(primary)
        if answer is None:
            raise ConfigError(f"shard {other} has no primary to say whether it gave slots to shard {gone}")
        if answer.moving:
            raise ConfigError(f"slots of shard {other} are moving to another: wait until they have arrived")
        if answer.incoming_from != gone:
            return decode_ownership(answer.ownership)
        waiter.sleep_or_raise(f"shard {gone} to end its move of slots", f"shard {other} still expects slots")
