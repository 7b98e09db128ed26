"""`azimuth shard add` and `azimuth shard remove`, while the cluster serves.

A new shard owns no slots, so nothing depends on it until `azimuth slots rebalance` gives it some. Only a
shard without slots can be removed. The shards' logs check both (node/shard_changes.py), so a command may be
interrupted or delayed at any step, and any copy of the directory can finish it. To add a shard:

1. The first shard reserves its id and its addresses (operations/address_claims.py).
2. The shard is added to cluster.toml. Its nodes start, here or under a supervisor, and form it.
3. Each node is notified (`Introduce`) and stores the change. A node that misses this learns it by gossip.
4. The new nodes receive the cluster's users, settings and functions, and the reservation ends.

To remove a shard, it is closed to slots and its archive is completed. Then its nodes stop, the others are
notified, and its data are deleted. cluster.toml gets the current owners of its original slots. Supervised
nodes are notified too, and the operator stops them afterwards.

A shard id is never reused. A node would mistake the old shard's terms or slots for the new one's.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from azimuth.cluster.archive.operations import (
    ArchiveIncomplete,
    complete_and_verify,
    verify_on_primary,
)
from azimuth.cluster.az.topology import NodeSpec, ShardSpec, plan_nodes
from azimuth.cluster.engine.info import in_databases, parse_info
from azimuth.cluster.errors import ConfigError, LaunchError, counted
from azimuth.cluster.node.shard_changes import (
    check_has_no_slots,
    finish_or_cancel,
    has_other_nodes,
    still_being_added,
)
from azimuth.cluster.operations.address_claims import nodes_to_withdraw, read_other_nodes
from azimuth.cluster.operations.admin import Admin, Unreachable, ask
from azimuth.cluster.operations.cluster_status import (
    describe_states,
    lacks_functions,
    may_have_newest_functions,
    primary_of,
)
from azimuth.cluster.operations.failover import check_shard
from azimuth.cluster.operations.find_primary import FIND_S, find_primary
from azimuth.cluster.operations.layout import introduce, nodes_with_shared_address, read_records
from azimuth.cluster.operations.modules import (
    await_modules,
    check_can_add_shard,
    check_none_removed,
    lacking_modules,
    reported_requirements,
)
from azimuth.cluster.operations.node_status import ACTIVE
from azimuth.cluster.operations.placement import check_new_shard, choose_host, parse_host, place_node
from azimuth.cluster.operations.platform import Platform, await_serving
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.settings import read_settings
from azimuth.cluster.operations.shard_steps import commit_step
from azimuth.cluster.operations.slot_ranges import ALL_SLOTS, subtract_ranges
from azimuth.cluster.operations.waiting import NO_TIMEOUT, Waiter
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import (
    FIRST_VERSION,
    GONE_VERSION,
    Members,
    decode_nodes,
    members_of,
    shard_of,
)
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slot_ownership import (
    ShardStep,
    SlotRecord,
    decode_record,
)
from azimuth.cluster.slot_moves.operations.move_slots import read_owners
from azimuth.cluster.types import Az, NodeId, ShardId

ADD, REMOVE = "shard add", "shard remove"  # in state.json while this directory has work left for them
NUMBER_MAX = 9999
USERS_S = 30.0
CLOSE_S = 15.0
POLL_S = 0.1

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
    warning: str = ""  # set if the log archive was not fully verified


# -- adding ------------------------------------------------------------------------------------------------


class _AddressTaken(ConfigError):
    """An interrupted addition cannot be finished, because a node has got an address of its `shard`."""

    def __init__(self, shard: ShardSpec) -> None:
        super().__init__(
            f"another node has got an address of the unfinished shard {shard.id}: run `azimuth shard remove "
            f"{shard.id}`, then add a shard again"
        )
        self.shard = shard


def add_shard(
    platform: Platform,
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
    begin = platform.clock.monotonic()
    _check_can_change(platform)
    with platform.locked(on_progress):
        try:
            shard, supervised = plan_shard(platform, shard_id, hosts or {})
        except _AddressTaken as taken:
            with platform.admin() as admin:
                _cancel_if_address_is_taken(platform, admin, taken.shard, on_progress)
            raise
        nodes = [node.id for node in shard.nodes]
        if shard not in platform.topology.shards:
            _check_not_following(platform)
        with platform.admin() as admin:
            if not (is_known := _is_known(platform, admin, shard.id)):
                commit_step(admin, platform.topology.shards[0], ShardStep.RESERVE, shard.id, _members(shard))
                _cancel_if_address_is_taken(platform, admin, shard, on_progress)
        if shard not in platform.topology.shards:
            if is_known:
                raise ConfigError(f"shard {shard.id} has been added meanwhile: run `azimuth node sync`")
            platform.note_begun(ADD, {shard.id: 0})
            for node in nodes if supervised else ():
                platform.mark_supervised(node)
            platform.add_shard(shard)
        elif not is_known:  # it has no data yet, and another directory may have planned it
            platform.request_first_start(shard.id)
        is_planned_here = shard.id in platform.load_notes().get(ADD, {})
        if not supervised:
            if is_known:  # other directories may have given the shard members, which they run
                elsewhere = platform.answering_elsewhere(nodes)
                nodes = [it for it in nodes if platform.saved_topology.find(it) and it not in elsewhere]
            platform.start(nodes)
            await_serving(platform, nodes, on_progress)
        elif is_planned_here:
            answering = platform.answering_elsewhere(nodes)
            for spec in shard.nodes:
                if spec.id not in answering:
                    on_added(spec)
    if supervised:  # not under the lock, because the operator may take long
        _await_started(platform, shard, on_progress, timeout_s)
    with platform.locked(on_progress), platform.admin() as admin:
        check_shard(platform, shard.id)  # `shard remove` may have cancelled the addition meanwhile
        if supervised:
            platform.restore_isolation()
        if not _is_known(platform, admin, shard.id):  # fails if it has lost an address meanwhile
            commit_step(admin, platform.topology.shards[0], ShardStep.RESERVE, shard.id, _members(shard))
        record = read_records(admin, platform.topology).get(shard.id)
        _check_not_cancelled(platform, admin, shard.id)
        record = record or MembersRecord(shard.id, FIRST_VERSION, _members(shard))
        if record.version == FIRST_VERSION and record.data != _members(shard):
            raise has_other_nodes(shard.id)
        behind = introduce(admin, platform.topology.shards, record, on_progress)
        _await_users_and_settings(platform, admin, shard, on_progress)
        _check_modules(platform, shard)
        if platform.config.modules:
            await_modules(platform, on_progress)
        _await_functions(admin, platform.topology.shards[0], shard, on_progress)
        commit_step(admin, platform.topology.shards[0], ShardStep.FINISH_ADDING, shard.id)
        if is_planned_here:
            platform.note_begun(ADD, {})
    return Added(shard, platform.clock.monotonic() - begin, behind)


def _cancel_if_address_is_taken(
    platform: Platform, admin: Admin, shard: ShardSpec, on_progress: Progress
) -> None:
    """Remove the reserved `shard` and raise ConfigError, if another shard has taken one of its addresses."""
    withdrawn = nodes_to_withdraw(admin, shard.nodes, read_other_nodes(admin, platform.topology, shard.id))
    if withdrawn and not _is_known(platform, admin, shard.id):
        remove_shard(platform, shard.id, on_progress)
        raise ConfigError(
            f"another command has given {withdrawn[0].host}:{withdrawn[0].port} to a new node at the same "
            f"time, so the addition of shard {shard.id} was cancelled: add a shard again"
        )


def plan_shard(platform: Platform, shard_id: str | None, hosts: Hosts) -> tuple[ShardSpec, bool]:
    """Return the shard that `add_shard` would add or finish, and whether a supervisor runs its nodes. Changes
    nothing. Raises ConfigError."""
    _check_can_change(platform)
    for az in hosts:
        platform.nodes_of_az(az)
    topology, wanted = platform.topology, None if shard_id is None else _parse_id(shard_id)
    with platform.admin() as admin:
        if not (answers := ask(topology, admin, platform.node_ids())):
            platform.check_unsupervised()  # says how to start the nodes
            raise ConfigError(f"no node of the cluster in {platform.directory} answers")
        _check_databases(platform, admin)
        records = read_records(admin, topology)
        listed = next((shard for shard in topology.shards if shard.id == wanted), None)
        first = _first_record(platform, admin)
        reserved, shard = _reserved(first), listed or _begun(platform, admin, first)
        if (record := records.get(wanted or ShardId(""))) is not None and record.version == GONE_VERSION:
            raise ConfigError(
                f"shard {wanted} was removed, and an id is never used again: choose a higher one"
            )
        if shard is None:
            check_can_add_shard(reported_requirements(answers.values()))
            supervised = bool(hosts or platform.supervised())
            if reserved is None:
                shard = _plan(platform, _choose_id(platform, admin, wanted), hosts)
            else:  # the log lacks the bind and announce addresses that `hosts` may have
                shard = _plan(platform, reserved.id, hosts) if hosts else reserved
                if wanted not in (None, reserved.id) or _members(shard) != _members(reserved):
                    raise still_being_added(reserved.id)
                if nodes_with_shared_address([*topology.nodes, *shard.nodes]):
                    raise _AddressTaken(shard)
            topology = replace(topology, shards=(*topology.shards, shard))
        else:
            # A new node that answers proves nothing: an interrupted command may have started it here.
            supervised = any(platform.is_supervised(node.id) for node in shard.nodes) or bool(
                platform.supervised(node.id for node in topology.shards[0].nodes)
            )
            _check_not_cancelled(platform, admin, shard.id)
            _check_same_request(shard, wanted, hosts)
        if shard.id not in records and not shard.slots:
            check_new_shard(platform.hosts, platform.config, topology, shard.nodes)
        if not supervised and (needed := reported_requirements(answers.values())):
            check_none_removed(needed, platform.installed_modules())
    return shard, supervised


def is_half_added(platform: Platform) -> bool:
    """Return whether an attempt to add the cluster's newest shard was interrupted. Calling `add_shard` again
    finishes that attempt."""
    with platform.admin() as admin:
        first = _first_record(platform, admin)
        return (_reserved(first) or _begun(platform, admin, first)) is not None


def _members(shard: ShardSpec) -> bytes:
    return members_of(node for node in shard.nodes if not node.joining).encode()


def _ask_first_primary[Reply](
    platform: Platform, admin: Admin, request: Callable[[Sequence[NodeId]], Mapping[NodeId, Reply]]
) -> Reply:
    """Send `request` to the first shard's primary until it replies, and return the reply. Other nodes may
    lack the latest changes of shards. Raises ConfigError if that shard has no primary."""
    first = platform.topology.shards[0].id
    for _ in platform.clock.waiter(FIND_S, poll_s=POLL_S).polls():
        if (primary := find_primary(admin, platform, first)) is None:
            break
        if (reply := request([primary]).get(primary)) is not None:
            return reply
    raise ConfigError(
        f"shard {first} has no primary to say which shards were added or removed: see `azimuth status`"
    )


def _first_record(platform: Platform, admin: Admin) -> SlotRecord:
    """Return the first shard's current slot record. Raises ConfigError if that shard has no primary."""
    return decode_record(_ask_first_primary(platform, admin, admin.slots).record)


