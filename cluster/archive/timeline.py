"""Turns the time marks in a shard's log into spans of restorable time.

A *point* is a position in the effect stream with a time: all effects before it were executed by then. A
*span* is a list of points with ascending times. Any time from its first point to its last is restored by the
last point that is not later. A new span begins wherever that would be wrong:

* the clock went back;
* marks are more than `DISTANCE_MS_MAX` apart, because the clock jumped or the primary stalled;
* archiving was off, or a primary of an older release wrote no marks.

A failover or an outage does not end a span. A primary marks every second, so it executed its last effects
before its next mark was due, and the end of its term becomes a point with that time. Nothing is written from
then until the next primary's first mark.
"""

from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from azimuth.cluster.archive.marks import Mark, MarkKind, next_second_mark_ms
from azimuth.cluster.types import Offset, Term

DISTANCE_MS_MAX: Final = 5_000


class Point(NamedTuple):
    time_ms: int  # Unix time
    offset: Offset
    slots_version: int  # of the shard's `SlotRecord`
    ends_term: bool = False  # nothing was written between this point and the next primary's promotion


@dataclass(slots=True)
class Timeline:
    """The spans of one segment, and the state from which the next segment continues."""

    spans: list[list[Point]] = field(default_factory=list)
    term: int = 0  # of the last entry
    term_has_marks: bool = False
    term_has_effects: bool = False
    term_end: Point | None = None  # the end of the last mark's term, if no unmarked term has written since
    is_off: bool = False  # the last mark was of kind LAST

    @property
    def last(self) -> Point | None:
        return self.spans[-1][-1] if self.spans else None

    def on_entry(self, term: Term, offset: Offset, slots_version: int, *, has_effects: bool) -> None:
        """Record a log entry, before its marks. `offset` and `slots_version` are those before the entry."""
        if term != self.term:
            if self.term_has_marks and self.last is not None:
                self.term_end = Point(next_second_mark_ms(self.last.time_ms), offset, slots_version, True)
            elif self.term_has_effects:
                self.term_end = None
            self.term, self.term_has_marks, self.term_has_effects = term, False, False
        self.term_has_effects |= has_effects

    def on_mark(self, mark: Mark, offset: Offset, slots_version: int) -> None:
        """Add the point of a mark that ends at `offset`."""
        point, last, term_end = Point(mark.time_ms, offset, slots_version), self.last, self.term_end
        if last is None or self.is_off or point.time_ms < last.time_ms:
            self.spans.append([point])
        elif term_end is not None and mark.kind is MarkKind.FIRST:
            self.spans[-1] += [term_end._replace(time_ms=min(term_end.time_ms, point.time_ms)), point]
        elif point.time_ms - last.time_ms <= DISTANCE_MS_MAX:
            self.spans[-1].append(point)
        else:
            self.spans.append([point])
        self.term_has_marks, self.term_end, self.is_off = True, None, mark.kind is MarkKind.LAST

    def begin_segment(self) -> None:
        """Forget all points but the last, with which the next segment's first span begins."""
        self.spans = [] if self.last is None else [[self.last]]


def decode_timeline(fields: dict[str, Any]) -> Timeline:
    """Rebuild a timeline from the JSON form of `dataclasses.asdict`."""
    spans = [[Point(*point) for point in span] for span in fields["spans"]]
    term_end = fields["term_end"] and Point(*fields["term_end"])
    return Timeline(**{**fields, "spans": spans, "term_end": term_end})
