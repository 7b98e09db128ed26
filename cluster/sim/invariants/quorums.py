"""The voters of a shard, as its log entries name them, and the majorities among them.

The checker neither asks a node for its membership nor uses the product's `Quorum`, so a node that counts the
wrong members cannot make the checker count them too.

Invariant 24: the voters change only through a joint membership, whose outgoing voters are the previous ones.
"""

from collections.abc import Callable, Iterable, Sequence

from azimuth.cluster.raft.membership import decode_membership
from azimuth.cluster.raft.messages import Entry, Membership
from azimuth.cluster.types import NodeId


def is_majority(voters: frozenset[NodeId], agrees: Callable[[NodeId], bool]) -> bool:
    """Return whether `agrees` is true for more than half of `voters`."""
    return 2 * sum(map(agrees, voters)) > len(voters)


def is_quorum(membership: Membership, agrees: Callable[[NodeId], bool]) -> bool:
    """Return whether `agrees` is true for a majority of the voters, and also for a majority of the outgoing
    voters if `membership` is joint."""
    return all(is_majority(half, agrees) for half in (membership.voters, membership.outgoing) if half)


class Memberships:
    """The memberships that have been written to the logs of one shard."""

    def __init__(self, voters: Iterable[NodeId]) -> None:
        self._first = Membership(frozenset(voters))
        self._written: dict[tuple[int, int], Membership] = {}  # by the index and term of the entry
        self._committed = [(0, self._first)]  # in order, each with the term in which it was committed

    @property
    def voters(self) -> frozenset[NodeId]:
        """The voters of the newest committed membership. Every later decision needs a majority of them. The
        outgoing voters are no longer needed, because a leader may already have appended their removal."""
        return self._committed[-1][1].voters

    def voters_in(self, term: int) -> frozenset[NodeId]:
        """Return the voters of the newest membership that was committed in `term` or earlier."""
        return next(membership.voters for since, membership in reversed(self._committed) if since <= term)

    def in_log(self, terms: Sequence[int]) -> Membership:
        """Return the newest membership in a log whose entries have these terms, starting at index 1."""
        held = [(index, term) for index, term in self._written if terms[index - 1 : index] == [term]]
        return self._written[max(held)] if held else self._first

    def on_written(self, entry: Entry) -> None:
        """Record a MEMBERSHIP entry that a node writes to its log."""
        self._written[entry.index, entry.term] = decode_membership(entry.payload)

    def on_committed(self, entry: Entry, term: int) -> Membership:
        """Record a MEMBERSHIP entry that is committed in `term`, check invariant 24, and return the entry's
        membership."""
        membership = self._written[entry.index, entry.term] = decode_membership(entry.payload)
        assert (membership.outgoing or membership.voters) == self.voters, (
            f"entry {entry.index} changes the voters {sorted(self.voters)} without their consent (24)"
        )
        self._committed.append((term, membership))
        return membership
