"""The state shared by the parts of a node. `Node` extends `NodeContext` and is its only writer."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Protocol

from azimuth.cluster.access.authentication import Admission
from azimuth.cluster.az.topology import Topology
from azimuth.cluster.front.commands.script_cache import ScriptCache
from azimuth.cluster.front.forwarding.identity import NodeIdentity
from azimuth.cluster.front.protocol.command_table import PLAIN_DATABASES
from azimuth.cluster.node.host import Host, NodeSettings
from azimuth.cluster.raft import RaftNode
from azimuth.cluster.shard.functions import ClusterFunctions
from azimuth.cluster.shard.ledger import Ledger, PythonLedger
from azimuth.cluster.shard.log_reader import CommittedLog
from azimuth.cluster.shard.replica import ShardReplica
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.member_directory import Roster
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.snapshot.manager import ShardSnapshots
from azimuth.cluster.slot_moves.manager import SlotMoves
from azimuth.cluster.types import Log, NodeId, Offset, ShardId, Term


class HandoffManager(Protocol):
    """The interface through which a node lets the C extension take over Raft log replication. `LogHandoff`
    implements it, and the runtime or the simulator installs it."""

    def on_quiescent(self) -> bool: ...
    def on_boundary(self, offset: Offset) -> None: ...
    def refresh(self, *, is_tick: bool = False) -> None: ...
    def fetch_progress(self) -> None: ...
    def announce_commit(self) -> None: ...


class NodeContext(ABC):
    raft: RaftNode  # `raft`, `replica` and `snapshots` are recreated when a snapshot is installed
    replica: ShardReplica
    snapshots: ShardSnapshots | None
    users: Admission
    moves: SlotMoves
    functions: ClusterFunctions

    def __init__(
        self,
        node_id: NodeId,
        topology: Topology,
        settings: NodeSettings,
        host: Host,
        log: Log,
        *,
        cluster_enabled: bool,
    ) -> None:
        self.node_id = node_id
        self.settings = settings
        self.host = host
        self.log = log
        self.cluster_enabled = cluster_enabled  # clients see a Redis cluster, not one standalone server
        self.databases = 1 if cluster_enabled else PLAIN_DATABASES  # how many a client may select
        self.spec = topology.node(node_id)
        self.shard_map = ShardMap(topology)
        self.roster = Roster(topology, node_id, log)
        self.peer_versions: dict[NodeId, int] = {}  # from each peer's last handshake
        self.gossip_received_us: dict[NodeId, int] = {}  # when each peer last sent gossip
        self.handshake_received_us: dict[NodeId, int] = {}  # when each peer last connected
        self.script_budget_bytes = settings.client_budget_bytes  # the client manager updates it
        self.script_cache = ScriptCache(lambda: self.wall_ms() * 1000, lambda: self.script_budget_bytes)
        self.committed_log = CommittedLog(self)
        self.ledger: Ledger = PythonLedger()  # replaced by that of the native path
        self.installing = False  # a snapshot is replacing the log and data, and all input is ignored
        self.read_refusal = ""  # why the data must not be read (migration/manager.py)
        self.file_due_us = 0  # see `awaits_file`
        self._generation = 0  # counts installed snapshots, to cancel timers set before one
        self.handoff_manager: HandoffManager | None = None
        self._use(topology)

    def refresh(self, *, is_tick: bool = False) -> None:
        """Bring the node up to date with the log replication that the C extension has done.

        This applies entries and handles messages, so it is called only where work enters the node: a tick, a
        timer, a peer's message, a first client and an administrative call. A part does not call it.
        """
        if self.handoff_manager is not None:
            self.handoff_manager.refresh(is_tick=is_tick)

    def fetch_progress(self) -> None:
        """Bring only the Raft state up to date, before a client's commands run in Python. The entries are
        applied later in this turn of the event loop, because that would run other clients' commands."""
        if self.handoff_manager is not None:
            self.handoff_manager.fetch_progress()

    def announce_commit(self) -> None:
        """Make a leader send its commit index now to the followers that do not have it. They would otherwise
        get it with the next entry or tick."""
        if self.handoff_manager is not None and self.raft.reclaim is not None:
            self.handoff_manager.announce_commit()
        else:
            self.raft.announce_commit()
            self.touch()

    def _use(self, topology: Topology) -> None:
        self.topology = self.shard_map.topology = topology
        self.shard = topology.shard(self.spec.shard)
        self.peers = sorted(node.id for node in topology.nodes if node.id != self.node_id)

    @property
    def is_primary(self) -> bool:
        return self.replica.serving is Serving.PRIMARY

    def has_applied_entry_of_term(self) -> bool:
        """Return whether this node has applied an entry of the current term. Until then, an entry that only a
        former leader has may still commit, even if this node is already the primary."""
        raft, applied = self.raft, self.replica.stream.index
        return applied >= raft.first_index - 1 and raft.term_at(applied) == raft.term

    def has_applied_log(self) -> bool:
        """Return whether this node has applied every entry that its leader is known to have committed."""
        raft = self.raft
        return (
            raft.leader is not None
            and raft.term_at(raft.commit_index) == raft.term
            and self.replica.stream.index >= max(raft.commit_index, raft.leader_commit_index)
        )

    @property
    def awaits_file(self) -> bool:
        """Whether client commands should wait because the shard's data is being replaced by an uploaded
        file."""
        return self.host.now_us() < self.file_due_us

    def awaits_slots(self) -> bool:
        """Return whether the slot map gives this shard slots that this node does not serve yet."""
        return bool(self.moves.unclaimed)

    def served_term(self) -> Term | None:
        """Return the current term if this node serves as the primary. Returns None on any other node, and
        during a planned failover."""
        serves = self.is_primary and self.replica.draining_to is None
        return self.raft.term if serves and self.raft.is_leader else None

    def identity_of(self, member: NodeId) -> NodeIdentity:
        """Return the identity of a member of this node's shard, which may be this node."""
        return NodeIdentity(self.topology.cluster_id, self.spec.shard, member)

    def primary_of(self, shard: ShardId) -> NodeId | None:
        """Return the last known leader of `shard`, or None."""
        leader = self.shard_map.leader(shard)
        return None if leader is None else leader.id

    @abstractmethod
    def touch(self) -> None:
        """Schedule the processing of Raft's pending messages, writes and commits. It runs at the end of the
        current event loop iteration."""

    @abstractmethod
    def drive_now(self) -> None:
        """Run the processing that `touch` has scheduled, unless it has already run."""

    @abstractmethod
    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds."""

    @abstractmethod
    def lose_lanes(self) -> None:
        """Close all connections that carry commands to the local engine (lanes), and fail or discard the
        commands that were in flight on them."""

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None:
        """Run `callback` after `delay_us` microseconds. The call is cancelled if the node starts to install a
        snapshot in the meantime."""
        self.host.call_later(delay_us, partial(self._call_if_current, self._generation, callback))

    def _call_if_current(self, generation: int, callback: Callable[[], None]) -> None:
        if generation == self._generation and not self.installing:
            callback()
