"""What a node asks of the shell around it, and how it is set up."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.engine.protocol import Engine, EngineEvents
from azimuth.cluster.front.protocol.resp import COMMAND_BYTES_MAX
from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.raft.bootstrap import ShardHistory
from azimuth.cluster.raft.messages import Entry, HardState
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.shard.messages import PeerMessage
from azimuth.cluster.shard.snapshot.manager import SnapshotPolicy
from azimuth.cluster.shard.snapshot.store import Opened, SnapshotFiles
from azimuth.cluster.types import Index, NodeId


class Host(Protocol):
    """What a node asks of the shell around it. Every method returns at once."""

    def now_us(self) -> int: ...

    def send(self, to: NodeId, message: PeerMessage) -> None:
        """Best effort, in order per peer."""
        ...

    def persist(
        self, hard_state: HardState | None, entries: Sequence[Entry], on_durable: Callable[[], None]
    ) -> None:
        """Make durable, in the order of the calls; then call back, in the same order."""
        ...

    def call_soon(self, callback: Callable[[], None]) -> None:
        """At the end of this turn of the loop."""
        ...

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None: ...

    def on_topology(self, topology: Topology) -> None:
        """Nodes have come or gone: from now on messages go to, and come from, these."""
        ...


class SnapshotShell(Protocol):
    """What a node asks besides, if it keeps snapshots. Every method returns at once."""

    @property
    def files(self) -> SnapshotFiles: ...

    def wall_ms(self) -> int:
        """Since 1970, for people."""
        ...

    def free_bytes(self) -> int:
        """Of the disk on which the log is, and the snapshots."""
        ...

    def make_snapshot_engine(self, events: EngineEvents) -> Engine:
        """A short-lived engine beside the node's own, which has the same snapshot directory."""
        ...

    def mark_snapshot(self, mark: SnapshotMark, on_durable: Callable[[], None]) -> None:
        """In the log, behind what was appended; see `Wal`."""
        ...

    def compact(self, up_to: Index) -> None: ...

    def on_snapshot_installed(self) -> None:
        """The node's Raft core and replica are others now: it has installed a snapshot."""
        ...

    def on_recovery_finished(self) -> None:
        """A node that was started as `recovering` need not be again."""
        ...


class HistoryStore(Protocol):
    """Where a node records, outside its log, that its shard has formed."""

    @property
    def history(self) -> ShardHistory:
        """What was recorded when the node started."""
        ...

    def record_formed(self, *, as_founder: bool) -> None:
        """Record that the shard has a leader. `as_founder`: this node has just taken part in forming it."""
        ...


@dataclass(frozen=True, slots=True)
class SnapshotSetup:
    """A node that keeps snapshots: with what, when, and what it found when it started."""

    shell: SnapshotShell
    policy: SnapshotPolicy
    found: Opened
    recovering: bool = False  # its disk was lost: cluster/raft/recovery.py
    history_store: HistoryStore | None = None  # None: the shell has formed the shard itself


@dataclass(frozen=True, slots=True)
class NodeSettings:
    raft: RaftConfig
    use_lease: bool = True
    unavailable_wait_us: int = 1_000_000  # how long a command waits for its shard to get a primary
    sessions_max: int = 10_000
    command_bytes_max: int = COMMAND_BYTES_MAX
    primaries_return_after_us: int = 30_000_000  # see balancing.py; 0: never
    auto_replace_after_us: int = 0  # see auto_replace.py; 0: never
    needs_users: bool = False  # others than this machine can reach us: only users may come in
