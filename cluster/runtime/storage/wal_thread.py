"""The node's durable log: a `LogStorage` over `cluster/wal/writer.py` with one writer thread.

The loop queues appends and continues. The thread writes everything that is queued as **one** batch with one
sync (group commit), and notifies the loop once for the whole group. Only then do `hard_state`, `last_index`,
`term` and `entries` show the new entries, and each append's `on_durable` runs, in order. So all reads happen
on the loop's thread without a lock, and nothing can be read, applied or acknowledged before it is on disk.

A failed write or fsync is **final**: nothing after it is acknowledged, `on_failed` is called once, and the
process must exit. A retry would be unsafe, because the kernel may have dropped the dirty pages and would
report success. The next `open` recovers whatever such a process leaves behind (cluster/wal/).

While the queue is empty, the thread zeroes blocks ahead of the log and prepares the next segment, so that the
hot path is a single system call. The queue is unbounded, so the caller must limit what is in flight.

Compaction: `mark_snapshot` is queued in order with the appends. `compact` raises `first_index` at once, so no
reader needs the segments that the thread then removes one at a time, between other work. Segments that remain
when the process exits are removed by a later `compact`.
"""

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from azimuth.cluster.errors import WalFailed
from azimuth.cluster.raft.messages import Entry, HardState
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.runtime.system.directory import RealDirectory, RealFile
from azimuth.cluster.types import Index, Log, Term
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.format import Directory
from azimuth.cluster.wal.recovery import EntryCheck, Recovered
from azimuth.cluster.wal.storage import DurableLog
from azimuth.cluster.wal.writer import DiskTotals, Place, Written

GROUP_BYTES_MAX = 16 << 20  # bounds how long one sync takes, and so the latency of what queues behind it
CACHE_BYTES_MAX = 8 << 20


@dataclass(slots=True)
class _Append:
    hard_state: HardState | None
    entries: Sequence[Entry]
    on_durable: Callable[[], None]


@dataclass(slots=True)
class _Mark:
    mark: SnapshotMark
    on_durable: Callable[[], None]


@dataclass(slots=True)
class _Compact:
    up_to: Index


@dataclass(slots=True)
class _Resume:
    let_go: Callable[[], int]
    unfinished: int


class _SyncMarker: ...


class _Stop: ...


Item = _Append | _Mark | _Compact | _Resume | _SyncMarker | _Stop
_SYNC_MARKER, _STOP = _SyncMarker(), _Stop()


