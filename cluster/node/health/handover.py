"""Moves the primary away from a member that is slow (slowness.py), or that cannot accept connections.

Rules:
1. The target is a replica that reports no suspect component, and is much faster in each component that is
   slow here. If there is none, the primary stays.
2. Commands in flight get the usual time to finish. Then leadership is transferred anyway and leaves them in
   doubt, because a stalled engine may never finish them.
3. A node that must hand over repeatedly waits longer each time, so a cause that follows the primary does not
   keep it moving.
4. A slow disk moves the primary only if the other members form a majority. Otherwise every commit would still
   wait for that disk, and so would the election.
5. `auto_handover = false` keeps a slow primary, but not one that cannot accept connections.
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.node.backoff import Backoff
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.health.monitor import HealthMonitor
from azimuth.cluster.node.health.slowness import RATIO, Component
from azimuth.cluster.node.maintenance_claims import drained_zones
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.preferred_region import preferred_region
from azimuth.cluster.node.setting_names import AUTO_HANDOVER
from azimuth.cluster.raft import VoteResult
from azimuth.cluster.shard.settings import Values
from azimuth.cluster.types import NodeId

RETRY_US: Final = 2_000_000
BACKOFF_MAX: Final = 128
CANNOT_ACCEPT: Final = "cannot_accept"  # the reason of a failover


class SlowPrimaryHandover(Part):
    """The policy by which a slow primary transfers leadership. `settings` returns the cluster-wide
    settings."""

    def __init__(self, context: NodeContext, health: HealthMonitor, settings: Callable[[], Values]) -> None:
        self._context = context
        self._health = health
        self._settings = settings
        self._backoff = Backoff(RETRY_US, BACKOFF_MAX)
        self._slow_since_us: int | None = None  # since when this node is a slow primary

    def on_slow_tick(self, now_us: int) -> None:
        context, slow = self._context, self._avoidable_slow_components()
        if self._health.cannot_accept:
            slow, reason = [], CANNOT_ACCEPT
        else:
            reason = f"slow_{slow[0]}" if slow and self._settings().get(AUTO_HANDOVER) != "false" else ""
        if not reason or context.served_term() is None:
            self._slow_since_us = None
            return
        if self._slow_since_us is None:
            self._slow_since_us = now_us
        if now_us - self._slow_since_us < (self._backoff.factor(now_us) - 1) * RETRY_US:
            return
        if (to := self._choose_target(slow)) is not None:
            self._slow_since_us = None
            self._backoff.on_attempt(now_us)
            self._health.announce_handover()
            context.replica.drain_and_transfer(to, reason, is_forced=True)

    def _avoidable_slow_components(self) -> list[Component]:
        """Return the slow components of this member that another primary would not have to wait for."""
        raft, slow = self._context.raft, self._health.slow
        if not slow or raft.quorum.vote(dict.fromkeys(raft.answering(), True)) is VoteResult.WON:
            return slow
        return [component for component in slow if component is not Component.DISK]

    def _choose_target(self, slow: list[Component]) -> NodeId | None:
        """Return the most caught-up replica that would do better, if possible outside a drained zone and in
        the preferred region."""
        context = self._context
        preferred, regions = preferred_region(context, self._settings()), context.topology.regions
        zones = {node.id: node.az for node in context.shard.nodes if not (node.journal_only or node.joining)}
        better = [peer for peer in context.raft.successors() if peer in zones and self._is_better(peer, slow)]
        drained = drained_zones(self._settings())
        better = [peer for peer in better if zones[peer] not in drained] or better
        return min(better, key=lambda peer: regions.of(zones[peer]) != preferred, default=None)

    def _is_better(self, peer: NodeId, slow: list[Component]) -> bool:
        health, report = self._health, self._health.report_of(peer)
        if report is None or not health.is_fit_to_lead(peer):
            return False
        if self._context.shard_map.health.is_loading(peer):
            return False
        return all(
            name in report.worst_us and RATIO * report.worst_us[name] < health.detectors[name].latency_us
            for name in slow
        )
