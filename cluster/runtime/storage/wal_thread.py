"""The node's durable log: a `LogStorage` over `cluster/wal/writer.py` with one writer thread.

The loop hands appends over and goes on. The thread takes everything that has gathered, writes it as **one**
batch with one sync (group commit), and tells the loop once for the whole group; only then do `hard_state`,
`last_index`, `term` and `entries` know the new entries, and each append's `on_durable` runs, in order. So all
reading happens on the loop's thread and needs no lock, and nothing can be read, applied or acknowledged
before it is on the disk.

A failed write or fsync is **final**: nothing after it is acknowledged, `on_failed` is called once, and the
process has to end. Trying again would be worse than useless, since the kernel may have dropped the dirty
pages and would report success. What such a process leaves behind is settled by the next `open` (see the
journal).

When nothing waits, the thread zeroes blocks ahead of the log and prepares the next segment, so that the hot
path is a single system call. The caller bounds what is in flight; the queue here has no limit of its
own.

Compaction: `mark_snapshot` waits its turn among the appends. `compact` raises `first_index` at once, so
no reader needs any more what the thread then removes, one segment at a time and other work in between. What
is left to remove when the process ends, a later `compact` removes.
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
from azimuth.cluster.wal.recovery import Recovered
from azimuth.cluster.wal.storage import DurableLog
from azimuth.cluster.wal.writer import Place, Written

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
    """See the module's chapter. Every method but the thread's own belongs to the loop's thread."""

    def __init__(
        self,
        directory: Directory,
        identity: str,
        segment_bytes: int,
        log: Log,
        cache_bytes: int,
        keys: FileKeys | None = None,
    ) -> None:
        """Recovers. For a directory of another kind than the real one; otherwise use `open`."""
        self._directory = directory
        self._log = log
        self._durable = DurableLog(directory, identity, segment_bytes, cache_bytes, keys)
        self._writer = self._durable.journal
        self.reader = self._durable.reader
        self._queue: SimpleQueue[Item] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._closed = False
        self._failed = False  # written by the writer's thread, read by the loop's
        self._given = 0  # items for the writer's thread, counted by the loop's …
        self._taken = self._rests_after = 0  # … and by itself: so many it had finished when it began to wait
        self._seen_idle = Index(0)  # the last entry, when it was last asked to seal
        self.reclaim: Callable[[], None] | None = None  # while a borrower writes: what ends that
        self.counters = {
            "appends": 0,
            "batches": 0,  # groups made durable, one sync each
            "syncs": 0,  # batches and seals
            "bytes": 0,  # written for batches
            "write_us": 0,  # that batches took, their syncs included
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
    ) -> "Wal":
        """Recover the log in `directory`, or begin one. `identity` (say `cluster/node`) is written into it.
        `keys`: it is encrypted.

        Raises WalCorrupt (the log cannot be trusted), ConfigError (another identity, format or process, or a
        directory that cannot be used), WalFailed (the disk refused). Whatever is raised, the directory is let
        go.
        """
        real = RealDirectory(directory)
        try:
            return cls(real, identity, segment_bytes, log, cache_bytes, keys)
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
        """The newest snapshot that the log knows to be durable on this node."""
        return self._durable.snapshot

    @property
    def bytes_on_disk(self) -> int:
        """Size of all segments, reserved space included."""
        return self._writer.sizes

    @property
    def memberships(self) -> Sequence[Index]:
        return self._durable.memberships

    def term(self, index: Index) -> Term:
        return self._durable.term(index)

    def entries(self, low: Index, high: Index, bytes_max: int) -> Sequence[Entry]:
        """As `LogStorage.entries`. Raises WalCorrupt if what the disk gives back is not what was written."""
        return self._durable.entries(low, high, bytes_max)

    def start(
        self,
        call_soon_threadsafe: Callable[..., object],
        on_failed: Callable[[BaseException], None],
    ) -> None:
        """Begin to write. Callbacks run wherever `call_soon_threadsafe` takes them, which must be the loop's
        thread."""
        assert self._thread is None, "started once"
        self._call_soon = call_soon_threadsafe
        self._on_failed = on_failed
        self._thread = threading.Thread(target=self._run, name="wal", daemon=True)
        self._thread.start()

    def append(
        self, hard_state: HardState | None, entries: Sequence[Entry], on_durable: Callable[[], None]
    ) -> None:
        """Make these durable, hard state first; then call `on_durable`. Returns at once. An entry at an
        existing index replaces it and everything after it. After a failure or `close` nothing is written and
        nothing called."""
        self._take_back()
        if not (self._closed or self._failed):
            self._give(_Append(hard_state, entries, on_durable))

    def mark_snapshot(self, mark: SnapshotMark, on_durable: Callable[[], None]) -> None:
        """Behind what was appended, make durable that a verified snapshot up to `mark` is on this node's
        disk; then call `on_durable`. If the log does not hold that entry and does not begin behind it, all
        entries are dropped and the log begins behind it. Returns at once. A mark older than the newest
        changes nothing (and calls `on_durable`)."""
        self._take_back()
        if not (self._closed or self._failed):
            self._give(_Mark(mark, on_durable))

    def compact(self, up_to: Index) -> None:
        """Forget the entries up to that one, which `snapshot` must cover. Their segments are removed in time,
        but for those that hold later entries as well. Returns at once."""
        self._take_back()
        if not (self._closed or self._failed):
            self._durable.compact(up_to)
            self._give(_Compact(up_to))

    def seal(self) -> None:
        """Say on the disk that everything so far was synced. Cheap when nothing was written since; for idle
        moments."""
        if self._closed or self._writer.sealed:
            return
        was_idle, self._seen_idle = self._seen_idle == self.last_index, self.last_index
        if was_idle or self.reclaim is None:
            self._take_back()
            self._give(_SYNC_MARKER)

    def close(self) -> None:
        """Write what was appended, seal, let the directory go. Blocks for a sync or two. Idempotent."""
        if self._closed:
            return
        self._take_back()
        self._closed = True
        if self._thread is not None:
            self._give(_STOP)
            self._thread.join()
        self._durable.close()
        close: Any = getattr(self._directory, "close", None)
        if close is not None:
            close()

    # A borrower writes (cluster/node/native_handoff.py)

    def hand_off(self, reclaim: Callable[[], None]) -> Place | None:
        """None while there is work. The borrower has to tell by `adopt` what is durable, and to `resume`
        at the end and whenever `reclaim` is called."""
        if self._closed or self._failed or self.reclaim or self._rests_after != self._given:
            return None
        place = self._writer.hand_off()
        if place is None:
            return None
        self.reclaim = reclaim
        assert isinstance(self._writer.file, RealFile)
        return place._replace(descriptor=self._writer.file.fileno())

    def adopt(self, records: bytes, batches: int, write_us: int) -> Sequence[Entry]:
        """They are durable, behind what is known here; so many syncs were made, and took so long."""
        written = self._writer.adopt(records)
        self._durable.on_written(written)
        counted = {"appends": batches, "batches": batches, "syncs": batches, "write_us": write_us}
        for name, count in {**counted, "bytes": len(records)}.items():
            self.counters[name] += count
        return written.entries

    def resume(self, let_go: Callable[[], int], unfinished: int) -> None:
        """Writing goes on here, once `let_go` has returned: it waits for what is still being written, and
        says up to where there are zeros. OSError as any failed write."""
        self.reclaim = None
        self._give(_Resume(let_go, unfinished))

    def _give(self, item: Item) -> None:
        self._given += 1
        self._queue.put(item)

    def _take_back(self) -> None:
        if self.reclaim is not None:
            self.reclaim()

    # The writer's thread

    def _run(self) -> None:
        try:
            while self._write_group():
                pass
            self._writer.seal()
        except BaseException as error:
            self._fail(error)

    def _take(self) -> Item:
        item = self._queue.get()
        self._taken += 1
        return item

    def _write_group(self) -> bool:
        """Make what is queued durable. False once `close` was asked for and everything before it is
        written."""
        if self._queue.empty() and self._writer.idle():
            return True
        self._rests_after = self._taken
        item = self._take()
        group: list[_Append] = []
        size = 0
        while isinstance(item, _Append):
            group.append(item)
            for entry in item.entries:
                size += len(entry.payload)
            if size >= GROUP_BYTES_MAX or self._queue.empty():
                break
            item = self._take()
        if group:
            self._write(group)
        if isinstance(item, _Resume):
            self._writer.resume(item.let_go(), item.unfinished)
        elif isinstance(item, _Mark):
            self._mark(item)
        elif isinstance(item, _Compact) and self._writer.compact_step(item.up_to):
            self.counters["segments_removed"] += 1
            self._taken -= 1
            self._queue.put(item)  # what waits comes first
        if isinstance(item, _SyncMarker) and self._queue.empty() and self._writer.seal():
            self.counters["syncs"] += 1
        return not isinstance(item, _Stop)

    def _write(self, group: list[_Append]) -> None:
        begin = time.monotonic_ns()
        written = self._writer.write([(append.hard_state, append.entries) for append in group])
        self.counters["write_us"] += (time.monotonic_ns() - begin) // 1000
        self.counters["appends"] += len(group)
        self._tell(written, [append.on_durable for append in group])

    def _mark(self, item: _Mark) -> None:
        self._tell(self._writer.mark_snapshot(item.mark.index, item.mark.term), [item.on_durable])

    def _tell(self, written: Written, callbacks: Sequence[Callable[[], None]]) -> None:
        counters = self.counters
        if written.bytes_written:
            counters["batches"] += 1
            counters["syncs"] += 1
            counters["bytes"] += written.bytes_written
        self._call_soon(self._on_written, written, callbacks)

    def _fail(self, error: BaseException) -> None:
        self._failed = True
        if not isinstance(error, OSError):  # our bug, and as final as the disk's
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
