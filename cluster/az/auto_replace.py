"""The rule behind `auto_replace_after_s`: which unreachable node of a shard to replace.

1. Replace only one node at a time. While two members are unreachable, or an unrelated node is joining, the
   shard cannot afford a change.
2. Never replace a node whose whole zone is unreachable: the zone comes back, or needs an operator. So a node
   that is alone in its zone is never replaced, because its failure looks like the zone's.
3. Finish a replacement that was started.
"""

from collections.abc import Collection

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.types import NodeId, ShardId


def node_to_replace(topology: Topology, shard: ShardId, silent: Collection[NodeId]) -> NodeId | None:
    """Return the unreachable member of `shard` that should be replaced automatically, or None. `silent` holds
    all unresponsive nodes of the cluster."""
    nodes = topology.shard(shard).nodes
    joining = [node for node in nodes if node.joining]
    away = [node for node in nodes if node.id in silent and not node.joining]
    if len(away) != 1:
        return None
    lost = away[0]
    if any((node.az, node.journal_only) != (lost.az, lost.journal_only) for node in joining):
        return None
    zone = [node.id for node in topology.nodes_in(lost.az) if not node.joining]
    return lost.id if any(node not in silent for node in zone) else None
