"""`azimuth replica add` and `remove`, while the shard serves. cluster/az/replicas.py plans the change.

A new member copies the data before it votes. All additions and removals form one membership change, so the
shard survives the loss of a zone throughout. Repeating an interrupted command finishes it: the shard's log
has the goal (change_members.py), and the replica counts saved in state.json show which shards are done.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal

from azimuth.cluster.az.replicas import Goal, Place, Plan, check_plan, on_hosts, plan_replicas
from azimuth.cluster.az.topology import NodeSpec, is_same_host, voters_needed
from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.errors import ConfigError, LaunchError
from azimuth.cluster.front.commands.parameters import AUTO
from azimuth.cluster.node.setting_names import PARAMETER_PREFIX
from azimuth.cluster.operations.change_members import (
    Refused,
    begin_change,
    cancel_change,
    check_newcomers,
    finish_change,
    newcomer,
    outdated_change,
    read_members,
    save_members,
)
from azimuth.cluster.operations.failover import check_shard
from azimuth.cluster.operations.find_primary import find_primary
from azimuth.cluster.operations.placement import choose_host, parse_host
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.progress import Progress, within
from azimuth.cluster.operations.settings import read_settings
from azimuth.cluster.operations.shard_members import ShardMembers
from azimuth.cluster.shard.routing.member_change import Change
from azimuth.cluster.types import Az, NodeId, ShardId

REPORT_TIMEOUT_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class Changed:
    shard: ShardId
    replicas: int  # after the change
    came: tuple[NodeSpec, ...]
    gone: tuple[NodeSpec, ...]
    seconds: float


@dataclass(frozen=True, slots=True)
class Supervised:
    """The settings for adding replicas to a cluster whose nodes a supervisor such as systemd runs. The
    operator starts the new nodes, and the command waits for them."""

    hosts: Mapping[Az, Sequence[str]]  # for new members; other zones use the hosts that they have
    on_added: Callable[[NodeSpec], None]


def change_each(
    platform: Platform,
    shard_ids: Sequence[str],
    by: Literal[1, -1],
    az: str | None,
    on_progress: Progress,
    supervised: Supervised | None,
) -> Iterator[Changed]:
    """Add (`by` = 1) or remove (`by` = -1) one replica in each shard, and yield a result per shard.

    If the same command was interrupted earlier, this call resumes it and does not change the finished shards
    again.
    """
    shards = [check_shard(platform, shard) for shard in shard_ids]
    if az is not None:
        platform.nodes_of_az(az)  # a shard that is already changed needs no plan, which would check this
    command, hosts = _command(by, shards), {} if supervised is None else supervised.hosts
    begun = platform.load_notes().get(command)
    if begun is None:
        begun = {}
        for shard in shards:  # validate all shards before changing any
            members = read_after_failover(platform, shard)
            _plan(platform, members, by, az, hosts)
            begun[shard] = members.replicas
            begun |= {f"{shard} {zone}": members.count_engines(zone) for zone in platform.topology.azs}
        platform.note_begun(command, begun)
    elif (with_zones := _former_zone_counts(platform, begun) | begun) != begun:
        platform.note_begun(command, begun := with_zones)
    for number, shard in enumerate(shards):
        step_progress = within(on_progress, f"shard {shard}", number, len(shards))
        before = begun[shard], begun.get(f"{shard} {az}")
        try:
            yield change_replicas(platform, shard, by, az, step_progress, supervised, *before)
        except Refused:
            if len(shards) == 1:  # this command has changed nothing, so it has no progress to remember
                platform.note_begun(command, {})
            raise
    platform.note_begun(command, {})


def _former_zone_counts(platform: Platform, begun: Mapping[str, int]) -> dict[str, int]:
    """Return the number of engines per zone for each shard that cluster.toml still lists with the replica
    count in `begun`. Releases before 0.7.0 do not save these numbers."""
    counts: dict[str, int] = {}
    for shard in platform.saved_topology.shards:
        zones = [node.az for node in shard.nodes if not (node.journal_only or node.joining)]
        if len(zones) - 1 == begun.get(shard.id):
            counts |= {f"{shard.id} {zone}": zones.count(zone) for zone in platform.topology.azs}
    return counts


def undo_each(
    platform: Platform, shard_ids: Sequence[str], by: Literal[1, -1], on_progress: Progress
) -> list[Changed]:
    """Cancel the unfinished addition (`by` = 1) or removal (-1) of a replica in each shard. Shards in which
    the change has committed keep it. Raises ConfigError if there is nothing to cancel, or LaunchError."""
    results, command = [], _command(by, shard_ids)
    with platform.locked(on_progress):
        begun = platform.load_notes().get(command, {})
        is_pending = False
        for shard in shard_ids:
            begin, members = platform.clock.monotonic(), read_after_failover(platform, shard)
            gone = cancel_change(
                platform, members, lambda goal: goal.is_replica_change(by, None), on_progress
            )
            is_pending |= bool(gone) or begun.get(shard) == members.replicas
            results.append(
                Changed(ShardId(shard), members.replicas, (), tuple(gone), platform.clock.monotonic() - begin)
            )
        if not is_pending:
            raise ConfigError(f"`{command}` has not begun or has committed: there is nothing to undo")
        if begun:
            platform.note_begun(command, {})
    return results


def _command(by: Literal[1, -1], shards: Sequence[str]) -> str:
    """Return the name under which state.json records the progress of a command."""
    return " ".join(["replica", "add" if by > 0 else "remove", *shards])


def change_replicas(
    platform: Platform,
    shard_id: str,
    by: Literal[1, -1],
    az: str | None,
    on_progress: Progress,
    supervised: Supervised | None = None,
    replicas_before: int | None = None,
    engines_in_az_before: int | None = None,
) -> Changed:
    """Add (`by` = 1) or remove (-1) one replica and wait until the change has committed. Raises ConfigError
    or LaunchError.

    `replicas_before` and `engines_in_az_before` are the numbers when the command first ran. If the shard has
    the intended numbers by now, only the directory is updated.
    """
    begin, shard = platform.clock.monotonic(), ShardId(shard_id)
    with platform.locked(on_progress):
        members = read_after_failover(platform, shard)
        is_settled = len(members.voters) == voters_needed(members.replicas + 1)
        has_changed = members.replicas - by == replicas_before
        if has_changed and engines_in_az_before not in (None, members.count_engines(az) - by):
            save_members(platform, members)
            raise Refused(
                f"another command has changed the replicas of shard {shard} in another zone than {az}: "
                "finish any change that `azimuth status` lists, and repeat this command if it is still needed"
            )
        if is_settled and has_changed:
            save_members(platform, members)
            return Changed(shard, members.replicas, (), (), 0.0)
        if replicas_before not in (None, members.replicas) and not has_changed:
            save_members(platform, members)
            platform.note_begun(_command(by, [shard]), {})
            raise ConfigError(
                f"another command has changed the number of replicas of shard {shard} to {members.replicas}: "
                "repeat this command if it is still needed"
            )
        change = _plan(platform, members, by, az, {} if supervised is None else supervised.hosts)
        if supervised is None:
            platform.check_unsupervised(
                node.id for node in platform.topology.shard(shard).nodes if not node.joining
            )
        on_added = None if supervised is None else supervised.on_added
        change, started = begin_change(platform, members, change, on_progress, on_added)
    after = finish_change(platform, shard, change, on_progress, started)
    goal = Goal(tuple(change.comes), tuple(node for node in members.voters if node.id in change.goes))
    if goal.replicas_added and (after.count_engines(az) - members.count_engines(az)) * by <= 0:
        raise outdated_change(after)
    gone = tuple(node for node in members.nodes if node.id in change.goes)
    return Changed(shard, after.replicas, goal.comes, gone, platform.clock.monotonic() - begin)


def plan_change(
    platform: Platform,
    shard_id: str,
    by: Literal[1, -1],
    az: str | None,
    hosts: Mapping[Az, Sequence[str]] | None = None,
) -> Change:
    """Return the request with which the shard gains (`by` = 1) or loses (`by` = -1) one replica, without
    changing anything. Raises ConfigError if the change could not succeed now."""
    return _plan(platform, read_after_failover(platform, shard_id), by, az, hosts or {})


def read_after_failover(platform: Platform, shard_id: str) -> ShardMembers:
    """Wait for any failover of the shard to end, and return its committed members. Raises ConfigError."""
    if platform.config.durability == "async":
        raise ConfigError("the replicas of an asynchronous cluster cannot change")
    shard = check_shard(platform, shard_id)
    with platform.admin() as admin:
        find_primary(admin, platform, shard)
    return read_members(platform, shard)


def _plan(
    platform: Platform,
    members: ShardMembers,
    by: Literal[1, -1],
    az: str | None,
    hosts: Mapping[Az, Sequence[str]],
) -> Change:
    """Return the request that resumes the unfinished change of `members`, or else begins a new one."""
    topology, leader, allow_unsafe = platform.topology, members.leader, platform.config.allow_unsafe_placement
    if az is not None:
        platform.nodes_of_az(az)
    if goal := members.goal_to_resume(lambda goal: goal.is_replica_change(by, az)):
        plan = Plan(tuple(Place(node.az, node.journal_only, node) for node in goal.comes), goal.goes)
    elif not leader.is_primary:
        raise LaunchError(f"shard {leader.shard} has no primary now; `azimuth status` says why")
    else:
        plan = plan_replicas(
            members.nodes,
            topology.azs,
            by,
            primary=leader.node,
            az=None if az is None else Az(az),
            regions=topology.regions,
            unhealthy=members.membership.voters - members.healthy,
        )
    if not allow_unsafe:
        check_plan(members.nodes, plan, topology.regions)
    if halves_maxmemory(members.nodes, plan):
        _check_data_fit_in_half(platform, leader.shard, leader.node)
    return members.request(
        _place_members(platform, members, plan, hosts), plan.goes, allow_unsafe=allow_unsafe
    )


def halves_maxmemory(nodes: Sequence[NodeSpec], plan: Plan) -> bool:
    """Return whether `plan` halves the automatic `maxmemory` of the shard with these `nodes`. A shard's only
    engine needs memory for a second copy of its data, unless a replica on its host leaves that memory."""
    engines = [node for node in nodes if not (node.journal_only or node.joining)]
    return len(engines) == 2 and any(node in plan.goes for node in engines) and not is_same_host(*engines)


def _check_data_fit_in_half(platform: Platform, shard: ShardId, primary: NodeId) -> None:
    """Raise ConfigError if `maxmemory` is automatic, and the shard's data exceed half of it."""
    name = PARAMETER_PREFIX + "maxmemory"
    if read_settings(platform, name).values.get(name, AUTO) != AUTO:
        return
    with platform.admin() as admin:
        report = admin.engine_reports([primary], REPORT_TIMEOUT_S).get(primary)
    info = {} if report is None else parse_info(report.info)
    if "maxmemory" not in info:
        raise LaunchError(f"the engine of {primary} did not report its memory: try again")
    used, limit = int(info["used_memory"]), int(info["maxmemory"]) // 2
    if used > limit > 0:
        raise ConfigError(
            f"shard {shard} uses {used >> 20} MB, but without replicas its `maxmemory` would be "
            f"{limit >> 20} MB, so it would evict keys or refuse writes: add shards, or choose the limit "
            "with `azimuth parameters set maxmemory`"
        )


def _place_members(
    platform: Platform, members: ShardMembers, plan: Plan, hosts: Mapping[Az, Sequence[str]]
) -> list[NodeSpec]:
    """Return a node for each member that `plan` adds.

    A node that an interrupted command has added is reused, unless it is on a host that `hosts` excludes. A
    new node goes to whichever host of its zone has the fewest nodes. Changes nothing. Raises ConfigError.
    """
    plan = on_hosts(plan, {az: [parse_host(text).name for text in texts] for az, texts in hosts.items()})
    comes, new = list[NodeSpec](), list[NodeSpec]()
    for place in plan.comes:
        if place.taken is None:
            nodes = [*members.cluster_nodes, *new]
            like = replace(members.nodes[0], az=place.az, journal_only=place.journal_only)
            staying = [node for node in nodes if not (node.joining and node in plan.goes)]
            host = choose_host(place.az, hosts.get(place.az, ()), staying)
            new.append(newcomer(platform.hosts, nodes, like, members.numbers_used + len(new), host))
        comes.append(place.taken or new[-1])
    check_newcomers(platform, members, new, plan.goes)
    return comes