class Wal:
    """A write-ahead log with a writer thread. Call all public methods from the event loop's thread."""

    def __init__(
        self,
        directory: Directory,
        identity: str,
        segment_bytes: int,
        log: Log,
        cache_bytes: int,
        keys: FileKeys | None = None,
        check_entry: EntryCheck | None = None,
    ) -> None:
        """Recover the log in `directory`, which may be a simulated directory. For a path on disk, use
        `Wal.open`."""
        self._directory = directory
        self._log = log
        self._durable = DurableLog(directory, identity, segment_bytes, cache_bytes, keys, check_entry)
        self._writer = self._durable.writer
        self.reader = self._durable.reader
        self._queue: SimpleQueue[Item] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._closed = False
        self._failed = False  # written by the writer's thread, read by the loop's
        self._enqueued = 0  # items queued for the writer thread; written by the loop's thread
        # Items dequeued: in total, and when the thread last began to wait
        self._dequeued = self._idle_after = 0
        self._seen_idle = Index(0)  # the last index when a sync marker was last requested
        self.reclaim: Callable[[], None] | None = None  # ends the handoff; set while the C extension writes
        # Runs before an append is queued, and may raise WalFailed.
        self.before_append: Callable[[HardState | None, Sequence[Entry]], None] | None = None
        self.counters = {
            "appends": 0,
            "batches": 0,  # groups made durable, one sync each
            "syncs": 0,  # batches and sync markers
            "bytes": 0,  # written for batches
            "write_us": 0,  # time spent on batches, including their syncs
            "segments_removed": 0,
        }
        self._report(self._writer.recovered)

    @classmethod
    def open(
        cls,
        directory: Path,
        *,
        identity: str,
        segment_bytes: int = 64 << 20,
        log: Log,
        cache_bytes: int = CACHE_BYTES_MAX,
        keys: FileKeys | None = None,
        check_entry: EntryCheck | None = None,
    ) -> "Wal":
        """Recover the log in `directory`, or create it. `identity` (such as `cluster/node`) is stored in the
        log. With `keys`, the log is encrypted.

        Raises WalCorrupt if the log is damaged, WalFailed on a disk error, and ConfigError if the log has
        another identity or format, another process uses it, or the directory is unusable. The directory is
        unlocked again after any error.
        """
        real = RealDirectory(directory)
        try:
            return cls(real, identity, segment_bytes, log, cache_bytes, keys, check_entry)
        except OSError as error:
            real.close()
            raise WalFailed(f"the log in {directory} cannot be opened: {error}") from error
        except BaseException:
            real.close()
            raise

    def _report(self, found: Recovered) -> None:
        if found.cut_bytes:
            self._log.warning(
                "wal_torn_tail_cut", segment=found.segment, position=found.end, bytes=found.cut_bytes
            )
        self._log.info(
            "wal_opened",
            segment=found.segment,
            first_index=self.first_index,
            last_index=self.last_index,
            snapshot_index=0 if found.snapshot is None else found.snapshot.index,
            term=self.hard_state.term,
            torn=bool(found.cut_bytes),
        )

    @property
    def hard_state(self) -> HardState:
        return self._durable.hard_state

    @property
    def first_index(self) -> Index:
        return self._durable.first_index

    @property
    def last_index(self) -> Index:
        return self._durable.last_index

    @property
    def snapshot(self) -> SnapshotMark | None:
        """The last Raft index and term of the newest snapshot recorded in the WAL, or None if there is
        none."""
        return self._durable.snapshot

    @property
    def bytes_on_disk(self) -> int:
        """The size of all segments, including reserved space."""
        return self._writer.sizes

    @property
    def memberships(self) -> Sequence[Index]:
        return self._durable.memberships

    @property
    def had_user_record(self) -> bool:
        return self._durable.had_user_record

    def totals(self) -> DiskTotals:
        return DiskTotals(self.counters["batches"], self.counters["write_us"], self.counters["bytes"])

    def term(self, index: Index) -> Term:
        return self._durable.term(index)

    def entries(self, low: Index, high: Index, bytes_max: int) -> Sequence[Entry]:
        """Return entries `low` to `high` inclusive, limited to `bytes_max` payload bytes. Entry `low` is
        always included if it exists. Raises WalCorrupt if the data on disk differs from what was written."""
        return self._durable.entries(low, high, bytes_max)

    def start(
        self,
        call_soon_threadsafe: Callable[..., object],
        on_failed: Callable[[BaseException], None],
    ) -> None:
        """Start the writer thread. `call_soon_threadsafe` must run callbacks on the loop's thread."""
        assert self._thread is None, "started once"
        self._call_soon = call_soon_threadsafe
        self._on_failed = on_failed
        self._thread = threading.Thread(target=self._run, name="wal", daemon=True)
        self._thread.start()

    def append(
        self, hard_state: HardState | None, entries: Sequence[Entry], on_durable: Callable[[], None]
    ) -> None:
        """Queue `hard_state` and then `entries` for writing, and call `on_durable` once they are on disk.

        An entry at an existing index replaces that entry and all later entries. After a failure or `close`,
        nothing is written and no callback runs.
        """
        self._end_handoff()
        if not (self._closed or self._failed):
            if self.before_append is not None:
                self.before_append(hard_state, entries)
            self._enqueue(_Append(hard_state, entries, on_durable))

    def mark_snapshot(self, mark: SnapshotMark, on_durable: Callable[[], None]) -> None:
        """Record in the WAL that a verified snapshot is on disk, which may discard all log entries.

        `mark` holds the index and term of the snapshot's last entry. If the log contains that entry or starts
        right after it, the log is kept. Otherwise it is emptied and continues after the snapshot.

        Calls `on_durable` once the record is synced. A snapshot older than the last recorded one is ignored,
        but `on_durable` is still called.
        """
        self._end_handoff()
        if not (self._closed or self._failed):
            self._enqueue(_Mark(mark, on_durable))

    def compact(self, up_to: Index) -> None:
        """Discard the log entries up to index `up_to`. The caller must already have recorded a snapshot that
        covers them. Obsolete segment files are deleted in the background."""
        self._end_handoff()
        if not (self._closed or self._failed):
            self._durable.compact(up_to)
            self._enqueue(_Compact(up_to))

    def write_sync_marker(self) -> None:
        """Queue a sync marker, a WAL record that proves that all earlier records reached the disk.

        The marker lets recovery tell corruption from a torn write. Call this periodically; it is cheap if
        nothing has been written since the last marker.
        """
        if self._closed or self._writer.ends_with_sync_marker:
            return
        was_idle, self._seen_idle = self._seen_idle == self.last_index, self.last_index
        if was_idle or self.reclaim is None:
            self._end_handoff()
            self._enqueue(_SYNC_MARKER)

    def close(self) -> None:
        """Write the queued appends and a sync marker, and unlock the directory. Blocks for a sync or two.
        Idempotent."""
        if self._closed:
            return
        self._end_handoff()
        self._closed = True
        if self._thread is not None:
            self._enqueue(_STOP)
            self._thread.join()
        self._durable.close()
        close: Any = getattr(self._directory, "close", None)
        if close is not None:
            close()

    # Handoff to the C extension (cluster/node/native_handoff.py)

    def hand_off(self, reclaim: Callable[[], None]) -> Place | None:
        """Let the C extension take over writing the WAL, and return the file and position for its first
        write.

        Returns None if the takeover is not possible now, for example because the writer thread is busy.

        After a takeover, the caller has two duties:
        * Pass every record that the extension writes to `adopt`.
        * Call `resume` when the extension stops writing. The WAL requests such a stop by calling `reclaim()`.
        """
        if self._closed or self._failed or self.reclaim or self._idle_after != self._enqueued:
            return None
        place = self._writer.hand_off()
        if place is None:
            return None
        self.reclaim = reclaim
        assert isinstance(self._writer.file, RealFile)
        return place._replace(descriptor=self._writer.file.fileno())

    def adopt(self, records: bytes, batches: int, write_us: int) -> Sequence[Entry]:
        """Add `records` that the C extension has written and synced to the WAL's in-memory state. Returns the
        Raft entries in those records.

        `batches` (the number of syncs) and `write_us` (their duration) are added to the statistics.
        """
        written = self._writer.adopt(records)
        self._durable.on_written(written)
        counted = {"appends": batches, "batches": batches, "syncs": batches, "write_us": write_us}
        for name, count in {**counted, "bytes": len(records)}.items():
            self.counters[name] += count
        return written.entries

    def resume(self, let_go: Callable[[], int], unfinished: int) -> None:
        """Switch WAL writing from the C extension back to the Python writer thread.

        The writer thread first calls `let_go()`, which must block until the extension's pending writes are
        done. It must return the file offset up to which the segment is preallocated with zeros. If it raises
        OSError, the WAL treats that as a failed write.

        The extension may have left up to `unfinished` bytes after the last record that it reported. The
        writer thread erases those bytes.
        """
        self.reclaim = None
        self._enqueue(_Resume(let_go, unfinished))

    def _enqueue(self, item: Item) -> None:
        self._enqueued += 1
        self._queue.put(item)

    def _end_handoff(self) -> None:
        if self.reclaim is not None:
            self.reclaim()

    # The writer's thread

    def _run(self) -> None:
        try:
            while self._write_group():
                pass
            self._writer.write_sync_marker()
        except BaseException as error:
            self._fail(error)

    def _dequeue(self) -> Item:
        item = self._queue.get()
        self._dequeued += 1
        return item

    def _write_group(self) -> bool:
        """Write the next batch of queued appends with a single sync (group commit). Returns False when the
        log is closed and the writer thread should exit."""
        if self._queue.empty() and self._writer.idle():
            return True
        self._idle_after = self._dequeued
        item = self._dequeue()
        group: list[_Append] = []
        size = 0
        while isinstance(item, _Append):
            group.append(item)
            for entry in item.entries:
                size += len(entry.payload)
            if size >= GROUP_BYTES_MAX or self._queue.empty():
                break
            item = self._dequeue()
        if group:
            self._write(group)
        if isinstance(item, _Resume):
            self._writer.resume(item.let_go(), item.unfinished)
        elif isinstance(item, _Mark):
            self._mark(item)
        elif isinstance(item, _Compact) and self._writer.compact_step(item.up_to):
            self.counters["segments_removed"] += 1
            self._dequeued -= 1
            self._queue.put(item)  # let other queued work run first
        if isinstance(item, _SyncMarker) and self._queue.empty() and self._writer.write_sync_marker():
            self.counters["syncs"] += 1
        return not isinstance(item, _Stop)

    def _write(self, group: list[_Append]) -> None:
        begin = time.monotonic_ns()
        written = self._writer.write([(append.hard_state, append.entries) for append in group])
        self.counters["write_us"] += (time.monotonic_ns() - begin) // 1000
        self.counters["appends"] += len(group)
        self._notify_loop(written, [append.on_durable for append in group])

    def _mark(self, item: _Mark) -> None:
        self._notify_loop(self._writer.mark_snapshot(item.mark.index, item.mark.term), [item.on_durable])

    def _notify_loop(self, written: Written, callbacks: Sequence[Callable[[], None]]) -> None:
        counters = self.counters
        if written.bytes_written:
            counters["batches"] += 1
            counters["syncs"] += 1
            counters["bytes"] += written.bytes_written
        self._call_soon(self._on_written, written, callbacks)

    def _fail(self, error: BaseException) -> None:
        self._failed = True
        if not isinstance(error, OSError):  # a bug, which is as final as a disk error
            failure: BaseException = error
        else:
            failure = WalFailed(f"writing the log failed: {error}")
            failure.__cause__ = error
        try:
            self._call_soon(self._deliver_failure, failure)
        except RuntimeError:  # the loop is closed: no callback can run
            self._log.error("wal_failed", error=str(failure))

    # Back on the loop's thread

    def _on_written(self, written: Written, callbacks: Sequence[Callable[[], None]]) -> None:
        self._durable.on_written(written)
        for on_durable in callbacks:
            on_durable()

    def _deliver_failure(self, failure: BaseException) -> None:
        self._log.error("wal_failed", error=str(failure))
        self._on_failed(failure)
