"""Brings the number of shards, or of a shard's replicas, to a goal. A repeated call resumes the work."""

from collections.abc import Callable
from contextlib import suppress
from typing import Literal

from azimuth.cluster.az.replicas import check_plan, plan_replicas
from azimuth.cluster.az.topology import REPLICAS_MAX, Topology
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.change_members import save_members
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.replicas import change_replicas, read_after_failover, undo_each
from azimuth.cluster.operations.shard_members import ShardMembers
from azimuth.cluster.operations.shard_steps import shards_being_removed
from azimuth.cluster.operations.shards import add_shard, is_half_added, remove_shard
from azimuth.cluster.slot_moves.operations.move_slots import Report, rebalance_slots


def scale_shards(platform: Platform, count: int, on_progress: Progress, report: Report | None = None) -> None:
    """Add shards, or remove the newest ones, until there are `count`, and balance the slots over them.
    `report` receives the progress of the moves. Raises AzimuthError."""
    with platform.admin() as admin:
        closed = shards_being_removed(platform.topology, admin.statuses(platform.node_ids()).values())
    for shard in closed:  # an earlier removal was interrupted, and these shards can never take slots again
        remove_shard(platform, shard, on_progress)
    while len(platform.topology.shards) < count or is_half_added(platform):
        add_shard(platform, on_progress)
    surplus = [shard.id for shard in platform.topology.shards[count:]]
    rebalance_slots(platform, surplus, 0, report)
    for shard in reversed(surplus):
        remove_shard(platform, shard, on_progress)


def scale_replicas(
    platform: Platform,
    shard: str,
    count: int,
    on_progress: Progress,
    *,
    cancel_opposite: bool = False,
    on_changed: Callable[[], None] = lambda: None,
) -> None:
    """Add or remove one replica at a time, until the committed members of `shard` have `count` replicas.

    `on_changed` is called after each change. An unfinished change in the other direction is cancelled with
    `cancel_opposite`, and is otherwise an error. Raises AzimuthError.
    """
    may_add_first = not platform.config.allow_unsafe_placement
    while True:
        with platform.locked(on_progress):
            members = read_after_failover(platform, shard)
            if members.replicas == count:
                save_members(platform, members)  # an interrupted call may not have saved its last change
                return
        by: Literal[1, -1] = 1 if members.replicas < count else -1
        if by < 0 and may_add_first and _removal_needs_addition(platform.topology, members):
            by, may_add_first = 1, False
        if cancel_opposite and members.joining:
            with suppress(ConfigError):  # the unfinished change may have the right direction
                undo_each(platform, [shard], -1 if by > 0 else 1, on_progress)
        change_replicas(platform, shard, by, None, on_progress, replicas_before=members.replicas)
        on_changed()


def _removal_needs_addition(topology: Topology, members: ShardMembers) -> bool:
    """Return whether no replica can be removed safely until a zone with only a journal gets one. The removal
    of a zone's last replica while it was dead leaves such a placement."""
    nodes, regions = [node for node in members.nodes if not node.joining], topology.regions
    zones_with_engine = {node.az for node in nodes if not node.journal_only}
    if members.replicas >= REPLICAS_MAX or all(node.az in zones_with_engine for node in nodes):
        return False
    plan = plan_replicas(nodes, topology.azs, -1, primary=None, regions=regions)
    with suppress(ConfigError):
        check_plan(nodes, plan, regions)
        return False
    return True
