"""Where a shard's primary had better be, so that no zone has many more than another: the one rule for nodes
(cluster/node/balancing.py), for `azimuth az undrain`, and for the simulator.

A primary moves only if its zone has at least two more than the one it goes to. So each move brings zones
nearer to each other, no primary can be sent back by the same rule, and it comes to an end.
"""

from collections import Counter
from collections.abc import Collection, Mapping

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.types import NodeId, ShardId


def better_place(
    topology: Topology, shard: ShardId, primaries: Mapping[ShardId, NodeId], able: Collection[NodeId]
) -> NodeId | None:
    """The node that should take over `shard`; None: leave it. `able`: nodes that could do so at once."""
    leading = [topology.find(node) for node in primaries.values()]
    load = Counter(node.az for node in leading if node is not None)
    now = topology.find(primaries.get(shard))
    if now is None:
        return None
    others = [node for node in topology.shard(shard).nodes if node.id in able and node.az != now.az]
    best = min(others, key=lambda node: (load[node.az], node.id), default=None)
    return best.id if best is not None and load[best.az] + 2 <= load[now.az] else None
