"""The durable log as its readers see it: a `LogStorage` over a journal that another thread writes.

Writing has two shells: a thread with real fsyncs (`cluster/runtime/storage/wal_thread.py`) and the
simulator's disk (`cluster/sim/kernel/wal.py`). What is known to be durable, and how it is read back, is here,
once for both: nothing is known before `on_written` says that its batch is on the disk.
"""

from collections.abc import Sequence

from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.types import Index, Term
from azimuth.cluster.wal.cache import RecentEntries
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.format import Directory
from azimuth.cluster.wal.index import LogPositions
from azimuth.cluster.wal.reader import WalReader
from azimuth.cluster.wal.writer import WalWriter, Written


class DurableLog:
    """A `LogStorage`. Opening it recovers: WalCorrupt, ConfigError (another log's identity), OSError."""

    def __init__(
        self,
        directory: Directory,
        identity: str,
        segment_bytes: int,
        cache_bytes: int,
        keys: FileKeys | None = None,
    ) -> None:
        self._recent = RecentEntries(cache_bytes)
        self.journal = WalWriter.open(directory, identity, segment_bytes, self._recent, keys)
        found = self.journal.recovered
        self.hard_state = found.hard_state
        self._snapshot = found.snapshot
        self.cut_bytes = found.cut_bytes  # > 0: a torn batch was cut off
        self._positions: LogPositions = found.positions
        self.reader = WalReader(directory, identity, self._positions, keys)

    @property
    def first_index(self) -> Index:
        return self._positions.first_index

    @property
    def last_index(self) -> Index:
        return self._positions.last_index

    @property
    def snapshot(self) -> SnapshotMark | None:
        """The newest snapshot that the log knows to be durable on this node."""
        return self._snapshot

    @property
    def memberships(self) -> Sequence[Index]:
        """As `LogStorage.memberships`."""
        return self._positions.memberships

    def term(self, index: Index) -> Term:
        return self._positions.term(index)

    def entries(self, low: Index, high: Index, bytes_max: int) -> Sequence[Entry]:
        """As `LogStorage.entries`. Raises WalCorrupt if what the disk gives back is not what was written."""
        found = self._recent.entries(low, high, bytes_max)
        return self.reader.entries(low, high, bytes_max) if found is None else found

    def on_written(self, written: Written) -> None:
        """This batch, and all before it, is durable."""
        if written.hard_state is not None:
            self.hard_state = written.hard_state
        written.put_into(self._positions)
        for entry in written.entries:
            self._recent.put(entry)
        if written.snapshot is not None:
            self._snapshot = written.snapshot
        if written.is_reset:
            self._recent.clear()
            self.reader.let_go()

    def compact(self, up_to: Index) -> None:
        """From now on nothing up to that entry is read, so the writer may remove it
        (`WalWriter.compact`). A durable snapshot must cover it."""
        assert self._snapshot is not None and up_to <= self._snapshot.index, "no snapshot covers that"
        self._positions.compact(up_to)
        self.reader.let_go()

    def close(self) -> None:
        self.reader.close()
        self.journal.close()
