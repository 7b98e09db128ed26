"""The order and the safety steps of a rolling restart, for `azimuth upgrade` and the rollout on Kubernetes.

The caller observes its nodes, lets `choose_next` choose one, calls `prepare_restart` if that node runs, and
restarts it in its own way. To exclude drains and other restarts, it holds a claim meanwhile (maintenance.py).
Nodes are restarted in groups, by these rules:

1. An outdated node that does not run is restarted at once, because it serves nobody.
2. A running node is restarted only while all other nodes of its group are ready.
3. Replicas are restarted before primaries, which then hand over to an updated node.
4. A group begins only when all earlier groups are updated and ready.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.operations.admin import Admin
from azimuth.cluster.operations.drain import await_clients, leave, stands_without
from azimuth.cluster.operations.failover import FailedOver
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.types import NodeId


@dataclass(frozen=True, slots=True)
class RestartState:
    """The facts about a node that decide when it is restarted."""

    node: NodeSpec
    is_outdated: bool = False  # it still needs its restart
    is_running: bool = False
    is_primary: bool = False
    problem: str = ""  # why the node is not ready; "" if it is


def choose_next[State: RestartState](groups: Sequence[Sequence[State]]) -> State | None:
    """Return the node that may be restarted now, or None if there is none."""
    for member in (member for group in groups for member in group):
        if member.is_outdated and not member.is_running:
            return member
    for group in groups:
        if unready := [member for member in group if member.problem]:
            return unready[0] if len(unready) == 1 and unready[0].is_outdated else None
        if outdated := [member for member in group if member.is_outdated]:
            return min(outdated, key=lambda member: member.is_primary)
    return None


def prepare_restart(
    platform: Platform,
    admin: Admin,
    chosen: RestartState,
    away_s: Mapping[NodeId, float],
    on_progress: Progress,
    claimed: Collection[NodeId],
) -> list[FailedOver]:
    """Wait until the shard can serve without the `chosen` node, and move its primary elsewhere if necessary.

    `away_s` has the downtime of the nodes that were restarted before, to which clients must reconnect first.
    The `claimed` nodes count as down. Returns the failover, if any. Raises LaunchError if the node must not
    stop now.
    """
    node, moved = chosen.node, list[FailedOver]()
    gone = {node.id, *claimed}
    if chosen.is_primary:
        await_clients(admin, {it: away_s[it] for it in away_s if shard_of(it) == node.shard}, on_progress)
    stands_without(platform, admin, node.shard, gone, on_progress)
    leave(platform, admin, [node.id], gone, moved, on_progress)
    if moved:  # a failover can take a minute, in which another member may have failed
        stands_without(platform, admin, node.shard, gone, on_progress)
    return moved