def _reserved(first: SlotRecord) -> ShardSpec | None:
    """Return the shard that is being added according to the `first` shard's record, or None."""
    found = first.reservation
    return None if found is None else ShardSpec(found.shard, (), decode_nodes(found.members).nodes)


def _is_known(platform: Platform, admin: Admin, shard: ShardId) -> bool:
    """Return whether the cluster has had `shard` from its start, or its nodes have been notified of it."""
    return (
        shard in dict(_first_record(platform, admin).first_owners)
        or shard in read_records(admin, platform.topology)  # all nodes may miss this request
        or any(it.shard == shard for it in _ask_first_primary(platform, admin, admin.layouts).records)
    )


def _check_not_cancelled(platform: Platform, admin: Admin, shard: ShardId) -> None:
    """Raise ConfigError if the removal of `shard`, which is being added, has begun in any directory."""
    statuses = admin.statuses([node.id for node in platform.topology.shards[0].nodes]).values()
    if any(shard in it.closed_shards for it in statuses):  # any node will do, because this is final
        raise ConfigError(
            f"`azimuth shard remove {shard}` has cancelled the addition: if cluster.toml still lists the "
            "shard, run that command here too"
        )


def _parse_id(text: str) -> ShardId:
    if not (text.isascii() and text.isdecimal() and len(text) <= 4 and int(text)):
        raise ConfigError(f"{text!r} is not a shard id, such as 0002")
    return ShardId(f"{int(text):04}")


