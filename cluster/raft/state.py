"""The state that a member has in every role: term, vote, log, membership, clock and outgoing messages.

`Elections`, `Leadership` and the invariant checks operate on this state. Only this package modifies it.
"""

import random

from azimuth.cluster.raft.config import LeaseTiming, RaftConfig
from azimuth.cluster.raft.election_clock import ElectionClock
from azimuth.cluster.raft.incomplete_log import IncompleteLog
from azimuth.cluster.raft.log import RaftLog
from azimuth.cluster.raft.membership import MembershipLog, decode_membership
from azimuth.cluster.raft.messages import LogPosition, Message, RequestVote
from azimuth.cluster.raft.quorum import Quorum
from azimuth.cluster.raft.recovery import DiskLossRecovery
from azimuth.cluster.raft.roles import TRANSITIONS, Role, RoleEvent
from azimuth.cluster.raft.storage import LogStorage
from azimuth.cluster.types import Index, Log, NodeId, Term


class RaftState:
    def __init__(
        self,
        node_id: NodeId,
        memberships: MembershipLog,
        config: RaftConfig,
        storage: LogStorage,
        applied: Index,
        rng: random.Random,
        now_us: int,
        events: Log,
    ) -> None:
        self.node_id = node_id
        self.config = config
        self.peer_timings: dict[NodeId, LeaseTiming] = {}  # as announced by the peers' current processes
        self.events = events
        self.log = RaftLog(storage, config.cache_bytes_max, applied)
        self.memberships = memberships
        known_index = max(applied, memberships.newest_index)
        for index in storage.memberships:
            if index > known_index:
                (entry,) = storage.entries(index, index, 0)
                self.memberships.append(index, decode_membership(entry.payload))

        self.role = Role.FOLLOWER
        self.term = storage.hard_state.term
        self.vote = storage.hard_state.vote
        if self.log.last_term > self.term:  # the log was lost, but a snapshot survived
            self.term, self.vote = self.log.last_term, None
        self.leader: NodeId | None = None

        is_new = self.term == 0 and self.log.last_index == 0
        self.clock = ElectionClock(config, rng, now_us, is_new=is_new)
        self.round = 0  # the last round used in any earlier term as leader
        self.apply_newest_membership()
        self.campaigned_by_transfer = False  # the last campaign was started by TimeoutNow

        self.durable_term = storage.hard_state.term
        self.unsynced_term_ticked_us = 0  # when `term` last began to differ from `durable_term`
        self.handed_hard_state = storage.hard_state
        self.messages: list[tuple[NodeId, Message]] = []
        self.after_persist: list[tuple[NodeId, Message]] = []
        self.recovery: DiskLossRecovery | None = None  # while recovering
        self.incomplete_log: IncompleteLog | None = None  # while the log may lack its end
        self.has_recovered = True  # recovery has ended, and that is durable

    @property
    def is_learner(self) -> bool:
        """Whether this member is a non-voting learner, which receives the log but never campaigns or counts
        towards a quorum (Raft thesis 4.2.1). Also true for a node outside the membership."""
        return self.node_id not in self.quorum.voters

    @property
    def membership_index(self) -> Index:
        """The index of the entry that holds `membership`. That entry may not be committed yet."""
        return self.memberships.newest_index

    @property
    def must_hand_over(self) -> bool:
        """Whether this member is a leader that is being removed from the voters. Another leader must finish
        the change."""
        return self.role is Role.LEADER and self.node_id not in self.membership.voters

    @property
    def recovering(self) -> bool:
        """Whether this member is recovering from disk loss, and so neither votes nor campaigns
        (recovery.py)."""
        return self.recovery is not None

    def shortest_timing(self) -> LeaseTiming:
        """Return the shortest lease and the shortest heartbeat interval among the members."""
        own = self.config.lease_timing
        timings = [own, *(self.peer_timings.get(peer, own) for peer in self.peers)]
        return LeaseTiming(min(it.lease_ms for it in timings), min(it.heartbeat_ms for it in timings))

    @property
    def last_entry(self) -> LogPosition:
        return LogPosition(self.log.last_term, self.log.last_index)

    def may_vote_for(self, candidate: NodeId, request: RequestVote) -> bool:
        """Return whether this member can grant `request` without contradicting what its disk has lost."""
        if self.incomplete_log is not None:
            last_entry = LogPosition(request.last_term, request.last_index)
            return self.incomplete_log.allows_vote(request.term, last_entry)
        return self.recovery is None or self.recovery.may_vote_for(candidate)

    def may_lead(self) -> bool:
        """Return whether this member may campaign in the next term."""
        if self.is_learner or self.recovering:
            return False
        incomplete = self.incomplete_log
        return incomplete is None or incomplete.allows_vote(Term(self.term + 1), self.last_entry)

    def is_leader_sticky(self) -> bool:
        """Return whether this member refuses votes now because it believes that a leader is alive (leader
        stickiness). A leader itself refuses votes until it steps down."""
        return self.role is Role.LEADER or self.clock.is_leader_sticky()

    def move(self, event: RoleEvent) -> None:
        """Change this member's Raft role in response to `event`, following the `TRANSITIONS` table."""
        self.role = TRANSITIONS[self.role][event]

    def set_term(self, term: Term, vote: NodeId | None) -> None:
        assert term > self.term, "terms only rise"
        if self.term == self.durable_term:
            self.unsynced_term_ticked_us = self.clock.ticked_us
        self.term = term
        self.vote = vote
        self.leader = None
        self.clock.grace_until_us = 0

    def restart_clock(self) -> None:
        self.clock.restart(is_new=self.term == 0 and self.log.last_index == 0)

    def apply_newest_membership(self) -> None:
        """Switch to the newest membership in the log, and recompute the quorum and the peers."""
        membership = self.membership = self.memberships.newest
        self.quorum = Quorum(membership)
        self.peers = tuple(sorted(membership.members - {self.node_id}))
        if self.memberships.newest_index:
            self.events.info(
                "membership",
                index=self.memberships.newest_index,
                voters=sorted(membership.voters),
                outgoing=sorted(membership.outgoing),
                learners=sorted(membership.learners),
            )
