"""The control file through which a run injects disk and clock faults into a node under the shim.

The file is one page, mapped into both processes. Every field is an aligned signed 64-bit integer that is read
and written atomically, so neither side ever waits for the other. The file outlives the node, and a restarted
node keeps using it. Values that must change together (a clock's rate and its start time) are written to a new
slot of a ring, and a counter is then updated to point to that slot.

| fields | written by | meaning |
|---|---|---|
| magic, version | `create` | the file format |
| full | the run | 0, `FULL_RESERVED` or `FULL_THIN` |
| stall until | the run | CLOCK_MONOTONIC ns; no write or sync completes before it |
| syncs lie | the run | a sync returns at once without making anything durable |
| clock changes, ring | the run | the number of clock changes; for each: real time, ns ahead, ppm |
| sync delay | the run | ns that every sync takes longer |
| wall back | the run | ns by which only the wall clock has stepped back |
| wall steps | the run | the sum of all jumps in ns, for the engine (engine_clock.py) |
| pid, refused, stalled | the node | its process; calls that failed with ENOSPC; calls that had to wait |

**The clock** that a node sees is the real one plus an offset. The offset jumps ahead or changes at a rate,
for both CLOCK_BOOTTIME and the wall clock; only the wall clock steps back. It survives restarts of the node,
as a machine's clock does.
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
_MAGIC, _VERSION, _FULL, _STALL_UNTIL, _SYNCS_LIE, _CLOCK_CHANGES, _SYNC_DELAY, _WALL_BACK = range(8)
WALL_STEPS_FIELD = 8
_PID, _REFUSED, _STALLED = range(16, 19)
_RING, _RING_SLOTS, _SLOT_FIELDS = 64, 32, 4

FULL_RESERVED = 1  # no free blocks, but preallocated blocks can still be written
FULL_THIN = 2  # every write fails, as on a volume that allocates on each write

BOOTTIME: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
_real_clock_ns = time.clock_gettime_ns  # the shim replaces the name in `time`
_real_monotonic_ns = time.monotonic_ns


@dataclass(frozen=True, slots=True)
class NodeCounters:
    """A node's fault injection statistics: its pid, and how many of its disk calls were refused or stalled.

    The counts accumulate across restarts.
    """

    pid: int  # of the node's latest run under the shim; 0 if it never started
    refused: int  # calls that failed with ENOSPC
    stalled: int  # calls that were stalled, including those still waiting


class ShimControl:
    """A handle through which a test injects disk and clock faults into one node.

    The test and the node share a memory-mapped control file. Any number of processes may open that file.
    """

    def __init__(self, path: Path) -> None:
        """Open and map a node's existing fault control file. Raises ConfigError if the file is missing or has
        another format."""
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
    def create(cls, path: Path) -> ShimControl:
        """Open the fault control file at `path`. If it is missing, first create it with no faults active.

        The directory must exist. Raises ConfigError on failure.
        """
        if path.exists():
            return cls(path)
        temporary = path.with_name(f".{path.name}.{os.getpid()}.{time.monotonic_ns()}")
        page = bytearray(CONTROL_BYTES)  # not sparse: a hole in a full tmpfs would cause a SIGBUS later
        fields = memoryview(page).cast("q")
        fields[_MAGIC], fields[_VERSION] = MAGIC, VERSION
        try:
            descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            try:
                os.write(descriptor, page)
                os.link(temporary, path)  # atomic, and never replaces an existing file
            except FileExistsError:
                pass
            finally:
                os.close(descriptor)
                os.unlink(temporary)
        except OSError as error:
            raise ConfigError(f"cannot make {path}: {error.strerror}") from None
        return cls(path)

    def close(self) -> None:
        """Unmap and close the fault control file. The file remains, and the faults set in it stay active.
        Idempotent."""
        if self._descriptor >= 0:
            self._fields.release()
            self._map.close()
            os.close(self._descriptor)
            self._descriptor = -1

    def __enter__(self) -> ShimControl:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # -- injecting faults ----------------------------------------------------------------------------------

    def disk_full(self, full: bool = True, *, reserved_blocks_hold: bool = False) -> None:
        """Simulate a full disk on the node, or end the simulation if `full` is false.

        By default every write fails with ENOSPC, as on a copy-on-write file system. If `reserved_blocks_hold`
        is true, writes to preallocated blocks still succeed, as on ext4. WAL segments are preallocated, so
        the node then gets ENOSPC only when it needs a new segment.
        """
        self._fields[_FULL] = (FULL_RESERVED if reserved_blocks_hold else FULL_THIN) if full else 0

    def disk_stall(self, ms: int) -> None:
        """Block the node's writes and syncs for the next `ms` milliseconds. Only the threads that make such
        calls are blocked."""
        self._fields[_STALL_UNTIL] = _real_monotonic_ns() + ms * 1_000_000

    def add_sync_delay(self, ms: int) -> None:
        """Make each of the node's syncs take `ms` longer. A negative `ms` takes an earlier delay back."""
        self._fields[_SYNC_DELAY] = max(0, self._fields[_SYNC_DELAY] + ms * 1_000_000)

    def disk_free(self) -> None:
        """End the simulated full disk, disk stall and sync delay."""
        self._fields[_FULL] = self._fields[_STALL_UNTIL] = self._fields[_SYNC_DELAY] = 0

    def syncs_lie(self, lie: bool = True) -> None:
        """Make the node's fsync calls report success without syncing anything, or stop doing so if `lie` is
        false.

        Tests use this to check the power cut simulation itself: with fsync disabled, a power cut is expected
        to lose data.
        """
        self._fields[_SYNCS_LIE] = lie

    def clock_jump(self, ms: int) -> None:
        """Advance the node's boot clock and wall clock by `ms` at once. A negative `ms` steps only the wall
        clock back, because a boot clock never goes back."""
        self._fields[WALL_STEPS_FIELD] += ms * 1_000_000
        if ms < 0:
            self._fields[_WALL_BACK] -= ms * 1_000_000
            return
        with self._clock_change() as (now_ns, ahead_ns, ppm):
            self._put_clock(now_ns, ahead_ns + ms * 1_000_000, ppm)

    def clock_drift(self, percent: float) -> None:
        """Make the node's clocks run `percent` faster than real time (slower if negative), without a jump."""
        assert percent > -100, "a boot clock never stands still"
        with self._clock_change() as (now_ns, ahead_ns, _):
            self._put_clock(now_ns, ahead_ns, round(percent * 10_000))

    def correct_wall_clock(self) -> None:
        """Step the node's wall clock to the real time, which undoes earlier jumps and drift."""
        self._fields[WALL_STEPS_FIELD] = 0
        self._fields[_WALL_BACK] = self.clock_ahead_ns(_real_clock_ns(BOOTTIME))

    def lose_unsynced(self, rng: random.Random) -> Lost:
        """Simulate a power cut by reverting a random subset of the node's unsynced file changes.

        Returns a description of the lost data. The caller must kill the node first.
        """
        return lose_unsynced(self.path.parent, rng)

    @contextmanager
    def _clock_change(self) -> Iterator[tuple[int, int, int]]:
        """Lock the fault control file while the caller changes the node's simulated clock.

        Yields three values: the real CLOCK_BOOTTIME in ns, the simulated clock's offset from it in ns, and
        the simulated drift in ppm.
        """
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
        fields[_CLOCK_CHANGES] = changes  # publishes the slot to readers

    # -- reading faults, and the node's reports ------------------------------------------------------------

    @property
    def full(self) -> int:
        """The state of the simulated full disk: 0 if it is off, FULL_RESERVED if preallocated blocks can
        still be written, or FULL_THIN if every write fails."""
        return self._fields[_FULL]

    @property
    def stall_left_ns(self) -> int:
        """The remaining time of the disk stall in ns; 0 or less if there is no stall."""
        until = self._fields[_STALL_UNTIL]
        return until - _real_monotonic_ns() if until else 0

    @property
    def sync_delay_ns(self) -> int:
        return self._fields[_SYNC_DELAY]

    @property
    def wall_back_ns(self) -> int:
        return self._fields[_WALL_BACK]

    @property
    def lying(self) -> bool:
        return bool(self._fields[_SYNCS_LIE])

    def clock_ahead_ns(self, real_boottime_ns: int) -> int:
        """Return the offset of the node's simulated clocks from real time, in ns, at the moment
        `real_boottime_ns`."""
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
    def clock_fields(self) -> tuple[memoryview, memoryview, memoryview]:
        """Return the shared memory from which the node's C extension reads injected clock jumps and drift.

        The result is three memory views. The first begins with a counter of clock changes. The second is a
        ring buffer of these changes, each with the new clock offset and drift. The third begins with the
        distance by which the wall clock has stepped back.
        """
        return self._fields[_CLOCK_CHANGES:], self._fields[_RING:], self._fields[_WALL_BACK:]

    @property
    def seen(self) -> NodeCounters:
        return NodeCounters(self._fields[_PID], self._fields[_REFUSED], self._fields[_STALLED])

    def record_start(self) -> None:
        """Write this process's pid to the control file, so that a test can see which process runs the node.
        The node's process calls this when it installs fault injection."""
        self._fields[_PID] = os.getpid()

    def count_refused(self) -> None:
        self._fields[_REFUSED] += 1

    def count_stalled(self) -> None:
        self._fields[_STALLED] += 1


def _slot(changes: int) -> int:
    return _RING + changes % _RING_SLOTS * _SLOT_FIELDS
