"""The in-memory index of the WAL: each entry's term, segment and position."""

from array import array
from bisect import bisect_right

from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.types import Index, Term
from azimuth.cluster.wal.format import RECORD_HEADER_BYTES


class LogOutline:
    """An in-memory index of the log: its range of indexes, and the term and WAL segment of each entry.

    Consecutive entries with the same term or segment share one item, so memory grows only with the number of
    terms and segments. Segment numbers never decrease along the log, because replacing an entry removes all
    later ones.
    """

    def __init__(self, first_index: int = 1, base_term: int | None = 0) -> None:
        self.first_index = Index(first_index)
        self.last_index = Index(first_index - 1)
        self._base_term = None if base_term is None else Term(base_term)  # None if unknown during recovery
        self._segment_starts: list[int] = []  # first index of each run
        self._segments: list[int] = []
        self._term_starts: list[int] = []
        self._terms: list[int] = []

    def outline(self) -> LogOutline:
        """Return a copy of this log index that has only the terms and segments, without the entries' file
        offsets."""
        copy = LogOutline(self.first_index, self._base_term)
        copy.last_index = self.last_index
        copy._segment_starts, copy._segments = self._segment_starts[:], self._segments[:]
        copy._term_starts, copy._terms = self._term_starts[:], self._terms[:]
        return copy

    def extend(self, index: int, term: int, segment: int) -> None:
        """Add the entry at `index`, dropping any existing entries at or after that index."""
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
        """Drop all entries and restart the log after the entry (index, term)."""
        self._truncate(0)
        self.first_index = Index(index + 1)
        self.last_index = Index(index)
        self._base_term = None if term is None else Term(term)

    def compact(self, up_to: int) -> None:
        """Drop the entries up to and including `up_to`. Does nothing if they are already dropped."""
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
        """Return whether the log is consistent with a snapshot that ends at the entry `mark`. That is the
        case if the log contains that entry or starts after it."""
        if mark.index >= self.first_index:
            return mark.index <= self.last_index and self.term(mark.index) == mark.term
        return mark.index < self.first_index - 1 or self._base_term in (None, mark.term)

    def term(self, index: int) -> Term:
        """Return the term of the entry at `index`. Raises KeyError outside [first_index - 1, last_index]."""
        if index == self.first_index - 1 and self._base_term is not None:
            return self._base_term
        if not self.first_index <= index <= self.last_index:
            raise KeyError(index)
        if index >= self._term_starts[-1]:  # the usual case
            return Term(self._terms[-1])
        return Term(self._terms[bisect_right(self._term_starts, index) - 1])

    @property
    def is_base_known(self) -> bool:
        return self._base_term is not None

    def learn_base(self, mark: SnapshotMark) -> None:
        """Fill in the term of the entry just before the start of the log, if it is unknown. The term is taken
        from the snapshot position `mark`, provided that the snapshot ends at that entry."""
        if self._base_term is None and mark.index == self.first_index - 1:
            self._base_term = mark.term

    def first_segment_above(self, index: int) -> int | None:
        """Return the oldest segment that holds an entry after `index`, or None if there is no such entry."""
        if index >= self.last_index or not self._segments:
            return None
        return self._segments[max(0, bisect_right(self._segment_starts, index + 1) - 1)]


class LogPositions(LogOutline):
    """An in-memory index of the log with each entry's term, WAL segment and file offset. The offsets take 4
    bytes per entry."""

    def __init__(self, first_index: int = 1, base_term: int = 0) -> None:
        super().__init__(first_index, base_term)
        self.memberships: list[Index] = []  # entries that change the membership
        self.had_user_record = False  # recovery found a CONTROL entry
        self._positions = array("I")
        self._segment_ends: list[int] = []  # end of the last record of each run

    def put(self, index: int, term: int, segment: int, position: int, end: int) -> None:
        """Add the entry at `index` with its location, dropping any existing entries at or after that
        index."""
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
        """Find where the log entries from index `low` on are stored, so that they can be read in one call.

        Returns (segment number, file offset of each entry, offset at which to stop reading). The range ends
        at index `high`, at the end of the segment, or after about `bytes_max` bytes, whichever comes first.
        """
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
