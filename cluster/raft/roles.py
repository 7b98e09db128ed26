"""Raft roles and the table of legal transitions. A transition that is not in the table is a bug and raises
KeyError.

A learner is a follower that never leaves `FOLLOWER`. The membership, not the role, determines whether a node
votes.
"""

from enum import Enum


class Role(Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"  # requests pre-votes without raising its term (9.6)
    CANDIDATE = "candidate"
    LEADER = "leader"


class RoleEvent(Enum):
    ELECTION_TIMEOUT = "election_timeout"
    PRE_VOTE_WON = "pre_vote_won"
    PRE_VOTE_LOST = "pre_vote_lost"
    VOTE_WON = "vote_won"
    VOTE_LOST = "vote_lost"
    VOTE_GRANTED = "vote_granted"  # to another member; a candidate has already voted for itself
    TIMEOUT_NOW = "timeout_now"  # leadership transfer (3.10)
    LEADER_HEARD = "leader_heard"  # AppendEntries of this term or a newer one
    HIGHER_TERM = "higher_term"
    QUORUM_LOST = "quorum_lost"  # check-quorum (6.2)


TRANSITIONS: dict[Role, dict[RoleEvent, Role]] = {
    Role.FOLLOWER: {
        RoleEvent.ELECTION_TIMEOUT: Role.PRE_CANDIDATE,
        RoleEvent.TIMEOUT_NOW: Role.CANDIDATE,
        RoleEvent.VOTE_GRANTED: Role.FOLLOWER,
        RoleEvent.LEADER_HEARD: Role.FOLLOWER,
        RoleEvent.HIGHER_TERM: Role.FOLLOWER,
    },
    Role.PRE_CANDIDATE: {
        RoleEvent.ELECTION_TIMEOUT: Role.PRE_CANDIDATE,
        RoleEvent.PRE_VOTE_WON: Role.CANDIDATE,
        RoleEvent.PRE_VOTE_LOST: Role.FOLLOWER,
        RoleEvent.VOTE_GRANTED: Role.FOLLOWER,
        RoleEvent.LEADER_HEARD: Role.FOLLOWER,
        RoleEvent.HIGHER_TERM: Role.FOLLOWER,
    },
    Role.CANDIDATE: {
        RoleEvent.ELECTION_TIMEOUT: Role.PRE_CANDIDATE,
        RoleEvent.VOTE_WON: Role.LEADER,
        RoleEvent.VOTE_LOST: Role.FOLLOWER,
        RoleEvent.LEADER_HEARD: Role.FOLLOWER,
        RoleEvent.HIGHER_TERM: Role.FOLLOWER,
    },
    Role.LEADER: {
        RoleEvent.LEADER_HEARD: Role.FOLLOWER,  # from a newer term; an assertion rules out the same term
        RoleEvent.HIGHER_TERM: Role.FOLLOWER,
        RoleEvent.QUORUM_LOST: Role.FOLLOWER,
    },
}
