"""The node's durable log with its writer thread. cluster/wal/group_commit.py decides what the thread writes
and when it is acknowledged.

After a failed write, `on_failed` is called once. The next `open` recovers whatever the process leaves behind.

While the queue is empty, the thread zeroes blocks ahead of the log and prepares the next segment, so that the
hot path is a single system call.
"""

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from azimuth.cluster.errors import WalFailed
from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.system.directory import RealDirectory, RealFile
from azimuth.cluster.types import Index, Log
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.format import Directory
from azimuth.cluster.wal.group_commit import Callback, Item, QueuedLog
from azimuth.cluster.wal.recovery import EntryCheck, Recovered
from azimuth.cluster.wal.writer import DiskTotals, Place, Written, margin_bytes

CACHE_BYTES_MAX = 8 << 20


class Wal(QueuedLog):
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
        super().__init__(directory, identity, segment_bytes, cache_bytes, keys, check_entry)
        self._inbox: SimpleQueue[Item] = SimpleQueue()  # from the loop's thread to the writer thread
        self._thread: threading.Thread | None = None
        self._submitted = 0  # items put into the inbox; written by the loop's thread
        # Items taken from the inbox: in total, and when the thread last began to wait
        self._received = self._idle_after = 0
        self._is_stopped = False
        self._began_ns = 0  # when the thread began its current work
        self._seen_idle = Index(0)  # the last index when a sync marker was last requested
        self.counters = {
            "appends": 0,
            "batches": 0,  # groups made durable, one sync each
            "syncs": 0,  # batches and sync markers
            "bytes": 0,  # written for batches
            "write_us": 0,  # time spent on batches, including their syncs
            "segments_removed": 0,
        }
        self._report(self.writer.recovered)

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
    ) -> Wal:
        """Recover the log in `directory`, or create it. `identity` (such as `cluster/node`) is stored in the
        log. With `keys`, the log is encrypted.

        Raises WalCorrupt if the log is damaged, WalFailed on a disk error, and ConfigError if the log has
        another identity or format, another process uses it, or the directory is unusable. The directory is
        unlocked again after any error.
        """
        real = RealDirectory(directory, margin_bytes=margin_bytes(segment_bytes))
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
    def bytes_on_disk(self) -> int:
        """The size of all segments, including reserved space."""
        return self.writer.sizes

    def totals(self) -> DiskTotals:
        return DiskTotals(self.counters["batches"], self.counters["write_us"], self.counters["bytes"])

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

    def write_sync_marker(self) -> None:
        """Queue a sync marker, a WAL record that proves that all earlier records reached the disk.

        The marker lets recovery tell corruption from a torn write. Call this periodically; it is cheap if
        nothing has been written since the last marker.
        """
        if self._closed or self.writer.ends_with_sync_marker:
            return
        was_idle, self._seen_idle = self._seen_idle == self.last_index, self.last_index
        if was_idle or self.reclaim is None:
            self._end_handoff()
            self._submit(self._write_sync_marker_if_idle)

    def close(self) -> None:
        """Write the queued appends and a sync marker, and unlock the directory. Blocks for a sync or two.
        Idempotent."""
        if self._closed:
            return
        self._end_handoff()
        self._closed = True
        if self._thread is not None:
            self._submit(self._stop)
            self._thread.join()
        super().close()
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
        if self._closed or self._failed or self.reclaim or self._idle_after != self._submitted:
            return None
        place = self.writer.hand_off()
        if place is None:
            return None
        self.reclaim = reclaim
        assert isinstance(self.writer.file, RealFile)
        return place._replace(descriptor=self.writer.file.fileno())

    def adopt(self, records: bytes, batches: int, write_us: int) -> Sequence[Entry]:
        """Add `records` that the C extension has written and synced to the WAL's in-memory state. Returns the
        Raft entries in those records.

        `batches` (the number of syncs) and `write_us` (their duration) are added to the statistics.
        """
        written = self.writer.adopt(records)
        self.on_written(written)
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
        self._submit(lambda: self.writer.resume(let_go(), unfinished))

    def _submit(self, item: Item) -> None:
        self._submitted += 1
        self._inbox.put(item)

    # The writer's thread

    def _run(self) -> None:
        try:
            while not self._is_stopped:
                self._receive()
                self._began_ns = time.monotonic_ns()
                self._write_next()
                self.counters["segments_removed"] = self.segments_removed
            self.writer.write_sync_marker()
        except BaseException as error:
            self._fail(error)

    def _receive(self) -> None:
        """Move the items of the inbox to the queue. While there is no work, prepare the segments for later
        writes, and then wait."""
        inbox = self._inbox
        while not self._has_work and inbox.empty() and self.writer.idle():
            pass
        if not self._has_work:
            self._idle_after = self._received
        while not self._has_work or not inbox.empty():
            self._queue.append(inbox.get())
            self._received += 1

    def _stop(self) -> None:
        self._is_stopped = True

    def _write_sync_marker_if_idle(self) -> None:
        if not self._has_work and self._inbox.empty() and self.writer.write_sync_marker():
            self.counters["syncs"] += 1

    def _on_synced(self, written: Written, appends: int) -> None:
        counters = self.counters
        if appends:
            counters["write_us"] += (time.monotonic_ns() - self._began_ns) // 1000
            counters["appends"] += appends
        if written.bytes_written:
            counters["batches"] += 1
            counters["syncs"] += 1
            counters["bytes"] += written.bytes_written

    def _call_on_loop(self, callback: Callback) -> None:
        self._call_soon(callback)

    def _fail(self, error: BaseException) -> None:
        failure = self._record_failure(error)
        try:
            self._call_on_loop(partial(self._deliver_failure, failure))
        except RuntimeError:  # the loop is closed: no callback can run
            self._log.error("wal_failed", error=str(failure))

    # Back on the loop's thread

    def _deliver_failure(self, failure: BaseException) -> None:
        self._log.error("wal_failed", error=str(failure))
        self._on_failed(failure)
