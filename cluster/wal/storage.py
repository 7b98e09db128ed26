"""The reading side of the WAL: a `LogStorage` over a log that another thread writes.

This class tracks what is durable and reads it back. A batch becomes visible only when `on_written` reports it
as durable. group_commit.py adds the queue of writes.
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
from azimuth.cluster.wal.recovery import EntryCheck
from azimuth.cluster.wal.writer import WalWriter, Written


class DurableLog:
    """A `LogStorage` backed by the WAL. The constructor runs recovery, and may raise WalCorrupt, ConfigError
    (another log's identity) or OSError."""

    def __init__(
        self,
        directory: Directory,
        identity: str,
        segment_bytes: int,
        cache_bytes: int,
        keys: FileKeys | None = None,
        check_entry: EntryCheck | None = None,
    ) -> None:
        self._recent = RecentEntries(cache_bytes)
        self.writer = WalWriter.open(directory, identity, segment_bytes, self._recent, keys, check_entry)
        found = self.writer.recovered
        self.hard_state = found.hard_state
        self._snapshot = found.snapshot
        self.cut_bytes = found.cut_bytes  # > 0 if a torn batch was discarded
        self._positions: LogPositions = found.positions
        self.reader = WalReader(directory, identity, self._positions, keys)
        self.reader.before_read.add(self._recent.before_disk_read)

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
        """The indexes of the MEMBERSHIP entries, ascending."""
        return self._positions.memberships

    @property
    def had_user_record(self) -> bool:
        return self._positions.had_user_record

    def term(self, index: Index) -> Term:
        return self._positions.term(index)

    def entries(self, low: Index, high: Index, bytes_max: int) -> Sequence[Entry]:
        """Return entries `low` to `high` from the cache or the disk, limited to `bytes_max` payload bytes but
        at least one entry. Raises WalCorrupt if a record is damaged."""
        found = self._recent.entries(low, high, bytes_max)
        return self.reader.entries(low, high, bytes_max) if found is None else found

    def on_applied(self, index: Index) -> None:
        """Stop caching a very large entry up to `index`, because the node has applied it."""
        self._recent.on_applied(index)

    def on_written(self, written: Written) -> None:
        """Make a batch visible to readers, now that it and all earlier batches are durable."""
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
        """Stop serving entries up to `up_to`, so that `WalWriter.compact` may delete them. A durable snapshot
        must cover them."""
        assert self._snapshot is not None and up_to <= self._snapshot.index, "no snapshot covers that"
        self._positions.compact(up_to)
        self.reader.let_go()

    def close(self) -> None:
        self.reader.close()
        self.writer.close()