def _check_can_change(platform: Platform) -> None:
    """Raise ConfigError if there is no cluster, or if its number of shards is fixed (asynchronous or plain
    mode).

    The caller must check this before taking the cluster's lock, which creates a file in the directory.
    """
    if platform.config.durability == "async":
        raise ConfigError("the shards of an asynchronous cluster cannot change")
    if platform.config.plain:
        raise ConfigError(
            "a plain cluster has one shard (`azimuth snapshot restore` takes its data into a larger one)"
        )


def _check_not_following(platform: Platform) -> None:
    """Raise ConfigError during a live migration, in which a new shard would take no part."""
    with platform.admin() as admin:
        statuses = admin.statuses(platform.node_ids())
    if any(it.is_primary and it.replication.state in ACTIVE for it in statuses.values()):
        raise ConfigError(
            "the cluster follows another server: first run `azimuth replication promote` or `cancel`"
        )


def _check_databases(platform: Platform, admin: Admin) -> None:
    """Raise ConfigError if any node has keys outside database 0.

    Such keys remain from plain mode, in which the cluster acts as a standalone Redis. Cluster clients cannot
    reach them, and a slot move would leave them behind.
    """
    for node, report in sorted(admin.engine_reports(platform.node_ids()).items()):
        others = {name: text for name, text in parse_info(report.info).items() if name != "db0"}
        if left := int(in_databases(others, "keys")):
            raise ConfigError(
                f"{node} holds {counted(left, 'key')} in other databases than 0, which no client of a "
                "cluster can reach: make it plain again (`plain = true`), and move or delete them"
            )


