"""The rule that balances primaries across zones, shared by nodes (node/primary_placement.py), `azimuth az
undrain` and the simulator.

A primary moves only if its zone has at least two more primaries than the target zone. So every move reduces
the imbalance, no move is undone by the same rule, and balancing terminates.

If a region is preferred, a primary outside it moves into it, and primaries are balanced only among its zones.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.types import NodeId, ShardId


def better_place(
    topology: Topology,
    shard: ShardId,
    primaries: Mapping[ShardId, NodeId],
    able: Collection[NodeId],
    preferred: str | None = None,
) -> NodeId | None:
    """Choose a new primary for `shard`, so that primaries are spread more evenly over the zones, or run in
    the preferred region. Returns None if no move would help. `able` holds the nodes that could take over
    immediately. `preferred` overrides the topology's preferred region; "" means none."""
    leading = [topology.find(node) for node in primaries.values()]
    load = Counter(node.az for node in leading if node is not None)
    now = topology.find(primaries.get(shard))
    if now is None:
        return None
    others = [node for node in topology.shard(shard).nodes if node.id in able and node.az != now.az]
    regions = topology.regions if preferred is None else replace(topology.regions, preferred=preferred)
    if regions.preferred:
        others = [node for node in others if regions.is_preferred(node.az)]
    best = min(others, key=lambda node: (load[node.az], node.id), default=None)
    if best is not None and regions.preferred and not regions.is_preferred(now.az):
        return best.id
    return best.id if best is not None and load[best.az] + 2 <= load[now.az] else None
