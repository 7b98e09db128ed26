"""Detect, on a shard's primary, a member that has been unreachable long enough to be replaced.

The primary sees which of its own members are silent, and learns about other shards from their leaders
(cluster/shard/routing/health.py). The rule is in cluster/az/auto_replace.py. The runtime starts the new node,
since that needs I/O. A new primary restarts the timer.
"""

from azimuth.cluster.az.auto_replace import node_to_replace
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.shard.routing.health import Health
from azimuth.cluster.types import NodeId


class AutoReplace(Part):
    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._away: NodeId | None = None
        self._since_us = 0
        self.lost: NodeId | None = None  # the member that is due for replacement

    def on_slow_tick(self, now_us: int) -> None:
        """Check whether a member of this shard has been unreachable long enough to be replaced. Stores that
        member, or None, in `self.lost`. Called twice a second."""
        context, after_us = self._context, self._context.settings.auto_replace_after_us
        if not after_us:
            return
        away = None
        if context.served_term() is not None:
            health = context.shard_map.health
            nodes = context.topology.nodes
            silent = {node.id for node in nodes if health.of(node.id, node.shard) is Health.FAIL}
            away = node_to_replace(context.topology, context.shard.id, silent)
        if away != self._away:
            self._away, self._since_us = away, now_us
        self.lost = away if now_us - self._since_us >= after_us else None