def _begun(platform: Platform, admin: Admin, first: SlotRecord) -> ShardSpec | None:
    """Return the shard in cluster.toml that an interrupted `azimuth shard add` did not finish, or None.

    The `first` shard's record reserves it. A command of an earlier release has named it in state.json
    instead, or it is the newest shard, of which some node has never been notified.
    """
    shards, noted = platform.topology.shards, platform.load_notes().get(ADD, {})
    if first.reservation is not None:
        return next((shard for shard in shards if shard.id == first.reservation.shard), None)
    if (shard := next((shard for shard in shards if shard.id in noted), None)) is not None:
        return shard
    if (last := shards[-1]).id in first.reserved_ids:  # its addition has ended, even if a node is behind
        return None
    others = [node for node in platform.node_ids() if node not in [member.id for member in last.nodes]]
    known = [answer.shards_numbers_used for answer in admin.statuses(others).values()]
    return last if known and min(known) < int(last.id) else None


def _check_same_request(shard: ShardSpec, wanted: ShardId | None, hosts: Hosts) -> None:
    """Raise ConfigError if the id `wanted` or the `hosts` contradict `shard`, which cluster.toml has."""
    way_out = finish_or_cancel(shard.id)
    if wanted not in (None, shard.id):
        raise still_being_added(shard.id)
    for node in shard.nodes:
        if node.az in hosts and not any(_matches(node, text) for text in hosts[node.az]):
            raise ConfigError(f"{node.id} is already planned at {node.host}, port {node.port}: {way_out}")


def _matches(node: NodeSpec, host_text: str) -> bool:
    """Return whether `node` has the host names in `host_text`. Ports are not compared, because taken ones are
    skipped."""
    host = parse_host(host_text)
    names = {"host": host.name, **{key: it for key, it in host.settings.items() if isinstance(it, str)}}
    return all(getattr(node, key) == name for key, name in names.items())


def _choose_id(platform: Platform, admin: Admin, wanted: ShardId | None) -> ShardId:
    """Return `wanted`, by default the next unused shard id. Raises ConfigError if it may have been used."""
    topology = platform.topology
    for shard in topology.shards:
        if find_primary(admin, platform, shard.id) is None:
            raise ConfigError(f"shard {shard.id} has no primary to say which ids were used before")
    used = [answer.shards_numbers_used for answer in admin.statuses(platform.node_ids()).values()]
    number = max([*used, *(int(shard.id) for shard in topology.shards)]) + 1
    if number > NUMBER_MAX:
        raise ConfigError("all shard ids have been used: restore a snapshot into a new cluster")
    if wanted is not None and int(wanted) < number:
        raise ConfigError(f"shard ids only increase, and are never used again: the next one is {number:04}")
    return wanted or ShardId(f"{number:04}")


