"""Where the entries of the log are: term and segment of each, and the place of its record."""

from array import array
from bisect import bisect_right

from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.types import Index, Term
from azimuth.cluster.wal.format import RECORD_HEADER_BYTES


class LogOutline:
    """Which entries there are, and the term and the segment of each: a little for each segment and term.

    The segment rises with the index even after entries were replaced, because replacing removes all that
    follow. So it is kept, like the term, once for each run of indexes.
    """

    def __init__(self, first_index: int = 1, base_term: int | None = 0) -> None:
        self.first_index = Index(first_index)
        self.last_index = Index(first_index - 1)
        self._base_term = None if base_term is None else Term(base_term)  # None: not known (in recovery)
        self._segment_starts: list[int] = []  # first index of each run
        self._segments: list[int] = []
        self._term_starts: list[int] = []
        self._terms: list[int] = []

    def outline(self) -> "LogOutline":
        """A copy, without positions."""
        copy = LogOutline(self.first_index, self._base_term)
        copy.last_index = self.last_index
        copy._segment_starts, copy._segments = self._segment_starts[:], self._segments[:]
        copy._term_starts, copy._terms = self._term_starts[:], self._terms[:]
        return copy

    def extend(self, index: int, term: int, segment: int) -> None:
        """Entry `index` is now this one; whatever stood at it or behind it is gone."""
        last = self.last_index
        assert self.first_index <= index <= last + 1, "entries must leave no gap"
        if index <= last:
            self._truncate(index)
        if not self._segments or self._segments[-1] != segment:
            self._segment_starts.append(index)
            self._segments.append(segment)
        if not self._terms or self._terms[-1] != term:
            self._term_starts.append(index)
            self._terms.append(term)
        self.last_index = Index(index)

    def _truncate(self, index: int) -> None:
        while self._segment_starts and self._segment_starts[-1] >= index:
            del self._segment_starts[-1], self._segments[-1]
        while self._term_starts and self._term_starts[-1] >= index:
            del self._term_starts[-1], self._terms[-1]

    def reset(self, index: int, term: int | None) -> None:
        """Drop all entries: the log begins behind this one."""
        self._truncate(0)
        self.first_index = Index(index + 1)
        self.last_index = Index(index)
        self._base_term = None if term is None else Term(term)

    def compact(self, up_to: int) -> None:
        """Forget the entries up to that one. No effect if they are forgotten."""
        if up_to < self.first_index:
            return
        assert up_to <= self.last_index, "compaction beyond the end of the log"
        self._base_term = self.term(up_to)
        self.first_index = Index(up_to + 1)
        if up_to == self.last_index:
            self._truncate(0)
            return
        for starts, values in ((self._segment_starts, self._segments), (self._term_starts, self._terms)):
            run = bisect_right(starts, up_to + 1) - 1
            del starts[:run], values[:run]
            starts[0] = up_to + 1

    def holds(self, mark: SnapshotMark) -> bool:
        """Is that entry in the log, or does the log begin behind it?"""
        if mark.index >= self.first_index:
            return mark.index <= self.last_index and self.term(mark.index) == mark.term
        return mark.index < self.first_index - 1 or self._base_term in (None, mark.term)

    def term(self, index: int) -> Term:
        """KeyError outside [first_index - 1, last_index]."""
        if index == self.first_index - 1 and self._base_term is not None:
            return self._base_term
        if not self.first_index <= index <= self.last_index:
            raise KeyError(index)
        if index >= self._term_starts[-1]:  # nearly always
            return Term(self._terms[-1])
        return Term(self._terms[bisect_right(self._term_starts, index) - 1])

    @property
    def is_base_known(self) -> bool:
        return self._base_term is not None

    def learn_base(self, mark: SnapshotMark) -> None:
        """The log, whose base's term is not known, belongs to this snapshot, which ends at or behind the
        base."""
        if self._base_term is None and mark.index == self.first_index - 1:
            self._base_term = mark.term

    def first_segment_above(self, index: int) -> int | None:
        """The oldest segment that holds an entry above `index`; None if there is none."""
        if index >= self.last_index:
            return None
        return self._segments[max(0, bisect_right(self._segment_starts, index + 1) - 1)]


class LogPositions(LogOutline):
    """An outline, and where each entry lies: 4 bytes an entry more."""

    def __init__(self, first_index: int = 1, base_term: int = 0) -> None:
        super().__init__(first_index, base_term)
        self.memberships: list[Index] = []  # entries that change the membership
        self._positions = array("I")
        self._segment_ends: list[int] = []  # position behind the last record of each run

    def put(self, index: int, term: int, segment: int, position: int, end: int) -> None:
        """Entry `index` now lies there; whatever stood at it or behind it is gone."""
        self.extend(index, term, segment)
        if len(self._segment_ends) < len(self._segments):
            self._segment_ends.append(end)
        self._segment_ends[-1] = end
        self._positions.append(position)

    def _truncate(self, index: int) -> None:
        super()._truncate(index)
        del self._positions[max(0, index - self.first_index) :]
        del self._segment_ends[len(self._segments) :]
        while self.memberships and self.memberships[-1] >= index:
            self.memberships.pop()

    def compact(self, up_to: int) -> None:
        first, runs = self.first_index, len(self._segments)
        super().compact(up_to)
        while self.memberships and self.memberships[0] <= up_to:
            del self.memberships[0]
        if self._segments:
            del self._positions[: self.first_index - first]
            del self._segment_ends[: runs - len(self._segments)]

    def span(self, low: int, high: int, bytes_max: int) -> tuple[int, list[int], int]:
        """Segment, positions of entries from `low` on that lie in that segment, and where the last of them
        ends at most. Stops at `high`, at the segment's end, and once the positions are `bytes_max` apart."""
        assert self.first_index <= low <= high <= self.last_index
        run = bisect_right(self._segment_starts, low) - 1
        is_last_run = run + 1 == len(self._segments)
        run_last = self.last_index if is_last_run else self._segment_starts[run + 1] - 1
        found: list[int] = []
        first = self._positions[low - self.first_index]
        for index in range(low, min(high, run_last) + 1):
            position = self._positions[index - self.first_index]
            if found and position - first > bytes_max + RECORD_HEADER_BYTES * len(found) * 2:
                break
            found.append(position)
        following = low + len(found)
        if following <= run_last:
            return self._segments[run], found, self._positions[following - self.first_index]
        return self._segments[run], found, self._segment_ends[run]
