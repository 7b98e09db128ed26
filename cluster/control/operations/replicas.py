"""`azimuth replica add` and `remove`, while clients work. cluster/az/replicas.py says what has to come and
go.

A new member copies the data first, and votes last. All come and go in one change, so there is no moment in
which the loss of a zone could stop the shard. After an interruption the same command finishes what was begun:
the shard's own log says how far that is, and a note of the numbers at the beginning which shards are done.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import zip_longest
from typing import Literal

from azimuth.cluster.az.replicas import Place, Plan, check_plan, on_hosts, plan_replicas
from azimuth.cluster.az.topology import NodeSpec, ShardSpec, voters_needed
from azimuth.cluster.control.local.launcher import Launcher, LaunchError, Progress
from azimuth.cluster.control.operations.failover import check_shard
from azimuth.cluster.control.operations.move_slots import find_primary
from azimuth.cluster.control.operations.replace_node import (
    change_members,
    let_clients_go,
    newcomer,
    write_down,
)
from azimuth.cluster.control.progress import within
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.types import Az, NodeId, ShardId


@dataclass(frozen=True, slots=True)
class Changed:
    shard: ShardId
    replicas: int  # that it has now
    came: tuple[NodeSpec, ...]
    gone: tuple[NodeSpec, ...]
    seconds: float


@dataclass(frozen=True, slots=True)
class Supervised:
    """A supervisor runs the nodes, so the operator starts new members, and we wait for them."""

    hosts: Mapping[Az, Sequence[str]]  # for new members; other zones use the hosts that they have
    on_described: Callable[[NodeSpec], None]


def change_each(
    launcher: Launcher,
    shard_ids: Sequence[str],
    by: Literal[1, -1],
    az: str | None,
    on_progress: Progress,
    supervised: Supervised | None,
) -> Iterator[Changed]:
    """`change_replicas` for each, but not for those that the same command had changed when it was
    interrupted."""
    shards = [check_shard(launcher, shard) for shard in shard_ids]
    command = " ".join(["replica", "add" if by > 0 else "remove", *shards])
    begun = launcher.state().begun.get(command)
    if begun is None:
        for shard in shards:  # what is refused, is refused before anything has changed
            plan_change(launcher, shard, by, az)
        begun = {shard: _replicas(launcher, shard) for shard in shards}
        launcher.note_begun(command, begun)
    for number, shard in enumerate(shards):
        _ask_primary(launcher, shard)
        nodes, replicas = launcher.topology.shard(shard).nodes, _replicas(launcher, shard)
        is_settled = len(nodes) == voters_needed(replicas + 1) and not any(node.joining for node in nodes)
        if is_settled and replicas == begun[shard] + by:
            yield Changed(shard, replicas, (), (), 0.0)
        else:
            say = within(on_progress, f"shard {shard}", number, len(shards))
            yield change_replicas(launcher, shard, by, az, say, supervised)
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
    """Returns when the shard has one replica more, or one less. Raises ConfigError, LaunchError."""
    begin = time.monotonic()
    with launcher.locked(on_progress):
        plan = plan_change(launcher, shard_id, by, az)
        shard = ShardId(shard_id)
        if supervised is None:
            launcher.check_unsupervised(node.id for node in launcher.topology.shard(shard).nodes)
            comes = [_described(launcher, shard, place, ()) for place in plan.comes]
            launcher.start([node.id for node in comes])
        else:
            plan = on_hosts(plan, supervised.hosts)
            comes = [_described(launcher, shard, it, supervised.hosts.get(it.az, ())) for it in plan.comes]
            answering = launcher.answering_elsewhere(node.id for node in comes)
            for node in comes:
                if node.id not in answering:
                    supervised.on_described(node)
        if launcher.state().isolated:
            launcher.apply_isolation()
    # This may take long: the cluster is not locked.
    with launcher.admin() as admin:
        goes = [node.id for node in plan.goes]
        change_members(launcher, admin, shard, comes, goes, on_progress, ours=supervised is None)
        for gone in plan.goes:
            let_clients_go(admin, gone)
        with launcher.locked(on_progress):
            write_down(launcher, shard, *zip_longest(comes, plan.goes))
    return Changed(shard, _replicas(launcher, shard), tuple(comes), plan.goes, time.monotonic() - begin)


def plan_change(launcher: Launcher, shard_id: str, by: Literal[1, -1], az: str | None) -> Plan:
    """What would be done; the description is brought up to date first."""
    if launcher.config.durability == "async":
        raise ConfigError("the replicas of an asynchronous cluster cannot change")
    shard = check_shard(launcher, shard_id)
    if az is not None:
        launcher.nodes_of_az(az)
    primary = _ask_primary(launcher, shard)
    nodes, azs = launcher.topology.shard(shard).nodes, launcher.topology.azs
    plan = plan_replicas(nodes, azs, by, primary=primary, az=None if az is None else Az(az))
    if not launcher.config.allow_unsafe_placement:
        check_plan(nodes, plan)
    return plan


def _ask_primary(launcher: Launcher, shard: ShardId) -> NodeId:
    """Its id. Afterwards the description has the members that it has."""
    with launcher.locked(), launcher.admin() as admin:
        primary = find_primary(admin, launcher, shard)
        if primary is None:
            raise LaunchError(f"shard {shard} has no primary now; `azimuth status` says why")
        answers = admin.statuses([node.id for node in launcher.topology.shard(shard).nodes])
        if not all(answer.version for answer in answers.values()):  # they change one member at a time
            raise ConfigError(f"shard {shard} has nodes of version 0.1: run `azimuth upgrade` first")
        said = answers.get(primary)
        if said is not None and said.voters:
            _catch_up(launcher, launcher.topology.shard(shard), [NodeId(node) for node in said.voters])
    return primary


def _catch_up(launcher: Launcher, shard: ShardSpec, voters: Sequence[NodeId]) -> None:
    """An earlier command was interrupted after the shard had agreed, and before that was written down."""
    came = [(node, None) for node in shard.nodes if node.joining and node.id in voters]
    gone = [(None, node) for node in shard.nodes if not node.joining and node.id not in voters]
    if came or gone:
        write_down(launcher, shard.id, *came, *gone)


def _described(launcher: Launcher, shard_id: ShardId, place: Place, hosts: Sequence[str]) -> NodeSpec:
    """The member that takes the place, as cluster.toml has it from now on. It gets the host with the fewest
    nodes: of `hosts`, or else of its zone."""
    if place.taken is not None:
        return place.taken
    shard, nodes = launcher.topology.shard(shard_id), launcher.topology.nodes
    like = replace(shard.nodes[0], az=place.az, journal_only=place.journal_only)
    hosts = hosts or [node.host for node in nodes if node.az == place.az] or [like.host]
    host = min(hosts, key=lambda host: sum(node.host == host for node in nodes))
    with launcher.admin() as admin:  # a new client, which knows the members that came before
        node = newcomer(launcher, admin, shard, like, host)
    launcher.add(node)
    return node