def _plan(platform: Platform, shard_id: ShardId, hosts: Hosts) -> ShardSpec:
    """Return the spec of a new shard that has as many full nodes and journal-only nodes as the first shard.
    Each runs on a host of its zone."""
    topology = platform.topology
    first_port = min(node.port for node in topology.nodes)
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
        nodes.append(
            place_node(
                platform.hosts, node, choose_host(node.az, hosts.get(node.az, ()), nodes), nodes, first_port
            )
        )
    return ShardSpec(shard_id, (), tuple(nodes[-len(unplaced) :]))


def _await_started(
    platform: Platform, shard: ShardSpec, on_progress: Progress, timeout_s: float | None
) -> None:
    """Wait until a supervisor has started the nodes of `shard`, and the shard has a primary.

    If the other shards know the shard already, a node that is down does not matter. Raises LaunchError after
    `timeout_s`, and ConfigError if the shard is removed meanwhile.
    """
    nodes = [node.id for node in shard.nodes if not node.joining]
    waiter = Waiter(
        NO_TIMEOUT if timeout_s is None else timeout_s,
        poll_s=POLL_S,
        error=LaunchError,
        advice=f"run the command again to continue, or cancel with `azimuth shard remove {shard.id}`",
        on_progress=on_progress,
        clock=platform.clock,
    )
    with platform.admin() as admin:
        is_known = shard.id in read_records(admin, platform.topology)
        while True:
            answers = ask(platform.topology, admin, nodes)
            platform.form_new_shards(admin, answers)
            silent = [
                f"{it.id} on {it.host}" for it in shard.nodes if it.id in nodes and it.id not in answers
            ]
            late = [node for node, answer in answers.items() if not answer.is_serving]
            if primary_of(answers.values(), confirmed=True) and (is_known or not (silent or late)):
                return
            if any(answer.engine_trouble for answer in answers.values()):
                _check_modules(platform, shard)
            _check_not_cancelled(platform, admin, shard.id)
            awaited = ", ".join(silent) or f"shard {shard.id} to form"
            waiter.sleep_or_raise(awaited, describe_states(late, answers))


def _check_modules(platform: Platform, shard: ShardSpec) -> None:
    """Raise LaunchError if a node of the new `shard` lacks one of the cluster's modules."""
    for node, reason in lacking_modules(platform, [node.id for node in shard.nodes]).items():
        raise LaunchError(f"node {node} does not serve: {reason}. Then run the command again")


def _await_users_and_settings(
    platform: Platform, admin: Admin, shard: ShardSpec, on_progress: Progress
) -> None:
    """Wait until the running nodes of `shard` have the cluster's users and settings in effect. Otherwise a
    redirected client might not be able to log in. Raises LaunchError at the timeout."""
    first = admin.statuses([node.id for node in platform.topology.shards[0].nodes])
    version = max((answer.access_version for answer in first.values()), default=0)
    advice = "check its logs, then run the command again"
    waiter = platform.clock.waiter(
        USERS_S, poll_s=POLL_S, error=LaunchError, advice=advice, on_progress=on_progress
    )
    while True:
        answers = admin.statuses([node.id for node in shard.nodes])
        pending = {
            **read_settings(platform).pending,
            **{node: "lacks the owners of slots" for node, it in answers.items() if it.awaits_slots},
            **{node: "lacks users" for node, it in answers.items() if it.access_version < version},
        }
        late = [f"{node} {pending[node]}" for node in answers if node in pending]
        if answers and not late:
            return
        waiter.sleep_or_raise(
            f"shard {shard.id} to apply the users and settings", "; ".join(late) or "no answer"
        )


def _await_functions(admin: Admin, first: ShardSpec, shard: ShardSpec, on_progress: Progress) -> None:
    """Wait until `shard` has the functions and indexes of the `first` shard. Raises LaunchError at the
    timeout, with the nodes' problems, such as functions that are too large to be sent."""
    advice = finish_or_cancel(shard.id)
    waiter = admin.clock.waiter(
        USERS_S, poll_s=POLL_S, error=LaunchError, advice=advice, on_progress=on_progress
    )
    nodes = [node.id for node in (*first.nodes, *shard.nodes)]
    while lacks_functions(statuses := admin.statuses(nodes).values(), shard.id, first.id):
        problems = "; ".join(sorted({problem for it in statuses for problem in it.problems}))
        waiter.sleep_or_raise(f"shard {shard.id} to receive the functions and indexes", problems)


