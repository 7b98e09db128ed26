"""The control file through which a run injects disk and clock faults into a node under the shim.

One file of a page, mapped into both processes. Every field is an aligned signed 64-bit integer and is read
and written in one piece, so no side ever waits for the other; the file outlives the node, and the node's next
life reads on. What belongs together (a clock's rate and since when) goes into a fresh slot of a ring, and one
counter then points to it.

| fields | written by | meaning |
|---|---|---|
| magic, version | `create` | 0 |
| full | us | 0, `FULL_RESERVED` or `FULL_THIN` |
| stall until | us | CLOCK_MONOTONIC ns; no write and no sync ends before it |
| syncs lie | us | a sync returns at once, and nothing is safer than before |
| clock changes, ring | us | how often the clock was changed; the last change: real time, ns ahead, ppm |
| pid, refused, stalled | the node | its process; calls answered with ENOSPC; calls that had to wait |

**The clock** that a node sees is the real one plus an offset. The offset jumps ahead or grows at a rate,
never jumps back, and is the same for CLOCK_BOOTTIME and the wall clock. It outlives the node, as a machine's
does.
"""

import fcntl
import mmap
import os
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.faults.power_cut import Lost, lose_unsynced

CONTROL_NAME = "shim"
CONTROL_BYTES = 4096
MAGIC = 0x6D696873_7A61  # "azshim"
VERSION = 1

# Positions of the fields, in units of 8 bytes.
_MAGIC, _VERSION, _FULL, _STALL_UNTIL, _SYNCS_LIE, _CLOCK_CHANGES = range(6)
_PID, _REFUSED, _STALLED = range(16, 19)
_RING, _RING_SLOTS, _SLOT_FIELDS = 64, 32, 4

FULL_RESERVED = 1  # no block is left; what was reserved before can still be written
FULL_THIN = 2  # as on a volume that allocates with each write: nothing can be written

BOOTTIME: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
_real_clock_ns = time.clock_gettime_ns  # the shim replaces the name in `time`
_real_monotonic_ns = time.monotonic_ns


@dataclass(frozen=True, slots=True)
class Seen:
    """What the node has said. Counts only grow, also over its lives."""

    pid: int  # of its last life under the shim; 0: never started
    refused: int  # calls that were answered with ENOSPC
    stalled: int  # calls that had to wait, or wait now


