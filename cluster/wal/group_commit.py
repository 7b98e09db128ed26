"""The order in which a node's log is written and acknowledged. Real and simulated nodes both run this code.

The event loop queues appends and continues. The writer takes the appends at the head of the queue, writes
them as **one** batch with one sync (group commit), and then notifies the loop once. Only then do
`hard_state`, `last_index`, `term` and `entries` show the new entries, and each append's `on_durable` runs, in
order. So all reads happen on the loop without a lock, and nothing can be read, applied or acknowledged before
it is on disk. The queue is unbounded, so the caller must limit what is in flight.

A failed write or fsync is **final**: nothing after it is acknowledged, and the process must exit. A retry
would be unsafe, because the kernel may have dropped the dirty pages and would report success.

Compaction: `mark_snapshot` is queued in order with the appends. `compact` raises `first_index` at once, so no
reader needs the segments that the writer then removes one at a time, between other work. Segments that remain
when the process exits are removed by a later `compact`.

A subclass supplies the writer: a thread (cluster/runtime/storage/wal_thread.py) or simulation events
(cluster/sim/kernel/wal.py).
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from azimuth.cluster.errors import WalFailed
from azimuth.cluster.raft.messages import Entry, HardState
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.types import Index
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.format import Directory
from azimuth.cluster.wal.recovery import EntryCheck
from azimuth.cluster.wal.storage import DurableLog
from azimuth.cluster.wal.writer import Written

GROUP_BYTES_MAX = 16 << 20  # bounds how long one sync takes, and so the latency of what queues behind it
Callback = Callable[[], None]


@dataclass(slots=True)
class Append:
    hard_state: HardState | None
    entries: Sequence[Entry]
    on_durable: Callback


@dataclass(slots=True)
class _Mark:
    mark: SnapshotMark
    on_durable: Callback


@dataclass(slots=True)
class _Compact:
    up_to: Index


Item = Append | _Mark | _Compact | Callback  # the writer calls a callback when its turn has come


class QueuedLog(DurableLog, ABC):
    """A write-ahead log whose writes are queued for a writer. Call all public methods from the event loop."""

    def __init__(
        self,
        directory: Directory,
        identity: str,
        segment_bytes: int,
        cache_bytes: int,
        keys: FileKeys | None = None,
        check_entry: EntryCheck | None = None,
    ) -> None:
        super().__init__(directory, identity, segment_bytes, cache_bytes, keys, check_entry)
        self._queue: deque[Item] = deque()  # only the writer uses it
        self._compaction: _Compact | None = None  # unfinished, and not in the queue
        self.segments_removed = 0
        self._queued_bytes = 0  # of the entries that are appended and not yet acknowledged
        self._closed = False
        self._failed = False  # set by the writer, read by the loop
        self.reclaim: Callback | None = None  # ends the handoff; set while the C extension writes
        # Runs before an append is queued, and may raise WalFailed.
        self.before_append: Callable[[HardState | None, Sequence[Entry]], None] | None = None

    @abstractmethod
    def _submit(self, item: Item) -> None:
        """Pass `item` to the writer, which must add it to `_queue`, and call `_write_next` while
        `_has_work`."""

    @abstractmethod
    def _call_on_loop(self, callback: Callback) -> None:
        """Schedule `callback` on the event loop, after the callbacks that the writer has passed earlier."""

    @abstractmethod
    def _on_synced(self, written: Written, appends: int) -> None:
        """Account for a batch that the writer has just synced, which holds `appends` appends."""

    # -- on the event loop --

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], on_durable: Callback) -> None:
        """Queue `hard_state` and then `entries` for writing, and call `on_durable` once they are on disk.

        An entry at an existing index replaces that entry and all later entries. After a failure or `close`,
        nothing is written and no callback runs.
        """
        self._end_handoff()
        if not (self._closed or self._failed):
            if self.before_append is not None:
                self.before_append(hard_state, entries)
            self._queued_bytes += self.writer.entry_bytes(entries)
            self._submit(Append(hard_state, entries, on_durable))

    def missing_bytes(self, entries: Sequence[Entry], more_bytes: int) -> int:
        """Return the free disk space that the log needs for the queued entries, followed by `entries` and
        `more_bytes`. That is 0 if they fit into the existing segments. Any thread may call this."""
        return self.writer.missing_bytes(self._queued_bytes, self.writer.entry_bytes(entries) + more_bytes)

    def mark_snapshot(self, mark: SnapshotMark, on_durable: Callback) -> None:
        """Record in the WAL that a verified snapshot is on disk, which may discard all log entries.

        `mark` holds the index and term of the snapshot's last entry. If the log contains that entry or starts
        right after it, the log is kept. Otherwise it is emptied and continues after the snapshot.

        Calls `on_durable` once the record is synced. A snapshot older than the last recorded one is ignored,
        but `on_durable` is still called.
        """
        self._end_handoff()
        if not (self._closed or self._failed):
            self._submit(_Mark(mark, on_durable))

    def compact(self, up_to: Index) -> None:
        """Discard the log entries up to index `up_to`. The caller must already have recorded a snapshot that
        covers them. Obsolete segment files are deleted in the background."""
        self._end_handoff()
        if not (self._closed or self._failed):
            super().compact(up_to)
            self._submit(_Compact(up_to))

    def _end_handoff(self) -> None:
        if self.reclaim is not None:
            self.reclaim()

    def _acknowledge(self, written: Written, callbacks: Sequence[Callback]) -> None:
        self._queued_bytes -= self.writer.entry_bytes(written.entries)
        self.on_written(written)
        for on_durable in callbacks:
            on_durable()

    # -- in the writer --

    @property
    def _has_work(self) -> bool:
        return bool(self._queue) or self._compaction is not None

    def _write_next(self) -> None:
        """Write the next group of appends, or else process the next queued item. After an exception the
        writer must call `_record_failure` and stop."""
        if self._compaction is not None:  # it follows the work that was queued during its last step
            self._queue.append(self._compaction)
            self._compaction = None
        item = self._queue.popleft()
        if isinstance(item, Append):
            self._write_group(item)
        elif isinstance(item, _Mark):
            written = self.writer.mark_snapshot(item.mark.index, item.mark.term)
            self._on_synced(written, 0)
            self._call_on_loop(partial(self._acknowledge, written, [item.on_durable]))
        elif isinstance(item, _Compact):
            if self.writer.compact_step(item.up_to):
                self.segments_removed += 1
                self._compaction = item
        else:
            item()

    def _write_group(self, first: Append) -> None:
        """Write `first` and the appends that directly follow it in the queue, with a single sync."""
        queue, group = self._queue, [first]
        size = sum(len(entry.payload) for entry in first.entries)
        while size < GROUP_BYTES_MAX and queue and isinstance(following := queue[0], Append):
            queue.popleft()
            group.append(following)
            size += sum(len(entry.payload) for entry in following.entries)
        written = self.writer.write([(append.hard_state, append.entries) for append in group])
        self._on_synced(written, len(group))
        self._call_on_loop(partial(self._acknowledge, written, [append.on_durable for append in group]))

    def _record_failure(self, error: BaseException) -> BaseException:
        """Refuse all further writes, and return the exception with which the process must end."""
        self._failed = True
        if not isinstance(error, OSError):  # a bug, which is as final as a disk error
            return error
        failure = WalFailed(f"writing the log failed: {error}")
        failure.__cause__ = error
        return failure