# -- removing ----------------------------------------------------------------------------------------------


def remove_shard(platform: Platform, shard_id: str, on_progress: Progress) -> Removed:
    """Remove a shard, and delete its nodes unless a supervisor runs them. Raises ConfigError if the shard
    still owns slots."""
    _check_can_change(platform)
    with platform.locked(on_progress), platform.admin() as admin:
        is_removed = _is_removed(platform, admin, ShardId(shard_id))
        others = [other for other in platform.topology.shards if other.id != shard_id]
        gone = MembersRecord(ShardId(shard_id), GONE_VERSION, Members((), 0).encode())
        if len(others) == len(platform.topology.shards):
            return _remove_unlisted(platform, admin, gone, on_progress, is_removed=is_removed)
        shard = platform.topology.shard(gone.shard)
        if shard is platform.topology.shards[0]:
            raise ConfigError(f"shard {shard.id} keeps the cluster's users and functions: it stays")
        supervised = platform.supervised(node.id for node in shard.nodes)
        warnings = [""]
        if not is_removed:
            _close_and_archive(platform, admin, shard, on_progress, warnings.append)
        if shard not in platform.saved_topology.shards:  # the nodes forget the members of a removed shard
            platform.change_shards(platform.topology.shards)
        platform.stop([node.id for node in shard.nodes])
        behind = _announce_removal(admin, others, gone, supervised, on_progress)
        owners = _owners_without(platform, admin, shard.id)
        platform.change_shards([replace(other, slots=tuple(owners.slots_of(other.id))) for other in others])
        for spec in shard.nodes:
            if spec.id not in supervised:
                platform.delete_node(spec.id)
        platform.note_begun(REMOVE, {})
    return Removed(shard.nodes, supervised, behind, warnings[-1])


def _await_functions_kept(platform: Platform, admin: Admin, shard: ShardId, on_progress: Progress) -> None:
    """Wait until the first shard needs no functions or indexes of `shard`. Raises LaunchError at the
    timeout."""
    advice = f"start the nodes of all shards, also those of {shard}, and repeat the command"
    waiter = admin.clock.waiter(
        USERS_S, poll_s=POLL_S, error=LaunchError, advice=advice, on_progress=on_progress
    )
    first = platform.topology.shards[0].id
    nodes = [node.id for node in platform.topology.nodes if node.shard in (first, shard)]
    while may_have_newest_functions(admin.statuses(nodes).values(), shard, first):
        waiter.sleep_or_raise(f"shard {first} to confirm that it has the functions and indexes")


def _is_removed(platform: Platform, admin: Admin, shard: ShardId) -> bool:
    record = read_records(admin, platform.topology).get(shard)
    return record is not None and record.version == GONE_VERSION


def _remove_unlisted(
    platform: Platform, admin: Admin, gone: MembersRecord, on_progress: Progress, *, is_removed: bool
) -> Removed:
    """Remove a shard that this directory does not list, because it was removed earlier or another directory
    has begun to add it. Raises ConfigError if there never was such a shard."""
    first = SlotRecord() if is_removed else _first_record(platform, admin)
    reserved, nodes = _reserved(first), tuple[NodeSpec, ...]()
    if reserved is not None and reserved.id == gone.shard:
        admin.learn(nodes := reserved.nodes)
    elif not is_removed and gone.shard not in first.closed:
        check_shard(platform, gone.shard)
    if not is_removed:
        _close(platform, admin, gone.shard, on_progress)
        if not nodes:  # a shard that is still being added has no functions of its own
            _await_functions_kept(platform, admin, gone.shard, on_progress)
    # The shard may have left cluster.toml before its nodes in this directory were deleted.
    found = [node for node in platform.nodes_with_files() if shard_of(node) == gone.shard]
    local = [node for node in found if not platform.is_supervised(node)]
    supervised = [node.id for node in nodes if node.id not in local]
    behind = _announce_removal(admin, platform.topology.shards, gone, supervised, on_progress)
    if local:
        _owners_without(platform, admin, gone.shard)  # an earlier release may have removed it with slots
        platform.stop(local)
        for node in local:
            platform.delete_node(node)
    platform.change_shards(platform.topology.shards)  # the file may be older than the cluster
    return Removed(nodes, supervised, behind)


