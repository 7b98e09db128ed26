"""Group membership as recorded in the log (chapter 4 of the thesis).

A membership is an ordinary log entry (`EntryKind.MEMBERSHIP`). Rules:

1. A member uses the newest membership *in its log*, committed or not (4.1). If that entry is truncated, it
   reverts to the previous one.
2. The set of voters changes in two steps (4.3). First comes a **joint** membership, which needs a majority of
   the old voters and a majority of the new ones. As soon as that is committed, the leader appends the new
   membership alone. So any number of members can change at once, and the old and new majorities never decide
   independently. Learners are added and removed in one step, because they do not vote.
3. A change begins only when the last membership and an entry of the leader's own term are committed.
   Otherwise a leader might begin a change concurrently with one that it does not know of (Ongaro, raft-dev,
   10 July 2015).
4. A new voter must first catch up as a learner (4.2.1). A voter with an empty log could cost the group its
   majority until that log is filled.
5. A leader can **revert** a joint membership under the conditions of rule 3. It appends one with the old and
   new voters exchanged, which has the same quorums, and rule 2 then ends with the old voters. An earlier
   leader may hold the new membership alone, but most of those voters have an entry of a later term.

`details` belongs to the layer above Raft and holds the members' addresses. Raft does not notify a member of
its removal. Until that member finds out by other means, its campaigns fail, because the others have a leader
and a newer log.
"""

from dataclasses import replace
from typing import Final

import msgpack

from azimuth.cluster.raft.messages import Membership
from azimuth.cluster.types import Index, NodeId

FORMAT_VERSION: Final = 1


def encode_membership(membership: Membership) -> bytes:
    packed: bytes = msgpack.packb(
        [
            FORMAT_VERSION,
            sorted(membership.voters),
            sorted(membership.outgoing),
            sorted(membership.learners),
            membership.details,
        ]
    )
    return packed


def decode_membership(payload: bytes) -> Membership:
    """Decode the payload of a MEMBERSHIP entry. Raises ValueError if it is malformed or has another format
    version."""
    try:
        version, voters, outgoing, learners, details = msgpack.unpackb(payload)
        if version != FORMAT_VERSION:
            raise ValueError(f"format {version}, and this version reads {FORMAT_VERSION}")
        found = Membership(_names(voters), _names(outgoing), _names(learners), bytes(details))
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise ValueError(f"not a membership: {error}") from None
    if not found.voters:
        raise ValueError("not a membership: no member votes")
    return found


def _names(values: list[str]) -> frozenset[NodeId]:
    return frozenset(NodeId(str(value)) for value in values)


def joint(old: Membership, new: Membership) -> Membership:
    """Return the joint consensus membership for the change from `old` to `new`. A voter that `new` removes or
    demotes to learner still votes in the joint membership."""
    return replace(new, outgoing=old.voters, learners=new.learners - old.voters)


def reverted(membership: Membership) -> Membership:
    """Return the joint membership that leads from the joint `membership` back to its outgoing voters."""
    return replace(membership, voters=membership.outgoing, outgoing=membership.voters)


def left(membership: Membership) -> Membership:
    """Return the final membership that follows a joint one, without the outgoing voters."""
    return replace(membership, outgoing=frozenset())


class MembershipLog:
    """The history of a Raft group's memberships, each with the index of its log entry. It begins with the
    membership in effect at the start of the log."""

    def __init__(self, first: Membership, index: Index) -> None:
        """Start the history with the membership `first`. `index` is the log index of its entry, or of the
        snapshot that contains it."""
        self._found: list[tuple[Index, Membership]] = [(index, first)]

    @property
    def newest(self) -> Membership:
        return self._found[-1][1]

    @property
    def newest_index(self) -> Index:
        """The log index of the newest membership entry. If the log has none, this is the index of the initial
        membership."""
        return self._found[-1][0]

    def at(self, index: Index) -> tuple[Index, Membership]:
        """Return the membership in effect at `index`, as (index of its entry, membership)."""
        for found in reversed(self._found):
            if found[0] <= index:
                return found
        return self._found[0]

    def append(self, index: Index, membership: Membership) -> None:
        assert index > self.newest_index, "memberships follow each other"
        self._found.append((index, membership))

    def truncate(self, index: Index) -> bool:
        """Drop the memberships at or after `index`. Return whether `newest` changed."""
        count = len(self._found)
        while len(self._found) > 1 and self._found[-1][0] >= index:
            self._found.pop()
        return len(self._found) < count

    def forget(self, index: Index) -> None:
        """Drop the memberships older than the one in effect at `index`."""
        while len(self._found) > 1 and self._found[1][0] <= index:
            del self._found[0]
