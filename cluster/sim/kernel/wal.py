"""The WAL of a simulated node: the real WAL writer on the simulated disk, with group commit.

As in the runtime's WAL thread, appends that arrive during a write form the next group. A disk error is fatal,
as in production: no more callbacks run, and the process ends (`on_failed`).
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from azimuth.cluster.errors import WalFailed
from azimuth.cluster.raft.messages import Entry, HardState
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.sim.kernel.disk import SimDisk
from azimuth.cluster.types import Index
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.storage import DurableLog
from azimuth.cluster.wal.writer import DiskTotals, Place, Written

Append = tuple[HardState | None, Sequence[Entry], Callable[[], None]]


@dataclass(slots=True)
class _Mark:
    mark: SnapshotMark
    on_durable: Callable[[], None]


@dataclass(slots=True)
class _Compact:
    up_to: Index


class SimWal(DurableLog):
    """The write-ahead log of a simulated node: the real WAL writer on a simulated disk.

    As in production, the `on_durable` callbacks run in the order of the appends.
    """

    def __init__(
        self,
        disk: SimDisk,
        identity: str,
        *,
        segment_bytes: int,
        cache_bytes: int,
        at: Callable[[int, Callable[[], None]], None],
        on_failed: Callable[[BaseException], None],
        on_written: Callable[[Written], None],
        on_opened: Callable[[], None],
        keys: FileKeys | None = None,
    ) -> None:
        """Open and recover the WAL. Raises WalCorrupt or WalFailed if that fails.

        `at(when, callback)` must schedule a callback in the node's process at the simulation time `when`.
        `on_opened` is called when recovery has finished, `on_written` with each batch that has become
        durable, and `on_failed` with a disk error.
        """
        self._disk = disk
        self._at = at
        self._on_failed = on_failed
        self._observe = on_written
        self._queue: list[Append | _Mark | _Compact | partial[None]] = []
        self._busy = True
        self._failed = False
        self._totals = DiskTotals()
        self._began_us = self._ends_us = 0  # of the disk work in progress
        self.reclaim: Callable[[], None] | None = None  # set while the log is handed off to the C extension
        disk.begin()
        try:
            super().__init__(disk, identity, segment_bytes, cache_bytes, keys)
        except OSError as error:
            raise WalFailed(f"the log cannot be opened: {error}") from error
        self._waits_for: Callable[[], None] | None = None  # callback for the disk work in progress
        self._turn = 0
        self._on_opened = on_opened
        self._when_done(self._opened)

    def totals(self) -> DiskTotals:
        return self._totals

    def _count_write(self, size: int) -> None:
        writes, write_us, written_bytes = self._totals
        took_us = max(0, self._ends_us - self._began_us)
        self._totals = DiskTotals(writes + 1, write_us + took_us, written_bytes + size)

    def _opened(self) -> None:
        self._next()
        self._on_opened()

    def append(
        self, hard_state: HardState | None, entries: Sequence[Entry], on_durable: Callable[[], None]
    ) -> None:
        self._put((hard_state, entries, on_durable))

    def mark_snapshot(self, mark: SnapshotMark, on_durable: Callable[[], None]) -> None:
        """Queue a WAL record that stores a snapshot's index and term, and call `on_durable` once it is on
        disk."""
        self._put(_Mark(mark, on_durable))

    def compact(self, up_to: Index) -> None:
        """Drop the log entries up to the index `up_to`. Their files are deleted in the background."""
        if not self._failed:
            super().compact(up_to)
            self._put(_Compact(up_to))

    def _put(self, item: Append | _Mark | _Compact) -> None:
        if self.reclaim is not None:
            self.reclaim()
        if not self._failed:
            self._queue.append(item)
            if not self._busy:
                self._next()

    def idle_work(self) -> None:
        """Do one step of the WAL's background work, unless the WAL is busy.

        A step does one of three things: it zero-fills space for future writes, prepares the next segment, or
        records that the previous batch was synced.
        """
        if not self._busy and not self._failed and self.reclaim is None:
            self._use_disk(self._idle_step, self._next)

    def _idle_step(self) -> None:
        if not self.writer.idle():
            self.writer.write_sync_marker()

    # -- `HandoffLog` (cluster/node/native_handoff.py) --

    def hand_off(self, reclaim: Callable[[], None]) -> Place | None:
        place = None if self._busy or self._failed or self.reclaim is not None else self.writer.hand_off()
        self.reclaim = None if place is None else reclaim
        return place

    def adopt(self, records: bytes, batches: int, write_us: int) -> Sequence[Entry]:
        written = self.writer.adopt(records)
        self.on_written(written)
        return written.entries

    def resume(self, let_go: Callable[[], int], unfinished: int) -> None:
        self.reclaim = None
        self._queue.insert(0, partial(self.writer.resume, let_go(), unfinished))
        if not self._busy:
            self._next()

    def write_native(self, position: int, records: bytes, on_durable: Callable[[], None]) -> None:
        """Write and sync WAL records for the C extension, then call `on_durable`.

        `position` is the file offset. The write completes even if the C extension returns control of the log
        to Python in the meantime.
        """

        def done() -> None:
            self._busy = False
            self._count_write(len(records))
            on_durable()
            if self.reclaim is None and not self._busy:
                self._next()

        batch = self.writer.encrypted_batch(position, records)
        self._use_disk(partial(self.writer.file.write_durable, position, batch), done)

    def _use_disk(self, work: Callable[[], None], then: Callable[[], None]) -> None:
        """Call `work`, which uses the disk, and call `then` once the simulated I/O time has passed. After a
        disk error `then` is not called."""
        self._busy = True
        self._disk.begin()
        self._began_us = self._disk.cursor
        try:
            work()
        except OSError as error:
            self._fail(error)
            return
        self._when_done(then)

    def _when_done(self, callback: Callable[[], None]) -> None:
        """Call `callback` when the disk has completed all operations issued so far."""
        self._turn += 1
        turn = self._turn
        self._waits_for, self._ends_us = callback, self._disk.cursor

        def done() -> None:
            if turn == self._turn:
                self._waits_for = None
                callback()

        self._at(self._disk.cursor, done)

    def on_disk_freed(self) -> None:
        """Reschedule the completion callback of the WAL's current disk operation, because a disk stall has
        ended early."""
        if self._waits_for is not None:
            self._when_done(self._waits_for)

    def pending_from(self) -> int | None:
        """Return the lowest entry index in the queued appends, or None if there is none."""
        appends = [item for item in self._queue if isinstance(item, tuple)]
        return min((append[1][0].index for append in appends if append[1]), default=None)

    def _write_group(self) -> None:
        """Write the appends at the head of the queue as one group commit. Stops at the first queued item that
        is not an append."""
        group: list[Append] = []
        for item in self._queue:
            if not isinstance(item, tuple):
                break
            group.append(item)
        del self._queue[: len(group)]
        self._work(
            lambda: self.writer.write([(hard_state, entries) for hard_state, entries, _ in group]),
            [on_durable for _, _, on_durable in group],
        )

    def _work(self, write: Callable[[], Written], callbacks: Sequence[Callable[[], None]]) -> None:
        self._busy = True
        self._disk.begin()
        self._began_us = self._disk.cursor
        try:
            written = write()
        except OSError as error:
            self._fail(error)
            return

        def done() -> None:
            if written.bytes_written:
                self._count_write(written.bytes_written)
            self.on_written(written)
            self._observe(written)
            for on_durable in callbacks:
                on_durable()
            self._next()

        self._when_done(done)

    def _compact_step(self, item: _Compact) -> None:
        if self.writer.compact_step(item.up_to):
            self._queue.append(item)  # requeue at the end, so that waiting appends go first

    def _next(self) -> None:
        self._busy = False
        if not self._queue:
            return
        item = self._queue[0]
        if isinstance(item, tuple):
            self._write_group()
            return
        del self._queue[0]
        if isinstance(item, partial):
            self._use_disk(item, self._next)
        elif isinstance(item, _Mark):
            mark = item.mark
            self._work(lambda: self.writer.mark_snapshot(mark.index, mark.term), [item.on_durable])
        else:
            self._use_disk(partial(self._compact_step, item), self._next)

    def _fail(self, error: OSError) -> None:
        self._failed = True
        failure = WalFailed(f"writing the log failed: {error}")
        failure.__cause__ = error
        # Report the error at the time the call would have returned, as in production.
        self._when_done(lambda: self._on_failed(failure))
