"""What Raft nodes remember and say: entries, hard state, membership, messages.

Own types; protobuf is met only in `cluster/runtime/net/codec.py`. Everything here is frozen. What is made for
each heartbeat is a tuple: making it takes 0.4 µs, a frozen dataclass of as many fields takes 1.0.
Section numbers are those of Ongaro's thesis (2014).

Every message carries `term`. Replies to AppendEntries also carry the term of the entry they confirm,
so that an acknowledgement can never be taken for one of another term or another log (regression 12).
`round` is a number that the leader draws anew for every AppendEntries it sends and that the reply echoes:
it proves *when* the follower still followed (leader lease, 6.3; ReadIndex, 6.4).
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from azimuth.cluster.types import Index, NodeId, Term

_NO_INDEX = Index(0)
_NO_TERM = Term(0)


class EntryKind(IntEnum):
    NOOP = 0  # appended by a new leader; its commit proves the leader's log (6.4, step 1)
    EFFECTS = 1  # bytes of the shard's effect stream
    MEMBERSHIP = 2  # the members of the group from here on (membership.py)
    CONTROL = 3  # a msgpack record of the shard: its users
    SLOTS = 4  # another: which slots have moved
    PIECE = 5  # of a data file …
    LOAD = 6  # … that takes the place of the shard's data


class BootstrapPhase(IntEnum):
    """How far a voter without log entries is in forming its group (bootstrap.py)."""

    NONE = 0  # it has entries, is a learner, or runs version 0.2.0
    EMPTY = 1
    PREPARED = 2
    STARTED = 3
    LOST = 4  # it has no log, and knows that the group had one


@dataclass(frozen=True, slots=True)
class Entry:
    """One log record. Raft never looks into `payload`."""

    index: Index
    term: Term
    kind: EntryKind
    payload: bytes


@dataclass(frozen=True, slots=True)
class HardState:
    """What must be durable before any message that depends on it leaves (3.8)."""

    term: Term
    vote: NodeId | None


@dataclass(frozen=True, slots=True)
class Membership:
    """The voters and learners. `outgoing` is non-empty only while a joint configuration is in force (4.3)."""

    voters: frozenset[NodeId]
    outgoing: frozenset[NodeId] = frozenset()
    learners: frozenset[NodeId] = frozenset()
    details: bytes = b""  # what the layer above knows of the members; Raft never looks into it

    @property
    def members(self) -> frozenset[NodeId]:
        return self.voters | self.outgoing | self.learners


@dataclass(frozen=True, slots=True)
class RequestVote:
    """Candidate asks for a vote (3.4); with `pre_vote`, only whether it would get one (9.6).

    In a pre-vote `term` is the term the candidate *would* run in. `transfer` is set when the current leader
    asked for this election (3.10): then the follower's promise to its leader does not hold it back.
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
    """Leader replicates, and with no entries only says that it lives (3.5). Also carries the commit index."""

    term: Term
    prev_index: Index
    prev_term: Term
    entries: tuple[Entry, ...]
    commit_index: Index
    round: int


class AppendResponse(NamedTuple):
    """`success`: the follower's log equals the leader's up to `match_index`, durably, and the entry there has
    `match_term`. Otherwise `hint_index`/`hint_term` say where the logs may still agree (3.5)."""

    term: Term
    success: bool
    match_index: Index
    match_term: Term
    round: int
    hint_index: Index = _NO_INDEX
    hint_term: Term = _NO_TERM


@dataclass(frozen=True, slots=True)
class TimeoutNow:
    """The leader hands leadership over: campaign at once (3.10)."""

    term: Term


@dataclass(frozen=True, slots=True)
class RecoveryRequest:
    """A member that lost its memory asks what the others know (recovery.py). `incarnation` is drawn anew each
    time it starts. `has_recovered`: the sender has lost nothing, and only asks for the `BootstrapPhase`."""

    term: Term
    incarnation: int
    has_recovered: bool = False


@dataclass(frozen=True, slots=True)
class RecoveryResponse:
    """`leads_to`: the last index of the answering leader's log; None if it does not lead. `recovering`: it
    has lost its memory as well, and its term says nothing. The rest is the membership it goes by: the voters,
    the index of the entry that says so, and whether that is committed. `phase` and `seeded`: see
    bootstrap.py."""

    term: Term
    incarnation: int  # of the one that asked
    leads_to: Index | None = None
    recovering: bool = False
    voters: frozenset[NodeId] = frozenset()
    outgoing: frozenset[NodeId] = frozenset()
    since: Index = _NO_INDEX
    decided: bool = False
    phase: BootstrapPhase = BootstrapPhase.NONE
    seeded: bool = False


Message = (
    RequestVote
    | VoteResponse
    | AppendEntries
    | AppendResponse
    | TimeoutNow
    | RecoveryRequest
    | RecoveryResponse
)
