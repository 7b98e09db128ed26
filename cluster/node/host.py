"""A node's interfaces to its shell, and its settings."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.changes.log_times import TimesFile
from azimuth.cluster.engine.forks import DumpCheck, EngineForks
from azimuth.cluster.engine.protocol import Engine, EngineEvents
from azimuth.cluster.forwarder.caches.option import LostTracking
from azimuth.cluster.front.clients.memory_meter import CLIENT_MEMORY_BYTES_MAX
from azimuth.cluster.front.commands.sentinel import DEFAULT_MASTER_NAME
from azimuth.cluster.front.protocol.resp import COMMAND_BYTES_MAX
from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.raft.bootstrap import ShardHistory
from azimuth.cluster.raft.config import LeaseTiming
from azimuth.cluster.raft.messages import Entry, HardState, LogPosition
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.rdb.exact_copy import KeyDecoder
from azimuth.cluster.shard.messages import PeerMessage
from azimuth.cluster.shard.snapshot.manager import MissingLogBytes, SnapshotPolicy
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.shard.snapshot.store import Opened, SnapshotFiles
from azimuth.cluster.types import Index, NodeId
from azimuth.cluster.version import VERSION
from azimuth.cluster.wal.format import Directory, File

CLOCK_SKEW_MS_MAX = 2_000  # a larger offset between two members' wall clocks is a fault

Sleep = Callable[[float], Awaitable[None]]  # the shell's way to suspend a coroutine for some seconds


class Host(Protocol):
    """The time, network, disk and timer services that the runtime or the simulator gives a node. No method
    blocks."""

    def now_us(self) -> int: ...

    def send(self, to: NodeId, message: PeerMessage) -> None:
        """Send a message on a best-effort basis. Messages to one peer keep their order."""
        ...

    def persist(
        self, hard_state: HardState | None, entries: Sequence[Entry], on_durable: Callable[[], None]
    ) -> None:
        """Make the hard state and entries durable, then call `on_durable`. Writes and callbacks keep the
        order of the calls."""
        ...

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Run `callback` at the end of this turn of the event loop."""
        ...

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None: ...

    def end_quiescence(self) -> None:
        """Return to the normal tick interval, if the idle node is skipping ticks (cluster/ticks.py)."""
        ...

    def on_topology(self, topology: Topology) -> None:
        """Switch to a new topology: from now on, exchange messages only with its nodes."""
        ...


class SynchronizingHost:
    """The `Host` of a node with a native path. It keeps Python and C in step for all parts of the node: a
    timer and a callback see C's progress, and C has the node's state before a message leaves."""

    def __init__(
        self, host: Host, refresh: Callable[[], None], fetch: Callable[[], None], publish: Callable[[], None]
    ) -> None:
        self._host, self._refresh, self._fetch, self._publish = host, refresh, fetch, publish
        self.now_us, self.call_soon = host.now_us, host.call_soon

    def send(self, to: NodeId, message: PeerMessage) -> None:
        self._publish()  # the message may give up the lease or a slot
        self._host.send(to, message)

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None:
        self._host.call_later(delay_us, partial(self._run_timer, callback))

    def _run_timer(self, callback: Callable[[], None]) -> None:
        self._refresh()
        callback()
        self._publish()

    def run_callback(self, callback: Callable[..., None], *arguments: object) -> None:
        """Run a callback from the engine or from file work. Unlike before a timer, no entries are applied
        first, because that could make the callback obsolete."""
        self._fetch()
        callback(*arguments)
        self._publish()

    def persist(
        self, hard_state: HardState | None, entries: Sequence[Entry], on_durable: Callable[[], None]
    ) -> None:
        self._host.persist(hard_state, entries, on_durable)

    def end_quiescence(self) -> None:
        self._host.end_quiescence()

    def on_topology(self, topology: Topology) -> None:
        self._host.on_topology(topology)


@dataclass(frozen=True, slots=True)
class SynchronizedFiles:
    """The `SnapshotFiles` whose callbacks pass through a `SynchronizingHost`."""

    files: SnapshotFiles
    host: SynchronizingHost

    def run[T](self, work: Callable[[Directory], T], on_done: Callable[[T | Exception], None]) -> None:
        self.files.run(work, partial(self.host.run_callback, on_done))


