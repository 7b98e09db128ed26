"""A shard's primary notices that a member stays away, and says which member another node should replace.

It sees which of its own members are silent, and learns of other shards from their leaders
(cluster/shard/routing/health.py). The rule is cluster/az/auto_replace.py. The runtime starts the newcomer,
since only that is I/O. A new primary begins to count anew.
"""

from azimuth.cluster.az.auto_replace import node_to_replace
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.shard.routing.health import Health
from azimuth.cluster.types import NodeId


class AutoReplace:
    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._away: NodeId | None = None
        self._since_us = 0
        self.lost: NodeId | None = None  # away for so long that it should be replaced

    def look(self, now_us: int) -> None:
        """Twice a second."""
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
