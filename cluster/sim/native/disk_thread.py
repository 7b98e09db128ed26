"""The scheduling of the C extension's disk thread, and the simulated file below its system calls.

The checkers learn of a batch from those calls. It counts as durable only when a sync has really covered it.
"""

import errno
import random
from collections import deque
from functools import partial

from azimuth.cluster.native.inline_core import InlineCore
from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.types import Index, Term
from azimuth.cluster.wal.format import ENTRY_KINDS
from azimuth.cluster.wal.writer import Place, Written

WITHOUT_DSYNC_PERCENT = 20  # of the processes, whose system refuses RWF_DSYNC


class SimDiskThread:
    """The disk thread of one node, and the `BlockingFile` that it writes."""

    def __init__(self, process: SimProcess, core: InlineCore, rng: random.Random) -> None:
        assert process.wal is not None
        self._process, self._wal, self._disk = process, process.wal, process.machine.disk
        self._core = core
        self._rng = rng
        self._has_dsync = rng.random() * 100 >= WITHOUT_DSYNC_PERCENT
        self._is_busy = False
        self._place: Place | None = None  # identifies the handoff of the fields below
        self._written_to = self._synced_to = 0  # the ends of the bytes that have no gap before them
        self._unsynced: deque[Written] = deque()
        self._durable: deque[Written] = deque()  # C has not counted these batches yet
        self.when_done = process.when_disk_done
        core.file = self
        core.on_ready.add(self._maybe_wake)

    def _maybe_wake(self) -> None:
        if not self._is_busy and self._core.wakes_disk_thread:
            self._is_busy = True
            self._process.after_thread_wakes(self._turn)

    def _turn(self) -> None:
        position, batch = self._core.due_batch()
        if batch:
            self._begin_batch(position, batch)
        self._disk.begin()
        self._core.disk_turn()
        self.when_done(self._on_idle)

    def _on_idle(self) -> None:
        self._is_busy = False
        self._maybe_wake()

    def _begin_batch(self, position: int, batch: bytes) -> None:
        place = self._wal.place
        assert place is not None, "a batch is due only during a handoff"
        if place is not self._place:
            self._place, self._written_to, self._synced_to = place, position, position
            self._unsynced.clear()
            self._durable.clear()
        written = Written(self._wal.writer.segment, None, [], [], len(batch))
        for record in place.decode(batch, position):
            index, kind = Index(record.entry_index), ENTRY_KINDS[record.kind]
            written.entries.append(Entry(index, Term(record.term), kind, record.payload))
            written.spans.append((record.position, record.end))
        self._unsynced.append(written)
        self._process.on_native_write(written.entries)

    def report_durable(self, stable: int) -> None:
        """Notify the checkers of the durable batches up to C's stable index. Later ones are written again if
        Python reclaims the log first. Raises AssertionError if C counts a batch that is not durable."""
        if self._wal.place is not self._place:
            return
        while self._durable and self._durable[0].entries[-1].index <= stable:
            self._process.on_native_written(self._durable.popleft())
        assert not self._unsynced or stable < self._unsynced[0].entries[0].index, (
            f"{self._process.id} counts entry {stable} as durable before its sync has ended (5)"
        )

    # -- `BlockingFile` --

    def write(self, position: int, data: bytes, *, syncs: bool) -> int:
        if syncs and not self._has_dsync:
            raise OSError(errno.EOPNOTSUPP, "Operation not supported")
        if self._rng.random() * 100 < self._process.sim.config.split_percent / 10:
            data = data[: self._rng.randint(1, len(data))]
        file, end, began_us = self._wal.writer.file, position + len(data), self._disk.cursor
        (file.write_durable if syncs else file.write)(position, data)
        batches_end = self._unsynced[-1].spans[-1][1] if self._unsynced else 0
        if position <= self._written_to < min(end, batches_end):
            self._written_to = min(end, batches_end)
        if syncs and position <= self._synced_to < min(end, batches_end):
            self._on_sync(min(end, batches_end), began_us)
        return len(data)

    def sync(self) -> None:
        began_us = self._disk.cursor
        self._wal.writer.file.sync()
        self._on_sync(self._written_to, began_us)

    def _on_sync(self, end: int, began_us: int) -> None:
        self._synced_to = end
        self.when_done(partial(self._on_synced, self._place, end, began_us))

    def _on_synced(self, place: Place | None, end: int, began_us: int) -> None:
        while place is self._place and self._unsynced and self._unsynced[0].spans[-1][1] <= end:
            self._durable.append(self._unsynced.popleft())
            self._wal.count_write(self._durable[-1].bytes_written, self._disk.now() - began_us)
