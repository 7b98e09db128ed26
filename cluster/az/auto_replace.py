"""Which node of a shard another one should take the place of: the rule behind `auto_replace_after_s`.

1. Only one at a time: while two members are away, or another node is joining, the shard has no member to
   spare for a change.
2. Never when its zone is away as a whole: that comes back, or is a matter for people. So a node that is alone
   in its zone is never replaced; it is unknown which of the two is lost.
3. A replacement that was begun is finished.
"""

from collections.abc import Collection

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.types import NodeId, ShardId


def node_to_replace(topology: Topology, shard: ShardId, silent: Collection[NodeId]) -> NodeId | None:
    """`silent`: all nodes of the cluster that do not answer."""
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
