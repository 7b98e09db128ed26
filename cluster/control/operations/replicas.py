"""`azimuth replica add` and `remove`, while the shard serves. cluster/az/replicas.py plans the change.

A new member copies the data before it votes. All additions and removals form one membership change, so the
shard survives the loss of a zone throughout. Repeating an interrupted command finishes it: the shard's log
shows how far a change got, and the replica counts saved in state.json show which shards are done.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import zip_longest
from typing import Final, Literal

from azimuth.cluster.az.replicas import Plan, check_plan, on_hosts, plan_replicas
from azimuth.cluster.az.topology import NodeSpec, ShardSpec, voters_needed
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher, LaunchError, Progress
from azimuth.cluster.control.operations.failover import check_shard
from azimuth.cluster.control.operations.find_primary import find_primary
from azimuth.cluster.control.operations.placement import choose_host, parse_host
from azimuth.cluster.control.operations.replace_node import (
    change_members,
    check_newcomers,
    let_clients_go,
    newcomer,
    numbers_used,
    write_down,
)
from azimuth.cluster.control.progress import within
from azimuth.cluster.control.settings import read_settings
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.memory.node import is_same_host
from azimuth.cluster.runtime.settings.schema import PARAMETER
from azimuth.cluster.runtime.valkey.binary import parse_info
from azimuth.cluster.runtime.valkey.parameters import AUTO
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
    launcher: Launcher,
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
    shards = [check_shard(launcher, shard) for shard in shard_ids]
    command = " ".join(["replica", "add" if by > 0 else "remove", *shards])
    begun = launcher.state().begun.get(command)
    if begun is None:
        for shard in shards:  # validate all shards before changing any
            plan = plan_change(launcher, shard, by, az)
            place_members(launcher, shard, plan, {} if supervised is None else supervised.hosts)
        begun = {shard: _replicas(launcher, shard) for shard in shards}
        launcher.note_begun(command, begun)
    for number, shard in enumerate(shards):
        _ask_primary(launcher, shard)
        nodes, replicas = launcher.topology.shard(shard).nodes, _replicas(launcher, shard)
        is_settled = len(nodes) == voters_needed(replicas + 1) and not any(node.joining for node in nodes)
        if is_settled and replicas == begun[shard] + by:
            yield Changed(shard, replicas, (), (), 0.0)
        else:
            step_progress = within(on_progress, f"shard {shard}", number, len(shards))
            yield change_replicas(launcher, shard, by, az, step_progress, supervised)
    launcher.note_begun(command, {})


def _replicas(launcher: Launcher, shard: ShardId) -> int:
    return sum(not (node.journal_only or node.joining) for node in launcher.topology.shard(shard).nodes) - 1


def change_replicas(
    launcher: Launcher,
    shard_id: str,
    by: Literal[1, -1],
    az: str | None,
    on_progress: Progress,
    supervised: Supervised | None = None,
) -> Changed:
    """Add (`by` = 1) or remove (-1) one replica and wait until the change has committed. Raises ConfigError
    or LaunchError."""
    begin = time.monotonic()
    with launcher.locked(on_progress):
        plan = plan_change(launcher, shard_id, by, az)
        shard = ShardId(shard_id)
        if supervised is None:
            launcher.check_unsupervised(node.id for node in launcher.topology.shard(shard).nodes)
        plan, comes = place_members(launcher, shard, plan, {} if supervised is None else supervised.hosts)
        for node in comes:
            if launcher.topology.find(node.id) is None:
                if supervised is not None:
                    launcher.mark_supervised(node.id)
                launcher.add(node)
        if supervised is None:
            launcher.start([node.id for node in comes])
        else:
            answering = launcher.answering_elsewhere(node.id for node in comes)
            for node in comes:
                if node.id not in answering:
                    supervised.on_added(node)
        if launcher.state().isolated:
            launcher.apply_isolation()
    # Not under the lock, because this may take long.
    with launcher.admin() as admin:
        goes = [node.id for node in plan.goes]
        change_members(launcher, admin, shard, comes, goes, on_progress, ours=supervised is None)
        for gone in plan.goes:
            let_clients_go(admin, gone)
        with launcher.locked(on_progress):
            write_down(launcher, shard, *zip_longest(comes, plan.goes))
    return Changed(shard, _replicas(launcher, shard), tuple(comes), plan.goes, time.monotonic() - begin)


def plan_change(launcher: Launcher, shard_id: str, by: Literal[1, -1], az: str | None) -> Plan:
    """Plan which members to add and remove so that the shard gains (`by` = 1) or loses (`by` = -1) one
    replica.

    Also updates cluster.toml if it differs from the shard's committed membership.
    """
    if launcher.config.durability == "async":
        raise ConfigError("the replicas of an asynchronous cluster cannot change")
    shard = check_shard(launcher, shard_id)
    if az is not None:
        launcher.nodes_of_az(az)
    primary = _ask_primary(launcher, shard)
    nodes, azs = launcher.topology.shard(shard).nodes, launcher.topology.azs
    regions = launcher.topology.regions
    plan = plan_replicas(nodes, azs, by, primary=primary, az=None if az is None else Az(az), regions=regions)
    if not launcher.config.allow_unsafe_placement:
        check_plan(nodes, plan, regions)
    if halves_maxmemory(nodes, plan):
        _check_data_fit_in_half(launcher, shard, primary)
    return plan


def halves_maxmemory(nodes: Sequence[NodeSpec], plan: Plan) -> bool:
    """Return whether `plan` halves the automatic `maxmemory` of the shard with these `nodes`. A shard's only
    engine needs memory for a second copy of its data, unless a replica on its host leaves that memory."""
    engines = [node for node in nodes if not (node.journal_only or node.joining)]
    return len(engines) == 2 and any(node in plan.goes for node in engines) and not is_same_host(*engines)


def _check_data_fit_in_half(launcher: Launcher, shard: ShardId, primary: NodeId) -> None:
    """Raise ConfigError if `maxmemory` is automatic, and the shard's data exceed half of it."""
    name = PARAMETER + "maxmemory"
    if read_settings(launcher, name).values.get(name, AUTO) != AUTO:
        return
    with launcher.admin() as admin:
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