def _close_and_archive(
    platform: Platform, admin: Admin, shard: ShardSpec, on_progress: Progress, warn: Callable[[str], None]
) -> None:
    """Close `shard` to slots, and archive the end of its log. Without that end, the times just before the
    shard gave its slots away could not be restored. Raises AzimuthError."""
    first = _ask_first_primary(platform, admin, admin.statuses)  # the next request may get no answer at all
    statuses = ({first.node: first} | ask(platform.topology, admin, platform.node_ids())).values()
    serves = any(it.shard == shard.id and it.is_primary and not it.awaits_slots for it in statuses)
    archives = any(it.archive_enabled for it in statuses) and (serves or _is_known(platform, admin, shard.id))
    # An interrupted attempt has stopped the nodes only after it had completed the archive.
    record = _first_record(platform, admin)
    was_closed = shard.id in record.closed
    archives &= not (was_closed and platform.load_notes().get(REMOVE, {}).get(shard.id))
    verify = partial(verify_on_primary, admin, shard, warn)
    try:
        if archives and all(it.shard != shard.id for it in statuses):
            raise ArchiveIncomplete(f"the log archive is incomplete (no node of shard {shard.id} answers)")
        if archives and not was_closed:  # the closing cannot be undone if the backup fails after it
            _owners_without(platform, admin, shard.id)
            complete_and_verify(admin, [shard], verify, on_progress)
        _close(platform, admin, shard.id, on_progress)
        if archives:
            complete_and_verify(admin, [shard], verify, on_progress)
    except ArchiveIncomplete as error:
        if _is_removed(platform, admin, shard.id):  # by another command, which has verified the archive
            return
        raise ConfigError(
            f"{error}: fix that and try again, or turn the archive off with "
            "`azimuth snapshot schedule --archive-days 0`"
        ) from None
    if record.reservation is None or record.reservation.shard != shard.id:
        _await_functions_kept(platform, admin, shard.id, on_progress)
    platform.note_begun(REMOVE, {shard.id: 1})  # earlier releases note 0, without having closed the shard


def _close(platform: Platform, admin: Admin, gone: ShardId, on_progress: Progress) -> None:
    """Make the shards close the shard `gone`, until every slot has been with one that has done so.

    `gone` is asked first, because it can still refuse a move without any other shard having changed. Raises
    ConfigError if it owns slots, or if a shard with slots has no primary.
    """
    shards, owners = platform.topology.shards, _owners_without(platform, admin, gone)
    serving = []
    for shard in sorted(shards, key=lambda it: it.id != gone):
        if find_primary(admin, platform, shard.id) is not None:
            serving.append(shard)
        elif owners.slots_of(shard.id) or shard is shards[0]:
            raise ConfigError(f"shard {shard.id} has no primary to say whether it gave slots to shard {gone}")
    waiter = platform.clock.waiter(CLOSE_S, advice="see `azimuth status`", on_progress=on_progress)
    unseen = [ALL_SLOTS]
    while True:
        for shard in serving:
            unseen = subtract_ranges(unseen, commit_step(admin, shard, ShardStep.CLOSE, gone))
        if not unseen:
            return
        waiter.sleep_or_raise(f"the owner of slot {unseen[0].first} to close shard {gone}")


def _announce_removal(
    admin: Admin,
    others: Sequence[ShardSpec],
    gone: MembersRecord,
    supervised: Sequence[NodeId],
    on_progress: Progress,
) -> list[NodeId]:
    """Notify the shards `others`, and the `supervised` nodes of a removed shard, that it is `gone`. Returns
    the nodes of `others` that do not answer."""
    nodes = [node.id for shard in others for node in shard.nodes]
    running = {others[0].id, *(it.shard for it in admin.statuses(nodes).values())}
    behind = introduce(admin, [shard for shard in others if shard.id in running], gone, on_progress)
    for node in sorted(admin.statuses(supervised)):  # so that it sends its clients to the other shards
        with suppress(Unreachable):
            admin.introduce(node, gone)
    return sorted([*behind, *(node.id for it in others if it.id not in running for node in it.nodes)])


def _owners_without(platform: Platform, admin: Admin, gone: ShardId) -> ShardMap:
    """Return the owners of slots as the nodes know them. Raises ConfigError if `gone` is one of them."""
    owners = read_owners(platform, admin)
    check_has_no_slots(owners, gone)
    return owners
