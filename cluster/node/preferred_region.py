"""Move a shard's primary into the preferred region.

Unlike balancing between zones, this applies to every primary, also after a planned failover, and it does not
wait for members in other regions. Three rules keep primaries from flapping:

1. The new primary must have been responsive, online and not slow for the whole of
   `primaries_return_after_s`.
2. A primary inside the preferred region leaves it by itself only if it is slow (health/handover.py).
3. A node that has to hand the shard over again soon after its last attempt waits twice as long each time.
   Either that attempt failed, or the region keeps failing.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from azimuth.cluster.az.balance import better_place
from azimuth.cluster.node.backoff import Backoff
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.health.monitor import HealthMonitor
from azimuth.cluster.node.maintenance_claims import drained_zones
from azimuth.cluster.node.setting_names import PREFERRED_REGION
from azimuth.cluster.shard.routing.health import Health
from azimuth.cluster.shard.settings import Values
from azimuth.cluster.types import NodeId, ShardId

BACKOFF_MAX: Final = 16  # the longest wait, as a multiple of `primaries_return_after_s`


def known_primaries(context: NodeContext) -> dict[ShardId, NodeId]:
    """Return the last known leader of each shard that has one."""
    led = {shard.id: context.primary_of(shard.id) for shard in context.topology.shards}
    return {shard: node for shard, node in led.items() if node is not None}


def preferred_region(context: NodeContext, settings: Values) -> str:
    """Return the preferred region according to the cluster-wide `settings`, or "" if there is none."""
    regions = context.topology.regions
    name = settings.get(PREFERRED_REGION, regions.preferred)
    return name if name in regions.names else ""


class PreferredRegion:
    """The policy by which a primary outside the preferred region transfers leadership into it."""

    def __init__(
        self,
        context: NodeContext,
        health: HealthMonitor,
        transfer: Callable[[NodeId, str], object],
        settings: Callable[[], Values],
    ) -> None:
        """Create the policy. `settings` returns the current cluster-wide settings."""
        self._settings = settings
        self._context = context
        self._transfer = transfer
        self._healthy_since_us: dict[NodeId, int] = {}
        self._health = health
        self._backoff = Backoff(context.settings.primaries_return_after_us, BACKOFF_MAX)

    @property
    def name(self) -> str:
        """The preferred region, or "" if there is none."""
        return preferred_region(self._context, self._settings())

    def successors(self) -> list[NodeId]:
        """Return the members that could take over now, except those in a drained zone."""
        context, drained = self._context, drained_zones(self._settings())
        in_service = {node.id for node in context.shard.nodes if node.az not in drained}
        return [node for node in context.raft.successors() if node in in_service]

    @property
    def is_outside(self) -> bool:
        """Whether a region is preferred and this node is in another one."""
        return self.name not in ("", self._context.topology.regions.of(self._context.spec.az))

    def poll(self, now_us: int) -> None:
        """Transfer leadership if this node is a primary outside the preferred region, and a member in that
        region has been healthy for long enough. Called twice a second."""
        context, after_us = self._context, self._context.settings.primaries_return_after_us
        if not (after_us and self.is_outside) or context.served_term() is None:
            self._healthy_since_us.clear()
            return
        self._healthy_since_us = {node: self._healthy_since_us.get(node, now_us) for node in self._healthy()}
        ready = [
            node
            for node, since_us in self._healthy_since_us.items()
            if now_us - since_us >= self._backoff.factor(now_us) * after_us
            and context.raft.has_caught_up(node)
            and self._health.is_fit_to_lead(node)
        ]
        to = better_place(context.topology, context.shard.id, known_primaries(context), ready, self.name)
        if to is None:
            return
        context.log.info("primary_returns", to=to, az=context.topology.node(to).az)
        self._healthy_since_us.clear()
        self._backoff.on_attempt(now_us)
        with suppress(ValueError):  # retried after the backoff
            self._transfer(to, "preferred_region")

    def _healthy(self) -> list[NodeId]:
        """Return the other members that are responsive and not slow, and whose engine is not loading."""
        context = self._context
        responsive, health = self.successors(), context.shard_map.health
        return [
            node.id
            for node in context.shard.nodes
            if node.id in responsive
            and not node.journal_only
            and health.of(node.id, node.shard) is Health.ONLINE
            and not self._health.is_slow(node.id)
        ]
