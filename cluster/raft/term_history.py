"""The recent terms of a member's committed entries, with which two members check that they have one history.

Raft guarantees that, unless a member has voted on an old copy of its disk. The terms outlast compaction, so
the check also works when the entries themselves are gone.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from azimuth.cluster.raft.log import RaftLog
from azimuth.cluster.types import Index, Term

TERMS_MAX: Final = 16


class TermSpan(NamedTuple):
    """Committed entries of one term. The term may have further entries before and after them."""

    term: int
    first_index: int
    last_index: int
    elected_ms: int = 0  # by the leader's clock, which tells two elections in one term apart; 0: unknown


class TermHistory:
    """The newest `TERMS_MAX` terms in which a member has committed entries."""

    def __init__(self, spans: Iterable[TermSpan]) -> None:
        self._spans = {span.term: span for span in spans}

    @property
    def spans(self) -> list[TermSpan]:
        return sorted(self._spans.values())

    def extend(self, log: RaftLog, index: Index) -> None:
        """Add the entries of `log` up to `index`, which must be committed."""
        is_new_term = True
        while index and is_new_term:
            term = log.term(index)
            before = log.newest_of_term(index, Term(term - 1))
            is_new_term = term not in self._spans
            span = self._spans.get(term, TermSpan(term, min(before + 1, index), index))
            self._spans[term] = span._replace(last_index=max(span.last_index, index))
            index = before
        for oldest in sorted(self._spans)[:-TERMS_MAX]:
            del self._spans[oldest]

    def learn_elections(self, spans: Iterable[TermSpan]) -> None:
        """Take the times of the elections that this history lacks from `spans`."""
        for span in spans:
            if (own := self._spans.get(span.term)) is not None and not own.elected_ms:
                self._spans[span.term] = own._replace(elected_ms=span.elected_ms)

    def conflicts_with(self, spans: Sequence[TermSpan]) -> bool:
        """Return whether no single log can have both these entries and those of `spans`."""
        return any(_conflict(own, other) for own in self._spans.values() for other in spans)


def _conflict(one: TermSpan, other: TermSpan) -> bool:
    if one.term == other.term:
        return len({one.elected_ms, other.elected_ms} - {0}) > 1
    earlier, later = (one, other) if one.term < other.term else (other, one)
    return later.first_index <= earlier.last_index
