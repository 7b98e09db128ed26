"""The members of a group, as its log says it (thesis 4).

A membership is an entry like any other (`EntryKind.MEMBERSHIP`). Rules:

1. A member goes by the newest membership *in its log*, committed or not (4.1). If that entry is cut off
   again, it goes by the one before.
2. The set of voters changes in two steps (4.3): first a **joint** membership, in which the old voters and the
   new ones must each agree by a majority, then the new one alone, which the leader appends as soon as the
   joint one is committed. So any number of members can change at once, and no majority of the old ones ever
   decides anything beside a majority of the new ones. Learners come and go in one step: they decide nothing.
3. A change begins only when everything before it is decided: the last membership is committed, and so is an
   entry of the leader's own term. Otherwise a leader might begin a second change beside one that it does not
   know of (Ongaro, raft-dev, 10 July 2015).
4. A member that becomes a voter has been a learner that has caught up (4.2.1): a new voter with an empty log
   would cost the group a majority for as long as it takes to fill it.

`details` belongs to the layer above Raft: where members are to be found. Left out: a member that was removed
is not told by the group that it is. It learns so otherwise, and until then its campaigns find no member that
votes for it: the others hear a leader, and have a newer log.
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
    """ValueError if it is none of this version."""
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
    """The step from `old` to `new` (rule 2). A leaving member stays a voter until then."""
    return replace(new, outgoing=old.voters, learners=new.learners - old.voters)


def left(membership: Membership) -> Membership:
    """The step out of a joint membership."""
    return replace(membership, outgoing=frozenset())


class MembershipLog:
    """The memberships in one log, the one that it begins with included."""

    def __init__(self, first: Membership, index: Index) -> None:
        """`first` holds from the beginning; `index`: its entry's, or that of a snapshot that says it."""
        self._found: list[tuple[Index, Membership]] = [(index, first)]

    @property
    def newest(self) -> Membership:
        return self._found[-1][1]

    @property
    def newest_index(self) -> Index:
        """Of the entry of `newest`; or what the log begins with."""
        return self._found[-1][0]

    def at(self, index: Index) -> tuple[Index, Membership]:
        """The newest up to that entry, and its own index."""
        for found in reversed(self._found):
            if found[0] <= index:
                return found
        return self._found[0]

    def append(self, index: Index, membership: Membership) -> None:
        assert index > self.newest_index, "memberships follow each other"
        self._found.append((index, membership))

    def truncate(self, index: Index) -> bool:
        """The entries from `index` on are gone. True if `newest` is another now."""
        count = len(self._found)
        while len(self._found) > 1 and self._found[-1][0] >= index:
            self._found.pop()
        return len(self._found) < count

    def forget(self, index: Index) -> None:
        """Drops the memberships before the one that held at `index`."""
        while len(self._found) > 1 and self._found[1][0] <= index:
            del self._found[0]
