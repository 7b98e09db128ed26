"""What the parts of a node share. `Node` is one, and alone writes to it."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Protocol

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.front.commands.script_cache import ScriptCache
from azimuth.cluster.node.host import Host, NodeSettings
from azimuth.cluster.node.users import Admission
from azimuth.cluster.raft import RaftNode
from azimuth.cluster.shard.functions import ClusterFunctions
from azimuth.cluster.shard.migration.manager import SlotMoves
from azimuth.cluster.shard.replica import ShardReplica
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.member_directory import Roster
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.types import Log, NodeId, Offset, ShardId, Term


class HandoffManager(Protocol):
    """Lends the log to the core in C: `LogHandoff`, which the shell sets."""

    def on_quiescent(self) -> bool: ...
    def on_boundary(self, offset: Offset) -> None: ...
    def refresh(self) -> None: ...


class NodeContext(ABC):
    raft: RaftNode  # this one and `replica` are made anew when a snapshot is installed
    replica: ShardReplica
    users: Admission
    moves: SlotMoves
    functions: ClusterFunctions

    def __init__(
        self, node_id: NodeId, topology: Topology, settings: NodeSettings, host: Host, log: Log
    ) -> None:
        self.node_id = node_id
        self.settings = settings
        self.host = host
        self.log = log
        self.spec = topology.node(node_id)
        self.shard_map = ShardMap(topology)
        self.roster = Roster(topology, node_id, log)
        self.gossip_heard_us: dict[NodeId, int] = {}  # when each peer last sent gossip
        self.script_cache = ScriptCache()
        self.installing = False  # a snapshot, in place of log and data: nothing is handled meanwhile
        self.file_due_us = 0  # see `awaits_file`
        self._generation = 0  # how often one was: tells timers of what was before
        self.handoff_manager: HandoffManager | None = None
        self.end_quiescence: Callable[[], None] = lambda: None  # ticks are needed again (cluster/ticks.py)
        self._use(topology)

    def refresh(self) -> None:
        """Know what the core knows that has our log (native_handoff.py)."""
        if self.handoff_manager is not None:
            self.handoff_manager.refresh()

    def _use(self, topology: Topology) -> None:
        self.topology = self.shard_map.topology = topology
        self.shard = topology.shard(self.spec.shard)
        self.peers = sorted(node.id for node in topology.nodes if node.id != self.node_id)

    @property
    def is_primary(self) -> bool:
        return self.replica.serving is Serving.PRIMARY

    @property
    def awaits_file(self) -> bool:
        """The shard loads one, and commands wait for that (shard/snapshot/bulk_load.py, rule 6)."""
        return self.host.now_us() < self.file_due_us

    def served_term(self) -> Term | None:
        """The term in which we are our shard's primary; None if we aren't, or hand over."""
        serves = self.is_primary and self.replica.draining_to is None
        return self.raft.term if serves and self.raft.is_leader else None

    def primary_of(self, shard: ShardId) -> NodeId | None:
        """As far as we know."""
        leader = self.shard_map.leader(shard)
        return None if leader is None else leader.id

    @abstractmethod
    def touch(self) -> None:
        """Raft may have something to hand out: look at the end of this turn."""

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None:
        """Not if the node has installed a snapshot by then."""
        self.host.call_later(delay_us, partial(self._if_still, self._generation, callback))

    def _if_still(self, generation: int, callback: Callable[[], None]) -> None:
        if generation == self._generation and not self.installing:
            callback()
