"""Finds the relayed messages whose loss an old release had to report, and does not (sim/excuses.py).

A loss is reported by the node that has run the PUBLISH, by the primaries of that node's shard, and by those
of the first shard, where routers subscribe. The release of any other node excuses nothing.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence

from azimuth.cluster.sim.kernel.environment import Environment
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.sim.workloads.history import Op
from azimuth.cluster.sim.workloads.values import abbreviate
from azimuth.cluster.types import NodeId, ShardId


class OldReleases:
    """The times at which each node ran an old release or led its shard, and the nodes that ran each
    PUBLISH."""

    def __init__(self, sim: Environment, machines: Mapping[NodeId, Machine]) -> None:
        self._sim = sim
        self._machines = machines
        # For each node, the first sample after the last one at which it ran an old release, or led
        self._old_until_us: dict[NodeId, int] = {}
        self._led_until_us: dict[NodeId, int] = {}
        self._sent_to: defaultdict[object, set[NodeId]] = defaultdict(set)  # by message

    def sample(self, next_us: int) -> None:
        """Record the release and role of each running node. The next sample is taken at `next_us`."""
        for machine in self._machines.values() if self._sim.config.old_release_percent else ():
            if isinstance(node := machine.node, AzimuthNode):
                if node.is_old:
                    self._old_until_us[machine.id] = next_us
                if node.leads:
                    self._led_until_us[machine.id] = next_us

    def on_forwarded(self, forwarder: NodeId, leader: NodeId, args: Sequence[bytes]) -> None:
        if args[0].upper() == b"PUBLISH":
            self._sent_to[abbreviate(args[2])].add(leader)

    def had_to_report(self, op: Op, answered_by: NodeId | None, first_shard: ShardId) -> bool:
        """Return whether a node that had to report the loss of the message of `op` has run an old release
        since `op` began. `answered_by` is the node or router that has replied to `op`."""
        nodes = {node for node in (*self._sent_to[op.argument], answered_by) if node in self._machines}
        shards = {first_shard, *(self._machines[node].shard for node in nodes if node is not None)}
        return any(
            node in nodes
            or (self._machines[node].shard in shards and self._led_until_us.get(node, 0) >= op.began_us)
            for node, until_us in self._old_until_us.items()
            if until_us >= op.began_us
        )
