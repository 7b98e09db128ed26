"""Majority calculations for simple and joint memberships (4.3): the value that a quorum has reached, and the
result of a vote.

A joint membership needs a majority in each of its two voter sets. Learners never count.
"""

from collections.abc import Mapping
from enum import Enum
from typing import Final

from azimuth.cluster.raft.messages import Membership
from azimuth.cluster.types import NodeId


class VoteResult(Enum):
    PENDING = "pending"
    WON = "won"
    LOST = "lost"


class Quorum:
    """The voter sets of one membership, precomputed because they are used on every acknowledgement."""

    def __init__(self, membership: Membership) -> None:
        """Precompute the voter sets of `membership`. Raises ValueError if it has no voter."""
        if not membership.voters:
            raise ValueError("a membership needs at least one voter")
        self.voters: Final = membership.voters | membership.outgoing
        halves = [membership.voters, membership.outgoing] if membership.outgoing else [membership.voters]
        self._halves: Final = tuple(tuple(sorted(half)) for half in halves)

    def value(self, values: Mapping[NodeId, int]) -> int:
        """Return the largest value that a quorum of voters has reached or exceeded. `values` maps every voter
        to a number, such as its match index."""
        lowest: int | None = None
        for half in self._halves:
            reached = sorted([values[voter] for voter in half])
            majority_value = reached[(len(half) - 1) // 2]
            if lowest is None or majority_value < lowest:
                lowest = majority_value
        assert lowest is not None
        return lowest

    def vote(self, votes: Mapping[NodeId, bool]) -> VoteResult:
        """Return whether `votes` win or lose the election, or leave it pending. Non-voters are ignored."""
        result = VoteResult.WON
        for half in self._halves:
            needed = len(half) // 2 + 1
            granted = sum(1 for voter in half if votes.get(voter) is True)
            refused = sum(1 for voter in half if votes.get(voter) is False)
            if len(half) - refused < needed:
                return VoteResult.LOST
            if granted < needed:
                result = VoteResult.PENDING
        return result