class ShimControl:
    """The control file of one node. Any number of processes may hold one."""

    def __init__(self, path: Path) -> None:
        """Raises ConfigError if there is no such file, or it is none of this version."""
        self.path = path
        try:
            self._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
        except OSError as error:
            raise ConfigError(f"{path}: no node runs under the shim here ({error.strerror})") from None
        try:
            if os.fstat(self._descriptor).st_size != CONTROL_BYTES:
                raise ConfigError(f"{path}: not a control file of the shim")
            self._map = mmap.mmap(self._descriptor, CONTROL_BYTES)
            self._fields = memoryview(self._map).cast("q")
            if (self._fields[_MAGIC], self._fields[_VERSION]) != (MAGIC, VERSION):
                self._fields.release()
                self._map.close()
                raise ConfigError(f"{path}: not a control file of this version of the shim")
        except BaseException:
            os.close(self._descriptor)
            raise

    @classmethod
    def create(cls, path: Path) -> "ShimControl":
        """The control file at `path`; a new one, without a fault, if there is none. Its directory must exist.

        Raises ConfigError.
        """
        if path.exists():
            return cls(path)
        temporary = path.with_name(f".{path.name}.{os.getpid()}.{time.monotonic_ns()}")
        page = bytearray(CONTROL_BYTES)  # written out in full: a hole in a full tmpfs would be a SIGBUS later
        fields = memoryview(page).cast("q")
        fields[_MAGIC], fields[_VERSION] = MAGIC, VERSION
        try:
            descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            try:
                os.write(descriptor, page)
                os.link(temporary, path)  # all of it at once, and never over an existing one
            except FileExistsError:
                pass
            finally:
                os.close(descriptor)
                os.unlink(temporary)
        except OSError as error:
            raise ConfigError(f"cannot make {path}: {error.strerror}") from None
        return cls(path)

    def close(self) -> None:
        """Idempotent. The file stays, and what it says."""
        if self._descriptor >= 0:
            self._fields.release()
            self._map.close()
            os.close(self._descriptor)
            self._descriptor = -1

    def __enter__(self) -> "ShimControl":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # -- what is done to the node --------------------------------------------------------------------------

    def disk_full(self, full: bool = True, *, reserved_blocks_hold: bool = False) -> None:
        """Whatever would allocate fails with ENOSPC, from the next call on.

        Without `reserved_blocks_hold` every write does, as on a thin volume or a file system that copies on
        write. With it, blocks reserved by posix_fallocate can still be written, as on ext4: then a node with
        a half-empty segment does not notice until it needs a new one.
        """
        self._fields[_FULL] = (FULL_RESERVED if reserved_blocks_hold else FULL_THIN) if full else 0

    def disk_stall(self, ms: int) -> None:
        """No write and no sync ends within the next `ms`; a call that is made meanwhile waits in its
        thread."""
        self._fields[_STALL_UNTIL] = _real_monotonic_ns() + ms * 1_000_000

    def disk_free(self) -> None:
        """The end of `disk_full`, and of `disk_stall` before its time."""
        self._fields[_FULL] = self._fields[_STALL_UNTIL] = 0

    def syncs_lie(self, lie: bool = True) -> None:
        """From now on syncs do nothing and report success. No node can survive a power cut with this disk: it
        is here to show that a power cut is one."""
        self._fields[_SYNCS_LIE] = lie

    def clock_jump(self, ms: int) -> None:
        """The node's boot clock and wall clock go ahead by that, at once. They never go back."""
        assert ms >= 0, "a boot clock never goes back"
        with self._clock_change() as (now_ns, ahead_ns, ppm):
            self._put_clock(now_ns, ahead_ns + ms * 1_000_000, ppm)

    def clock_drift(self, percent: float) -> None:
        """From now on the node's clocks run that much faster than real ones; negative: slower. No jump."""
        assert percent > -100, "a boot clock never stands still"
        with self._clock_change() as (now_ns, ahead_ns, _):
            self._put_clock(now_ns, ahead_ns, round(percent * 10_000))

    def lose_unsynced(self, rng: random.Random) -> Lost:
        """Once the process is dead: take what a power cut would have taken. See `power_cut.py`."""
        return lose_unsynced(self.path.parent, rng)

    @contextmanager
    def _clock_change(self) -> Iterator[tuple[int, int, int]]:
        """Real time, how far ahead the clock is, and its rate, with other writers kept away."""
        fcntl.flock(self._descriptor, fcntl.LOCK_EX)
        try:
            now_ns = _real_clock_ns(BOOTTIME)
            yield now_ns, self.clock_ahead_ns(now_ns), self.clock_ppm
        finally:
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)

    def _put_clock(self, now_ns: int, ahead_ns: int, ppm: int) -> None:
        fields, changes = self._fields, self._fields[_CLOCK_CHANGES] + 1
        slot = _slot(changes)
        fields[slot], fields[slot + 1], fields[slot + 2] = now_ns, ahead_ns, ppm
        fields[_CLOCK_CHANGES] = changes  # only now is the slot read

    # -- what the shim reads, and what the node has said -----------------------------------------------------

    @property
    def full(self) -> int:
        """0, FULL_RESERVED or FULL_THIN."""
        return self._fields[_FULL]

    @property
    def stall_left_ns(self) -> int:
        """0 or less: no stall."""
        until = self._fields[_STALL_UNTIL]
        return until - _real_monotonic_ns() if until else 0

    @property
    def lying(self) -> bool:
        return bool(self._fields[_SYNCS_LIE])

    def clock_ahead_ns(self, real_boottime_ns: int) -> int:
        """How far the node's clocks are ahead of the real ones at that moment."""
        fields = self._fields
        changes = fields[_CLOCK_CHANGES]
        if not changes:
            return 0
        slot = _slot(changes)
        return fields[slot + 1] + (real_boottime_ns - fields[slot]) * fields[slot + 2] // 1_000_000

    @property
    def clock_ppm(self) -> int:
        changes = self._fields[_CLOCK_CHANGES]
        return self._fields[_slot(changes) + 2] if changes else 0

    @property
    def clock_fields(self) -> tuple[memoryview, memoryview]:
        """The count of changes, and their ring: the core in C reads them itself."""
        return self._fields[_CLOCK_CHANGES:], self._fields[_RING:]

    @property
    def seen(self) -> Seen:
        return Seen(self._fields[_PID], self._fields[_REFUSED], self._fields[_STALLED])

    def say_started(self) -> None:
        """The node's part, as are the next two."""
        self._fields[_PID] = os.getpid()

    def say_refused(self) -> None:
        self._fields[_REFUSED] += 1

    def say_stalled(self) -> None:
        self._fields[_STALLED] += 1


def _slot(changes: int) -> int:
    return _RING + changes % _RING_SLOTS * _SLOT_FIELDS