def _ask_primary(launcher: Launcher, shard: ShardId) -> NodeId:
    """Return the shard's primary, and update cluster.toml to the voters that it reports."""
    with launcher.locked(), launcher.admin() as admin:
        primary = find_primary(admin, launcher, shard)
        if primary is None:
            raise LaunchError(f"shard {shard} has no primary now; `azimuth status` says why")
        answers = admin.statuses([node.id for node in launcher.topology.shard(shard).nodes])
        if not all(answer.version for answer in answers.values()):  # version 0.1 changes one member at a time
            raise ConfigError(f"shard {shard} has nodes of version 0.1: run `azimuth upgrade` first")
        status = answers.get(primary)
        if status is not None and status.voters:
            _catch_up(launcher, admin, launcher.topology.shard(shard), status.voters)
    return primary


def _catch_up(launcher: Launcher, admin: AdminClient, shard: ShardSpec, voters: Sequence[str]) -> None:
    """Update cluster.toml if the shard's members there differ from its newest `voters`, as after an
    interrupted command. Waits until that change has committed, because it deletes the former members."""
    came = [node for node in shard.nodes if node.joining and node.id in voters]
    gone = [node for node in shard.nodes if not node.joining and node.id not in voters]
    if came or gone:
        change_members(
            launcher, admin, shard.id, came, [node.id for node in gone], lambda _: None, ours=False
        )
        write_down(launcher, shard.id, *((node, None) for node in came), *((None, node) for node in gone))


def place_members(
    launcher: Launcher, shard_id: ShardId, plan: Plan, hosts: Mapping[Az, Sequence[str]]
) -> tuple[Plan, list[NodeSpec]]:
    """Choose a node for each member that `plan` adds, and return the final plan and these nodes.

    A node that an interrupted command has added is reused, unless it is on a host that `hosts` excludes. A
    new node goes to whichever host of its zone has the fewest nodes. Changes nothing. Raises ConfigError.
    """
    plan = on_hosts(plan, {az: [parse_host(text).name for text in texts] for az, texts in hosts.items()})
    shard, nodes = launcher.topology.shard(shard_id), list(launcher.topology.nodes)
    comes, new = list[NodeSpec](), list[NodeSpec]()
    with launcher.admin() as admin:
        used = numbers_used(launcher, admin, shard)
        for place in plan.comes:
            if place.taken is None:
                like = replace(shard.nodes[0], az=place.az, journal_only=place.journal_only)
                staying = [node for node in (*nodes, *new) if not (node.joining and node in plan.goes)]
                host = choose_host(place.az, hosts.get(place.az, ()), staying)
                new.append(newcomer([*nodes, *new], like, used + len(new), host))
            comes.append(place.taken or new[-1])
        check_newcomers(launcher, admin, new, plan.goes)
    return plan, comes
