"""The replication state of a node of the `async` subject: its shard's effect stream, and that stream's id.

As in Redis, a replica's position is a *history* (Redis: replication id) and an offset in it. A new primary
starts a new history, which shares a prefix with the previous one (`_previous`, `_previous_end`). Replicas
within that prefix need only the rest (PSYNC). All others need a full resync, which discards data that only
they had.

A history is identified by the config epoch of its primary; 0 means that the node has no valid data. Effects
are stored in whole units (a command, or MULTI … EXEC), so the stream is never cut inside one.

Unlike Redis's one-megabyte backlog, the whole stream is kept, because this subject loads no snapshots and a
full resync replays the stream from its start. That takes no longer than in a real cluster, and can only
favour this subject.
"""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import pairwise

from azimuth.cluster.types import Offset

Standing = tuple[int, int]  # (history, offset); the greater tuple is further ahead
NOTHING: Standing = (0, 0)


class EffectStream:
    def __init__(self) -> None:
        self.history = 0
        self._previous = 0
        self._previous_end = Offset(0)
        self._units: list[bytes] = []
        self._ends: list[int] = [0]  # unit i ends at _ends[i + 1]; strictly increasing

    @property
    def end(self) -> Offset:
        return Offset(self._ends[-1])

    @property
    def standing(self) -> Standing:
        return (self.history, self.end) if self.history else NOTHING

    def clear(self) -> None:
        """Discard the stored replication stream and its replication ids."""
        self.history = self._previous = 0
        self._previous_end = Offset(0)
        self._units = []
        self._ends = [0]

    def begin(self, history: int) -> None:
        """Switch to the replication id `history` from the current offset on. The previous id is kept for
        partial resyncs."""
        if history != self.history:
            self._previous, self._previous_end = self.history, self.end
            self.history = history

    def append(self, unit: bytes) -> None:
        assert unit, "an empty unit has no place of its own"
        self._units.append(unit)
        self._ends.append(self._ends[-1] + len(unit))

    def extend(self, start: int, units: Sequence[bytes]) -> bool:
        """Append replicated data to the stream, skipping any part that is already stored.

        Each item of `units` is one encoded command or transaction, and the first begins at the offset
        `start`. Returns False, and appends nothing, if that would leave a gap.
        """
        if start > self.end:
            return False
        for unit in units:
            if start >= self.end:
                self.append(unit)
            start += len(unit)
        return True

    def since(self, offset: int) -> tuple[bytes, ...]:
        """Return the encoded commands and transactions from `offset` on. `offset` must not lie inside one of
        them."""
        first = bisect_left(self._ends, offset)
        assert first < len(self._ends) and self._ends[first] == offset, f"{offset} is inside a unit"
        return tuple(self._units[first:])

    def continues(self, standing: Standing) -> bool:
        """Return whether a replica can resync partially, because it holds a prefix of this stream. `standing`
        is its replication id and offset."""
        history, offset = standing
        if history == 0:
            return False
        if history == self.history:
            return offset <= self.end
        return history == self._previous and offset <= self._previous_end

    def check_invariants(self) -> None:
        assert len(self._ends) == len(self._units) + 1
        assert all(one < other for one, other in pairwise(self._ends))
        assert self._previous_end <= self.end
