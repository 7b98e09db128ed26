"""The event queue and virtual clock that order everything in a simulated run.

Time is *true* time in integer microseconds; `clock.py` has the nodes' own clocks. Events of the same instant
run in the order in which they were scheduled, except for those of `before_due`. Nothing may depend on
threads, real clocks, set order or `id()`.

Two runs of one seed are identical. `trace_hash` verifies that with a checksum over the time of every event
and all noted values. `unseed` is one more random number drawn at the end (an idea from FoundationDB): two
runs that agree on it have drawn equally many numbers.
"""

import random
import sys
import zlib
from array import array
from collections.abc import Callable
from heapq import heappop, heappush

Callback = Callable[[], object]


class World:
    def __init__(self, seed: int | str) -> None:
        self.rng = random.Random(seed)  # other components have their own generators
        self.now = 1_000_000  # so that a clock may lag
        self._queue: list[tuple[int, int, Callback]] = []
        self._sequence = 0
        self._noted = array("q")  # eight bytes an event: a minute of a busy cluster takes about a megabyte
        self.broken = False  # set by a fatal violation: `run_until` returns after the current event

    def at(self, when: int, callback: Callback) -> None:
        """Schedule `callback` at the simulation time `when`, in microseconds, or now if that time has
        passed."""
        self._sequence += 1
        heappush(self._queue, (when if when > self.now else self.now, self._sequence, callback))

    def after(self, delay_us: int, callback: Callback) -> None:
        self._sequence += 1
        heappush(self._queue, (self.now + delay_us, self._sequence, callback))

    def before_due(self, callback: Callback) -> None:
        """Schedule `callback` now, ahead of the events of `at` and `after` that are due now too."""
        self._sequence += 1
        heappush(self._queue, (self.now, self._sequence - sys.maxsize, callback))

    def run_until(self, end: int, stop: Callable[[], bool] | None = None) -> bool:
        """Run the scheduled events up to the simulation time `end`, in microseconds.

        Returns True if it stopped early, because `stop()` returned true or a fatal violation set `broken`.
        """
        queue, note = self._queue, self._noted.append
        while queue and queue[0][0] <= end:
            self.now, _, callback = heappop(queue)
            note(self.now)
            callback()
            if self.broken or (stop is not None and stop()):
                return True
        self.now = max(self.now, end)
        return False

    @property
    def events(self) -> int:
        """The number of events that have run."""
        return self._sequence - len(self._queue)

    def note(self, value: int) -> None:
        """Add `value` to the checksum that verifies that two runs of one seed are identical."""
        self._noted.append(value)

    def note_bytes(self, data: bytes) -> None:
        self._noted.append(zlib.crc32(data))

    def trace_hash(self) -> str:
        """Return a checksum of the run so far, as eight hex digits. Two runs of one seed must have the same
        checksum.

        It covers the time of every event and all values passed to `note`.
        """
        return f"{zlib.crc32(self._noted.tobytes()):08x}"

    def unseed(self) -> int:
        """Return the next number of the run's random generator, as a fingerprint for the determinism check.

        Two runs of one seed get different fingerprints if one consumed more random numbers. The caller must
        call this only once, at the end of the run.
        """
        return self.rng.getrandbits(32)