class SnapshotShell(Protocol):
    """The file, engine and WAL operations that a node needs for snapshots. The runtime or the simulator
    supplies them. No method blocks."""

    @property
    def files(self) -> SnapshotFiles: ...

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds, for display."""
        ...

    def free_bytes(self) -> int:
        """Return the free space on the disk that holds the log and the snapshots."""
        ...

    def make_snapshot_engine(self, events: EngineEvents) -> Engine:
        """Create a short-lived second engine that uses the node's snapshot directory."""
        ...

    def mark_snapshot(self, mark: SnapshotMark, on_durable: Callable[[], None]) -> None:
        """Record in the WAL that a snapshot covers the log up to `mark`. The record follows all earlier
        appends, and `on_durable` is called when it is durable."""
        ...

    def compact(self, up_to: Index) -> None: ...

    def on_snapshot_installed(self) -> None:
        """Handle a completed snapshot installation. The node now has new Raft state machine and shard replica
        objects."""
        ...

    def on_recovery_finished(self) -> None:
        """Record that recovery from disk loss is complete, so that the next start need not repeat it."""
        ...

    def mark_log_incomplete(self, is_incomplete: bool) -> None:
        """Record whether the log may lack its end. Unlike the other methods, this waits for the disk."""
        ...


class HistoryStore(Protocol):
    """Persistent storage, separate from the Raft log, in which a node records that its shard has
    bootstrapped."""

    @property
    def history(self) -> ShardHistory:
        """What the data directory showed about the shard's past when the node started."""
        ...

    @property
    def founder_id(self) -> int:
        """This node's bootstrap id: a random number that it generated when it bootstrapped its shard. It is 0
        until the id is on disk."""
        ...

    def record_accepted_loss(self) -> None:
        """Record durably that an operator has given up the shard's data. After a restart without a log, the
        node then knows that the shard is not new."""
        ...

    def record_founder(self, member: NodeId, founder_id: int) -> None:
        """Store the random id that `member` generated when it bootstrapped the shard. If the shard is ever
        bootstrapped twice, the ids show that the members' logs have different origins."""
        ...

    def record_formed(self, *, as_founder: bool) -> None:
        """Record that the shard has had a leader, so that it does not bootstrap again after its logs are
        lost. `as_founder` is whether this node has just taken part in the bootstrap."""
        ...


@dataclass(frozen=True, slots=True)
class SnapshotSetup:
    """A node's snapshot services and policy, and the state that it found on disk at startup."""

    shell: SnapshotShell
    policy: SnapshotPolicy
    found: Opened
    recovering: bool = False  # its disk was lost: cluster/raft/recovery.py
    history_store: HistoryStore | None = None  # None if the shell has formed the shard itself
    forks: EngineForks | None = None  # None: every snapshot is built in a second engine
    check_copy: Callable[[Snapshot], DumpCheck] | None = None  # None: a sender's own check is trusted
    missing_log_bytes: MissingLogBytes | None = None  # None: the log is assumed to need no new segment
    key_decoder: KeyDecoder | None = None  # None: the snapshots are RDB files
    read_database: Callable[[File], int] | None = None  # likewise (changes/log_database.py)
    times_file: TimesFile | None = None  # None: a restart loses the times of the log
    is_log_incomplete: bool = False  # see cluster/raft/incomplete_log.py
    cut_end: LogPosition | None = None  # the last entry that an incomplete log may lack, if that is known


@dataclass(frozen=True, slots=True)
class NodeSettings:
    raft: RaftConfig
    use_lease: bool = True
    unavailable_wait_us: int = 1_000_000  # how long a command waits for its shard to get a primary
    stale_after_us: int = 10_000_000  # see access/staleness.py
    sessions_max: int = 10_000
    command_bytes_max: int = COMMAND_BYTES_MAX
    client_memory_bytes_max: int = CLIENT_MEMORY_BYTES_MAX  # the ceiling in front/clients/memory_budget.py
    client_budget_bytes: int = CLIENT_MEMORY_BYTES_MAX  # the part of it that needs no headroom
    primaries_return_after_us: int = 30_000_000  # see primary_placement.py; 0: never
    auto_replace_after_us: int = 0  # see auto_replace.py; 0: never
    allow_unsafe_placement: bool = False  # see member_changes.py
    clock_skew_ms_max: int = CLOCK_SKEW_MS_MAX
    sentinel_master_name: str = DEFAULT_MASTER_NAME  # of a plain cluster; "": SENTINEL is refused
    lost_tracking: LostTracking = "invalidate"
    real_zone: str = ""  # for routers, if the zones of the topology are not the real ones
    needs_users: bool = False  # reachable from other machines, so clients must log in
    # False makes a bug in handling one client fatal, as tests need (front/clients/client_errors.py).
    contains_client_errors: bool = False
    node_token: bytes = field(default=b"", repr=False)  # see access/node_tokens.py
    # A secret that never leaves the process (tickets/). The simulator has none, and uses `node_token`.
    ticket_seed: bytes = field(default=b"", repr=False)
    incarnation: int = 0  # a random id of this process; 0: it gives its shard no history id (history.py)


@dataclass(frozen=True, slots=True)
class Handshake:
    """The part of the peer handshake that describes the sender's process."""

    version: int = VERSION
    node_token: bytes = field(default=b"", repr=False)
    timing: LeaseTiming = RaftConfig().lease_timing
    disk_states: bytes = b""  # see disk_states.py
