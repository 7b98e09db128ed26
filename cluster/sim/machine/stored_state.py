"""The small files that a real node keeps beside its log. Here they are fields of its machine."""

from collections.abc import Sequence

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.node.layout_store import LayoutStore
from azimuth.cluster.raft.bootstrap import ShardHistory
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.types import NodeId


class SimLayout(LayoutStore):
    """The layout.json of one process."""

    def __init__(self, process: SimProcess, configured: Topology) -> None:
        super().__init__(configured, process.spec)
        self._process = process

    def _read(self) -> Sequence[MembersRecord]:
        return self._process.machine.layout

    def _start_writing(self) -> None:
        self._process.after(self._process.sim.config.sync_max_us, self._on_written)

    def _on_written(self) -> None:
        self._stored = self._process.machine.layout = self._wanted


class SimHistory:
    """The `HistoryStore` on one disk."""

    founder_id = 0

    def __init__(self) -> None:
        self._has_formed = False

    @property
    def history(self) -> ShardHistory:
        return ShardHistory(formed_before=self._has_formed)

    def record_accepted_loss(self) -> None:
        self._has_formed = True

    def record_founder(self, member: NodeId, founder_id: int) -> None: ...

    def record_formed(self, *, as_founder: bool) -> None:
        self._has_formed = True
