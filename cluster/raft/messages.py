"""Raft's data types: entries, hard state, membership and messages.

All types are immutable and independent of protobuf, which appears only in `cluster/runtime/net/codec.py`.
Types created for every heartbeat are named tuples, which take 0.4 µs to build instead of 1.0 µs for a frozen
dataclass. Section numbers refer to Ongaro's thesis (2014).

Every message carries `term`. A response to AppendEntries also carries the term of the entry that it confirms,
so it cannot be mistaken for an acknowledgement from another term or log (regression 12). `round` is a
sequence number that the leader increments for every AppendEntries and that the response echoes. It proves
*when* the follower still accepted this leader (leader lease, 6.4.1; ReadIndex, 6.4).
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from azimuth.cluster.types import Index, NodeId, Term

_NO_INDEX = Index(0)
_NO_TERM = Term(0)


class EntryKind(IntEnum):
    NOOP = 0  # appended by a new leader; committing it commits all earlier entries (6.4, step 1)
    EFFECTS = 1  # bytes of the shard's effect stream
    MEMBERSHIP = 2  # the members of the group from here on (membership.py)
    CONTROL = 3  # a msgpack record with the shard's users
    SLOTS = 4  # a msgpack record of slots that have moved
    PIECE = 5  # a chunk of a data file
    LOAD = 6  # replaces the shard's data with the file made of the preceding chunks
    RECORD = 7  # a record in an envelope (shard/envelope.py)


class BootstrapPhase(IntEnum):
    """The step that a voter without log entries has reached in bootstrapping a new Raft group."""

    NONE = 0  # the member has entries, or is a learner
    EMPTY = 1
    PREPARED = 2
    STARTED = 3
    LOST = 4  # the member has no log, and knows that the group had one
    WAITING = 5  # the member has no log, and nobody has requested a first start


@dataclass(frozen=True, slots=True)
class Entry:
    """One log entry. `payload` is opaque to Raft."""

    index: Index
    term: Term
    kind: EntryKind
    payload: bytes


class LogPosition(NamedTuple):
    """The term and index of an entry. A log that ends at a greater position is more up to date (Raft thesis
    3.6.1)."""

    term: Term = _NO_TERM
    index: Index = _NO_INDEX  # type: ignore[assignment]  # it hides `tuple.index`


@dataclass(frozen=True, slots=True)
class HardState:
    """The term and vote, which must be durable before any message that depends on them is sent (Raft thesis
    3.8)."""

    term: Term
    vote: NodeId | None


@dataclass(frozen=True, slots=True)
class Membership:
    """The voters and learners. `outgoing` is non-empty only while a joint configuration is in force (Raft
    thesis 4.3)."""

    voters: frozenset[NodeId]
    outgoing: frozenset[NodeId] = frozenset()
    learners: frozenset[NodeId] = frozenset()
    details: bytes = b""  # the upper layer's data about the members; opaque to Raft

    @property
    def members(self) -> frozenset[NodeId]:
        return self.voters | self.outgoing | self.learners


@dataclass(frozen=True, slots=True)
class RequestVote:
    """A candidate's request for a vote (Raft thesis 3.4) or, with `pre_vote`, for a pre-vote (Raft thesis
    9.6).

    In a pre-vote, `term` is the term in which the candidate *would* run. `transfer` is set when the current
    leader asked for this election (Raft thesis 3.10), and overrides leader stickiness.
    """

    term: Term
    last_index: Index
    last_term: Term
    pre_vote: bool = False
    transfer: bool = False


@dataclass(frozen=True, slots=True)
class VoteResponse:
    term: Term
    granted: bool
    pre_vote: bool = False


class AppendEntries(NamedTuple):
    """The leader's replication message, which also carries the commit index. Without entries it is a
    heartbeat (Raft thesis 3.5)."""

    term: Term
    prev_index: Index
    prev_term: Term
    entries: tuple[Entry, ...]
    commit_index: Index
    round: int


class AppendResponse(NamedTuple):
    """A follower's response to AppendEntries.

    If `success` is true, the follower's log is durable and matches the leader's up to `match_index`.
    `match_term` is the term of that entry. If `success` is false, `hint_index` and `hint_term` identify the
    last entry at which the logs may still match (Raft thesis 3.5).
    """

    term: Term
    success: bool
    match_index: Index
    match_term: Term
    round: int
    hint_index: Index = _NO_INDEX
    hint_term: Term = _NO_TERM


@dataclass(frozen=True, slots=True)
class TimeoutNow:
    """The leader's request that the target of a leadership transfer campaign immediately (Raft thesis
    3.10)."""

    term: Term


@dataclass(frozen=True, slots=True)
class RecoveryRequest:
    """A request for the other voters' Raft state, sent during disk loss recovery or bootstrap.

    `incarnation` is a random number chosen at each process start. If `has_recovered` is true, the sender has
    lost nothing and asks only for the receiver's bootstrap phase.
    """

    term: Term
    incarnation: int
    has_recovered: bool = False


@dataclass(frozen=True, slots=True)
class RecoveryResponse:
    """The reply to a RecoveryRequest. It reports the sender's Raft state to a member that lost its disk or is
    bootstrapping.

    * `leads_to`: the sender's last log index if it is the leader and the requester is a member, else None.
    * `recovering`: the sender has lost its disk too, or the end of its log, so its `term` may be too low.
    * `voters`, `outgoing`: the sender's current membership.
    * `since`, `decided`: the log index of that membership, and whether it is committed.
    * `phase`: the sender's bootstrap phase.
    * `seeded`: whether the sender starts from a restored snapshot.
    * `last_entry`: the end of the sender's log, unless it has lost its disk (incomplete_log.py).
    """

    term: Term
    incarnation: int  # the requester's
    leads_to: Index | None = None
    recovering: bool = False
    voters: frozenset[NodeId] = frozenset()
    outgoing: frozenset[NodeId] = frozenset()
    since: Index = _NO_INDEX
    decided: bool = False
    phase: BootstrapPhase = BootstrapPhase.NONE
    seeded: bool = False
    last_entry: LogPosition = LogPosition()  # noqa: RUF009 - it is immutable


Message = (
    RequestVote
    | VoteResponse
    | AppendEntries
    | AppendResponse
    | TimeoutNow
    | RecoveryRequest
    | RecoveryResponse
)
