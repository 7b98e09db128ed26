"""One member of a Raft group, without I/O: messages and time go in, a `Ready` comes out.

This module has the role changes, the follower's side of replication (3.5), and the caller's API. Term, vote,
log and membership are in state.py, elections in elections.py, and leader-only state in leader/leadership.py.

Main rules:
* **Timers.** Leader stickiness and the election timeout decide when a member may be elected
  (election_clock.py).
* **Persist before sending.** A message that reports this member's term, vote or log is sent only after they
  are durable. There are two safe exceptions: a leader's AppendEntries (10.2.1; it counts itself only up to
  stable_index) and pre-votes (they change no state).
* **Immediate replies.** A reply that reports only durable state is sent at once. A heartbeat is answered with
  the index that is durable *now*, so a slow disk does not cost the leader its lease.
* **Lost messages** are detected by heartbeats (leader/progress.py).
* **Commit notification.** Followers get the commit index with the next entries. If there are none, a
  heartbeat carries it: immediately after an idle period, otherwise on the next tick.
* **Disk loss.** A member that lost its disk is `recovering`: it does not vote until it cannot contradict its
  earlier votes and acknowledgements (recovery.py). A new member starts the same way, until its group has
  formed (bootstrap.py). A member that may have lost only the end of its log restricts its votes
  (incomplete_log.py).
* **Membership** comes from the log (membership.py). A leader that is being removed transfers leadership
  instead of finishing the change (`must_hand_over`), so the leader is always a voter.

Not included: sending snapshots (a peer that needs one is put into SNAPSHOT and gets heartbeats; see
cluster/shard/snapshot/transfer.py) and forwarding proposals (clients are redirected instead).
"""

import random
from collections.abc import Callable, Collection, Sequence
from typing import assert_never

from azimuth.cluster.errors import NotLeader
from azimuth.cluster.raft import invariants
from azimuth.cluster.raft.bootstrap import Bootstrap, ShardHistory
from azimuth.cluster.raft.config import LeaseTiming, RaftConfig
from azimuth.cluster.raft.election_clock import GRACE_US_MAX
from azimuth.cluster.raft.elections import Elections
from azimuth.cluster.raft.incomplete_log import IncompleteLog
from azimuth.cluster.raft.leader.leadership import Leadership
from azimuth.cluster.raft.leader.progress import ProgressState
from azimuth.cluster.raft.membership import MembershipLog, decode_membership
from azimuth.cluster.raft.messages import (
    AppendEntries,
    AppendResponse,
    BootstrapPhase,
    Entry,
    EntryKind,
    HardState,
    LogPosition,
    Membership,
    Message,
    RecoveryRequest,
    RecoveryResponse,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from azimuth.cluster.raft.ready import PersistQueue, PersistToken, Ready, add_reply
from azimuth.cluster.raft.recovery import DiskLossRecovery
from azimuth.cluster.raft.roles import Role, RoleEvent
from azimuth.cluster.raft.state import RaftState
from azimuth.cluster.raft.storage import LogStorage
from azimuth.cluster.types import Index, Log, NodeId, Term

_NO_INDEX = Index(0)
_NO_ROUND = 0  # real rounds start at 1


class Contradiction(AssertionError):
    """The error for a message that no correct member could have sent. The message has changed nothing, so the
    member may continue."""


class RaftNode(RaftState):
    """The Raft state machine of one member. Not thread-safe, and no method blocks. Times are microseconds on
    one monotonic clock."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        membership: Membership,
        config: RaftConfig,
        storage: LogStorage,
        rng: random.Random,
        now_us: int,
        log: Log,
        applied: Index = _NO_INDEX,
        membership_index: Index = _NO_INDEX,
        recovering: bool = False,
        history: ShardHistory | None = None,
    ) -> None:
        """Start as a follower with the state in `storage`. Raises ValueError if `membership` has no voter.

        * `applied`: the last index that a snapshot covers. Entries up to it are not delivered again.
        * `membership`: the initial membership. A newer one in the log after `applied` overrides it.
        * `membership_index`: the log index of `membership`, if known.
        * `recovering`: the member may have lost its disk, so it does not vote until that is safe
          (recovery.py).
        * `history`: the operator's requests to form the group. Passing it enables the bootstrap
          (bootstrap.py). Without it, the members of a new group must start with `recovering=False`.
        """
        memberships = MembershipLog(membership, membership_index)
        super().__init__(node_id, memberships, config, storage, applied, rng, now_us, log)
        self.reclaim: Callable[[], None] | None = (
            None  # set during a handoff (native_handoff.py): reclaims the log from the native path
        )
        self.native_lease_until_us: Callable[[], int] | None = None  # the lease expiry during a handoff
        self.leader_commit_index = Index(0)  # highest received from any leader since this process started
        self.earlier_commit_index = Index(0)  # known from before this process started; never overwritten
        self._rng = rng
        self._elections = Elections(self, self._become_leader, self._become_follower)
        self._leadership: Leadership | None = None  # set while this member is the leader
        self._persists = PersistQueue()
        self._next_recovery_request_ticked_us = 0
        self._recovery_requested_us: dict[NodeId, int] = {}  # when each peer last sent a request
        # False while a sender could be a long-deposed leader (recovery.py)
        self._accepts_messages = not recovering
        self._recovery_hard_state: HardState | None = None  # recovery is complete once this is durable
        self.has_recovered = not recovering
        incarnation = rng.getrandbits(61) + 1 if recovering or history is not None else 0
        if recovering:
            self.recovery = DiskLossRecovery(node_id, incarnation, self.membership)
        self.bootstrap: Bootstrap | None = None
        if history is not None:
            self.bootstrap = Bootstrap(self, history, incarnation, self._become_founder, self._raise_term)

    # ── queries ─────────────────────────────────────────────────────────────────────────────────────────────

    @property
    def is_leader(self) -> bool:
        return self.role is Role.LEADER

    def membership_at(self, index: Index) -> tuple[Index, Membership]:
        """Discard the memberships that were superseded by log index `index`, and return the one in effect
        there.

        The result is (index of the membership's entry, membership). `index` must not decrease between calls,
        and must not precede the snapshot from which the node started.
        """
        self.memberships.forget(index)
        return self.memberships.at(index)

    @property
    def inherited_committed(self) -> bool:
        """Whether this member is the leader and has committed all entries of earlier terms."""
        leadership = self._leadership
        return leadership is not None and self.log.commit_index >= leadership.noop_index - 1

    @property
    def waits_for_snapshot(self) -> list[NodeId]:
        """The peers that need a snapshot because the entries they lack are compacted, sorted. Empty unless
        this member is the leader."""
        progress = {} if self._leadership is None else self._leadership.progress
        return [peer for peer, each in progress.items() if each.state is ProgressState.SNAPSHOT]

    @property
    def peers_with_lost_entries(self) -> list[NodeId]:
        """The followers that have lost log entries, sorted. Each of them now rejects entries that it
        acknowledged to this leader earlier."""
        progress = {} if self._leadership is None else self._leadership.progress
        return [peer for peer, each in progress.items() if each.has_lost_entries]

    @property
    def is_log_complete(self) -> bool:
        """Whether this member has recovered from every loss of its log's end or its disk, and that is
        durable."""
        return self.has_recovered and self.incomplete_log is None and self._recovery_hard_state is None

    @property
    def first_index(self) -> Index:
        """The index of the oldest entry that can be read."""
        return self.log.first_index

    @property
    def commit_index(self) -> Index:
        return self.log.commit_index

    @property
    def last_index(self) -> Index:
        return self.log.last_index

    @property
    def stable_index(self) -> Index:
        """The highest index up to which the current log is durable on this member."""
        return self.log.stable_index

    @property
    def transferring_to(self) -> NodeId | None:
        """The target of the current leadership transfer, or None. Proposals are refused during a transfer."""
        transfer = None if self._leadership is None else self._leadership.transfer
        return None if transfer is None else transfer.to

    def entries(self, low: Index, high: Index, bytes_max: int) -> Sequence[Entry]:
        """Return entries `low` to `high` inclusive, limited to `bytes_max` payload bytes. Entry `low` is
        always included if it exists."""
        return self.log.entries(low, high, bytes_max)

    def term_at(self, index: Index) -> Term:
        """Return the term of the entry at `index`, or 0 for index 0. Raises KeyError if the entry is not in
        the log."""
        return self.log.term(index)

    def match_indexes(self) -> dict[NodeId, Index]:
        """Return the match index of each member: how far its log is known to be durable and to match this
        log. On a follower, the result contains only this member."""
        progress = {} if self._leadership is None else self._leadership.progress
        known = {peer: each.match_index for peer, each in progress.items()}
        return {self.node_id: self.log.stable_index, **known}

    @property
    def memory_bytes(self) -> int:
        """The log's memory use: up to `cache_bytes_max`, plus all entries that are not durable yet."""
        return self.log.memory_bytes

    def lease_valid(self, now_us: int) -> bool:
        """Return whether this member holds the leader lease at `now_us`, and so may answer reads without
        contacting a quorum.

        The caller must check this *after* executing the read. If the result is False, the caller must confirm
        the read with a ReadIndex check (`read_round`), which also renews the lease if possible.

        Sending TimeoutNow for a leadership transfer disables the lease for the rest of the term, even if the
        transfer is aborted. ReadIndex checks still work then.
        """
        return self.lease_until_us() > now_us

    def lease_until_us(self) -> int:
        """Return the time at which the leader lease expires, or 0 if there is no lease. Stepping down or
        starting a transfer ends the lease earlier."""
        if self._leadership is None:
            return 0
        if self.reclaim is None:
            return self._leadership.lease_until_us()
        assert self.native_lease_until_us is not None, "a handoff sets both callbacks"
        return self.native_lease_until_us()

    def read_round(self) -> int:
        """Start a ReadIndex check, in which a quorum confirms that this member is still the leader (Raft
        thesis 6.4).

        Returns a heartbeat sequence number to pass to `read_confirmed`. Only one check is in flight at a
        time. Reads that arrive meanwhile share the next one. Raises NotLeader if this member is not the
        leader.
        """
        return self._require_leadership().read_round()

    def read_confirmed(self, round_: int) -> bool:
        """Return whether a ReadIndex check has confirmed that this member is still the leader.

        `round_` is the number that `read_round` returned. A quorum must have answered the check's heartbeats,
        and an entry of this term must be committed. A check from an earlier term never succeeds.
        """
        return self._leadership is not None and self._leadership.read_confirmed(round_)

    def check_invariants(self) -> None:
        """Raise AssertionError if an invariant listed in invariants.py is violated."""
        invariants.check(self, self._leadership)

    # ── inputs and outputs ──────────────────────────────────────────────────────────────────────────────────

    def quiesce_us(self) -> int:
        """Return for how many microseconds an idle node needs no ticks, or 0 if it needs them as usual.

        A message or a proposal ends the idle period. The caller must then call `tick` before it passes the
        message to `step`.
        """
        if self._leadership is not None:
            return self._leadership.quiesce_us()
        if (
            self.role is Role.FOLLOWER
            and self.leader is not None
            and not (self.recovery or self.incomplete_log)
        ):
            # The leader's next heartbeat arrives sooner
            beat_us = self.config.heartbeat_ms * 1000 + self.clock.tick_us
            return max(0, min(beat_us, self.clock.timeout_us - self.clock.elapsed_us))
        return 0

    def tick(self, now_us: int, quiesced_us: int = 0) -> None:
        """Advance the election and heartbeat timers. Call this about every `tick_ms`.

        A caller that skipped ticks because the node was idle must pass the permitted idle time as
        `quiesced_us`. Otherwise the gap is treated as a process pause, and most of it is not counted.
        """
        clock = self.clock
        ticked_us = clock.tick(now_us, quiesced_us)
        if self.reclaim is not None:
            return
        if self._leadership is not None:
            if not self._leadership.tick():
                self._become_follower(RoleEvent.QUORUM_LOST, self.term, None)
            return
        if self.recovery is not None:
            self._advance_recovery(self.recovery)
        if self.incomplete_log is not None:
            self._advance_incomplete_log(self.incomplete_log)
        if self.bootstrap is not None:
            self.bootstrap.tick()
            if not self.bootstrap.may_campaign:
                return
        clock.elapsed_us = 0 if clock.grace_us() else clock.elapsed_us + ticked_us
        if clock.elapsed_us >= clock.timeout_us and not clock.is_leader_sticky():
            self._elections.on_timeout()
        else:
            self._elections.tick()

    def step(self, from_node: NodeId, message: Message, now_us: int) -> None:
        """Handle a Raft message from `from_node`. Raises Contradiction if it breaks Raft's guarantees.

        `now_us` must not be earlier than the message's arrival time. After a leader's message, a follower
        refuses votes for a fixed time from `now_us`. With too early a value, it could vote while the leader
        still holds its lease.
        """
        self.reclaim_log()
        self.clock.advance_to(now_us)
        if not self._accepts_messages and not isinstance(message, (RecoveryRequest, RecoveryResponse)):
            return
        if self.bootstrap is not None and isinstance(message, RequestVote):
            self.bootstrap.on_request_vote(message)
        match message:
            case AppendEntries():
                self._on_append_entries(from_node, message)
            case AppendResponse():
                self._on_append_response(from_node, message)
            case RequestVote(pre_vote=True):
                self.end_grace(from_node)
                self._elections.on_request_pre_vote(from_node, message)
            case RequestVote():
                self._elections.on_request_vote(from_node, message)
            case VoteResponse(pre_vote=True):
                self._elections.on_pre_vote_response(from_node, message)
            case VoteResponse():
                self._elections.on_vote_response(from_node, message)
            case TimeoutNow():
                self._elections.on_timeout_now(from_node, message)
            case RecoveryRequest():
                self._on_recovery_request(from_node, message)
            case RecoveryResponse():
                if self.bootstrap is not None:
                    self.bootstrap.on_answer(from_node, message)
                if (recovery := self.recovery or self.incomplete_log) is not None:
                    recovery.on_response(from_node, message)
                    self._maybe_accept_messages(recovery)
            case _:
                assert_never(message)

    def propose(self, kind: EntryKind, payload: bytes) -> Index:
        """Append an entry to the leader's log, and return its index. The next `ready` call starts replicating
        it.

        A later leader may overwrite the entry. So it is committed only if `commit_index` reaches its index
        *and* the entry at that index still has the term in which it was proposed. Raises NotLeader if this
        member is not the leader or is transferring leadership.
        """
        assert kind is not EntryKind.MEMBERSHIP, "see change_membership"
        leadership = self._require_leadership()
        if leadership.transfer is not None:
            raise NotLeader(f"{self.node_id} is handing over to {leadership.transfer.to}")
        return leadership.append(kind, payload)

    def _require_leadership(self) -> Leadership:
        """Return the leader's state for a change, after reclaiming the log from the C extension. Raises
        NotLeader if this member is not the leader."""
        if self._leadership is None:
            raise NotLeader(f"{self.node_id} is {self.role.value} in term {self.term}")
        self.reclaim_log()
        return self._leadership

    def change_membership(self, wanted: Membership) -> Index:
        """Start changing the membership to `wanted`, and return the index of the appended membership entry.
        `wanted` must not be a joint membership. The change is complete when a non-joint membership is
        committed.

        Raises NotLeader if this member is not the leader or is transferring leadership. Raises ValueError if
        the change is not allowed now, for example because another is in progress or a new voter has not
        caught up.
        """
        assert not wanted.outgoing, "a change ends with one set of voters"
        if self._leadership is None or self._leadership.transfer is not None:
            raise NotLeader(f"{self.node_id} cannot change members: it does not lead, or hands over")
        return self._require_leadership().change_membership(wanted)

    def revert_membership(self) -> None:
        """Give up the change that has reached its joint membership, and return to the previous voters.

        Raises NotLeader, or ValueError unless the joint membership and an entry of this term are committed.
        """
        self._require_leadership().revert_membership()

    def learn_membership(self, membership: Membership, index: Index) -> None:
        """Give disk loss recovery a newer membership, so that it queries the current voters.

        `membership` must be committed at log index `index`, as reported by a peer, and must not be a joint
        membership. Does nothing unless this member is recovering.
        """
        if (recovery := self.recovery or self.incomplete_log) is not None:
            recovery.learn(membership, index)

    def on_log_incomplete(self, cut_end: LogPosition | None) -> None:
        """Restrict this member's votes, because its log may lack its end (incomplete_log.py).

        `cut_end` is the last entry that may be missing, or None if that is unknown. Does nothing during
        recovery from a lost disk, which is stricter.
        """
        if self.recovering:
            return
        self.reclaim_log()
        if self.role is not Role.FOLLOWER:
            self._raise_term(self.term)
        incarnation = self._rng.getrandbits(61) + 1
        self.incomplete_log = IncompleteLog(self.node_id, incarnation, self.memberships, cut_end)
        self._accepts_messages = self.incomplete_log.term_known() is not None

    def set_peer_timing(self, peer: NodeId, timing: LeaseTiming, now_us: int) -> None:
        """Record the timing of the process that now runs `peer`. Call this before passing its messages to
        `step`, or its responses could extend a lease beyond its election timeout."""
        self.peer_timings[peer] = timing
        if self._leadership is not None and self._leadership.timing != self.shortest_timing():
            self.clock.advance_to(now_us)
            self._require_leadership().update_timing()

    def step_down_above(self, term: Term) -> None:
        """Make this leader a follower in the term after `term`, which must not be older than its own."""
        self._require_leadership()
        assert term >= self.term, "a term never decreases"
        self._raise_term(Term(term + 1))

    def has_caught_up(self, peer: NodeId) -> bool:
        """Return whether this member is the leader, and `peer` is responsive and has been sent every entry
        (Raft thesis 4.2.1)."""
        return self._leadership is not None and self._leadership.has_caught_up(peer)

    def answering(self) -> list[NodeId]:
        """Return the peers that responded within the minimum election timeout. Empty unless this member is
        the leader."""
        leadership = self._leadership
        return [] if leadership is None else [peer for peer in self.peers if leadership.is_responsive(peer)]

    def recovering_peers(self) -> set[NodeId]:
        """Return the peers that have recently reported the loss of their disks. Such a peer acknowledges
        entries but may not vote, and repeats its report after each minimum election timeout."""
        since_us = self.clock.now_us - 2 * self.clock.timeout_max_us
        return {peer for peer, at_us in self._recovery_requested_us.items() if at_us >= since_us}

    def awaited(self) -> list[NodeId]:
        """Return the peers whose first response of this term is not overdue yet. Empty unless this member is
        the leader."""
        leadership = self._leadership
        return [] if leadership is None else [peer for peer in self.peers if leadership.is_awaited(peer)]

    def successors(self) -> list[NodeId]:
        """Return the responsive voters that could take over leadership promptly, the most caught up first.
        Empty unless this member is the leader."""
        return [] if self._leadership is None else self._leadership.successors()

    def transfer(self, to: NodeId | None, now_us: int, avoid: Collection[NodeId] = ()) -> NodeId:
        """Start a leadership transfer to the voter `to`, and return the target. If `to` is None, the most
        caught-up voter is chosen, preferably one that is not in `avoid`.

        The lease ends now. Proposals are refused until the transfer completes, or is aborted after one
        election timeout. Raises ValueError if the transfer cannot start.
        """
        if self._leadership is None:
            raise ValueError(f"{self.node_id} is not the leader")
        leadership = self._require_leadership()
        self.clock.advance_to(now_us)
        return leadership.hand_over(to, {*avoid, *self.recovering_peers()})

    def extend_election_timeout(self, with_node: NodeId) -> None:
        """Reset the election timer if `with_node` is the leader. Call this while a large message from that
        node is arriving."""
        if with_node == self.leader:
            self.clock.elapsed_us = 0

    def grant_grace(self, member: NodeId, grace_us: int, now_us: int) -> None:
        """Suspend failure detection for `grace_us`, because `member` has announced a long operation and may
        not respond.

        A follower postpones its election, but only if `member` is its leader. A leader waits longer for
        responses and for its own disk before it steps down. On a leader, `member` may be a peer or the leader
        itself.
        """
        if member == self.leader or (self.is_leader and member in self.peers):
            self.clock.grace_until_us = max(self.clock.grace_until_us, now_us + min(grace_us, GRACE_US_MAX))

    def end_grace(self, member: NodeId) -> None:
        """Resume the election timer, which was suspended while the leader ran a long operation.

        Call this when `member` requests pre-votes or its connection closes. Both show that `member` has
        stopped leading or is unreachable, rather than busy. Does nothing unless `member` is the known leader.
        """
        if member == self.leader:
            self.clock.grace_until_us = 0

    def persisted(self, token: PersistToken, now_us: int) -> None:
        """Record that the write identified by `token`, and all earlier writes, are durable and readable from
        storage."""
        self.clock.advance_to(now_us)
        hard_state, stable_index = self._persists.pop(token)
        if hard_state is not None:
            if self.durable_term < hard_state.term == self.term:
                self._elections.on_term_durable()
            self.durable_term = hard_state.term
            expected = self._recovery_hard_state
            if expected is not None and (hard_state.term > expected.term or hard_state == expected):
                self._recovery_hard_state, self.has_recovered = None, True
        if stable_index:
            self.log.stable_to(stable_index)
        if self._leadership is not None:
            self._leadership.maybe_commit()
        elif self.role is Role.CANDIDATE and self.durable_term == self.term:
            self._elections.record_vote(self.node_id, granted=True)

    def has_ready(self) -> bool:
        """Return whether `ready()` may have work for the caller. If the result is False, there is certainly
        none."""
        log = self.log
        return bool(
            self.messages
            or self.after_persist
            or (self._leadership is not None and self._leadership.send_wanted)
            or log.handed_index < log.last_index
            or log.delivered_index < log.commit_index
            or self.term != self.handed_hard_state.term
            or self.vote != self.handed_hard_state.vote
        )

    def ready(self) -> Ready:
        """Return all pending work and clear it. `Ready` describes what the caller must do, and in which
        order."""
        if self._leadership is not None and self._leadership.send_wanted:
            self._leadership.send_appends()
        hard_state = self._take_hard_state()
        new_entries = self.log.hand_out()
        assert self.reclaim is None or (hard_state is None and not new_entries), (
            "the log, term or vote was changed during a handoff"
        )
        messages, after = self.messages, self.after_persist
        self.messages, self.after_persist = [], []
        token = None
        if hard_state is not None or new_entries or (after and self._persists):
            last_index = new_entries[-1].index if new_entries else Index(0)
            token = self._persists.push(hard_state, last_index)
        elif after:
            messages, after = messages + after, []
        return Ready(
            hard_state=hard_state,
            entries=new_entries,
            messages=messages,
            messages_after_persist=after,
            committed=self.log.deliver(self.config.apply_bytes_max),
            persist=token,
            role=self.role,
            term=self.term,
            leader=self.leader,
            commit_index=self.log.commit_index,
        )

    def announce_commit(self) -> None:
        """Schedule a heartbeat for each follower that has not been sent the commit index. Does nothing unless
        this member is the leader."""
        if self._leadership is not None:
            self._leadership.announce_commit()

    def final_heartbeats(self) -> list[tuple[NodeId, Message]]:
        """Return the last heartbeats of a leader that is about to stop. They give followers the commit index
        without waiting for the next leader."""
        self.reclaim_log()
        if self._leadership is None:
            return []
        for progress in self._leadership.progress.values():
            progress.heartbeat_due = True
        self._leadership.send_appends()
        return self.messages

    def reclaim_log(self) -> None:
        """Take log replication back from the C extension. Does nothing if Python is already replicating the
        log. No message is handled meanwhile, so the role and the term stay the same."""
        if self.reclaim is not None:
            self.reclaim()
            assert self.reclaim is None, "the native path did not return the log"

    def _on_leader_contact(self, leader: NodeId) -> None:
        """Handle a message from the current term's leader: reset the election timer, restart the period in
        which votes are refused, and record the leader."""
        self._elections.on_leader_heard()
        self.clock.on_leader_contact(self.clock.now_us, 0)
        if not self.clock.has_known_leader:
            # The first timeout was chosen for a new group (`preferred`, `yield_ms`). Use the normal range
            # from now on.
            self.clock.has_known_leader = True
            self.clock.draw_timeout()
        if self.leader != leader:
            assert self.leader is None, "two leaders in one term"
            self.leader = leader
            self.events.info("leader_known", term=self.term, leader=leader)

    # ── roles ───────────────────────────────────────────────────────────────────────────────────────────────

    def _become_follower(self, event: RoleEvent, term: Term, leader: NodeId | None) -> None:
        """Become a follower, adopting `term` if it is higher. `leader` is that term's leader, if known."""
        was = self.role
        self.move(event)
        if term > self.term:
            self.set_term(term, None)
        if was is not Role.FOLLOWER:
            again = event is RoleEvent.PRE_VOTE_LOST and self._elections.is_retrying
            log_event = self.events.debug if again else self.events.info
            log_event("became_follower", term=self.term, was=was.value, why=event.value)
            self._elections.end()
        if event is RoleEvent.PRE_VOTE_LOST and not self.config.reluctant:
            # A voter's leader stickiness may slightly outlast this member's timeout
            self.clock.shorten_timeout()
        if self._leadership is not None:
            self.round = self._leadership.lease.round
            self._leadership, self.leader = None, None
            self.clock.restart()
        if leader is not None:
            self._on_leader_contact(leader)

    def _become_leader(self) -> None:
        assert self.vote == self.node_id, "a leader has voted for itself"
        assert self.durable_term == self.term, "a leader's term is durable"
        self.move(RoleEvent.VOTE_WON)
        self.leader = self.node_id
        self._elections.end()
        self.clock.has_known_leader = True
        if self.incomplete_log is not None:
            self._stop_recovering(vote=self.node_id)
        self._leadership = Leadership(self)
        self.events.info("became_leader", term=self.term, last_index=self.log.last_index)

    # ── replication ─────────────────────────────────────────────────────────────────────────────────────────

    def _on_append_response(self, from_node: NodeId, message: AppendResponse) -> None:
        if message.term > self.term:
            self._become_follower(RoleEvent.HIGHER_TERM, message.term, None)
        elif self._leadership is not None:
            self._leadership.on_append_response(from_node, message)

    def _on_append_entries(self, from_node: NodeId, message: AppendEntries) -> None:
        if message.term < self.term:
            # Reject with the current term so that the stale leader steps down; otherwise it could lead a
            # minority forever. Do not echo the round: the sender may have restarted and won the *current*
            # term, with rounds counted from 1 again, and would take this for a response to a newer message.
            stale = AppendResponse(self.term, False, Index(0), Term(0), _NO_ROUND)
            self._reply_to_append(from_node, stale)
            return
        self._check_append(from_node, message)
        if message.term > self.term or self.role is not Role.FOLLOWER:
            self._become_follower(RoleEvent.LEADER_HEARD, message.term, from_node)
        else:
            self._on_leader_contact(from_node)
        if not self.log.matches(message.prev_index, message.prev_term):
            self._reject_append(from_node, message)
            return
        verified = Index(message.prev_index + len(message.entries))
        if message.entries:
            assert message.entries[0].index == message.prev_index + 1, "entries follow prev_index"
            assert message.entries[-1].index == verified, "entries must leave no gap"
            truncated = self.log.append_matching(message.entries)
            if truncated is not None:
                self._persists.truncated(truncated)
                self.events.info("log_truncated", term=self.term, from_index=truncated)
            self._follow_memberships(message.entries, truncated)
        self.leader_commit_index = max(self.leader_commit_index, message.commit_index)
        self.log.maybe_commit(min(message.commit_index, verified))
        self._acknowledge(from_node, message, verified)

    def _check_append(self, leader: NodeId, message: AppendEntries) -> None:
        """Raise Contradiction if no correct leader could have sent `message`, whose term is not stale."""
        log = self.log
        if message.term == self.term and self.leader not in (None, leader):
            raise Contradiction("two leaders in one term")
        commit_index = max(log.commit_index, self.earlier_commit_index)
        if message.prev_index > commit_index:
            return
        claimed = [
            (message.prev_index, message.prev_term),
            *((one.index, one.term) for one in message.entries),
        ]
        for index, term in claimed:
            if log.first_index - 1 <= index <= commit_index and log.term(index) != term:
                raise Contradiction("a leader contradicts a committed entry")

    def _reject_append(self, leader: NodeId, message: AppendEntries) -> None:
        hint_index, hint_term = self.log.hint(message.prev_index, message.prev_term)
        self.events.debug("append_rejected", term=self.term, prev_index=message.prev_index, hint=hint_index)
        reply = AppendResponse(self.term, False, Index(0), Term(0), message.round, hint_index, hint_term)
        self._reply_to_append(leader, reply)

    def _acknowledge(self, leader: NodeId, message: AppendEntries, verified: Index) -> None:
        """Reply to a successful AppendEntries. New entries are acknowledged once they are durable. A
        heartbeat is answered immediately, with the index that is already durable."""
        log = self.log
        index = verified if message.entries else min(verified, log.stable_index)
        # Compacted entries were committed, so every leader has them.
        index = max(index, Index(log.first_index - 1))
        reply = AppendResponse(self.term, True, index, log.term(index), message.round)
        self._reply_to_append(leader, reply)

    def _reply_to_append(self, leader: NodeId, reply: AppendResponse) -> None:
        """Queue the AppendEntries response `reply`. It is sent immediately if the current term and the
        entries that it acknowledges are durable. Otherwise it is sent after the pending writes."""
        durable = reply.match_index <= self.log.stable_index and self.durable_term == self.term
        add_reply(self.messages if durable else self.after_persist, leader, reply)

    # ── membership ──────────────────────────────────────────────────────────────────────────────────────────

    def _follow_memberships(self, entries: Sequence[Entry], truncated: Index | None) -> None:
        """Apply the membership changes in the newly appended `entries`.

        If the append overwrote old entries, `truncated` is the first overwritten index. Membership changes in
        the overwritten entries are undone.
        """
        changed = truncated is not None and self.memberships.truncate(truncated)
        for entry in entries:
            if entry.kind is EntryKind.MEMBERSHIP and entry.index > self.memberships.newest_index:
                self.memberships.append(entry.index, decode_membership(entry.payload))
                changed = True
        if changed:
            self.apply_newest_membership()

    # ── recovery after disk loss ────────────────────────────────────────────────────────────────────────────

    def _advance_recovery(self, recovery: DiskLossRecovery) -> None:
        """Finish recovery from disk loss if the other voters' responses show that this member may vote again.
        Otherwise resend the recovery request periodically."""
        held = min(self.log.commit_index, self.log.stable_index)
        if recovery.suffices(self.term, self.leader, held):
            self._stop_recovering(vote=self.leader)  # the lost disk may have held a vote in this term
            self.events.info("recollected", term=self.term, index=held)
            return
        if self.leader is not None and held and recovery.maybe_ask_again():
            self._next_recovery_request_ticked_us = 0
        self._request_recovery(recovery)

    def _advance_incomplete_log(self, incomplete: IncompleteLog) -> None:
        """End the restriction of this member's votes if its log is complete again. Otherwise keep asking the
        other voters."""
        durable = LogPosition(self.log.term(self.log.stable_index), self.log.stable_index)
        if self.leader is not None and incomplete.has_ended(self.term, durable):
            self._stop_recovering(vote=self.vote or self.leader)
        else:
            self._request_recovery(incomplete)

    def _request_recovery(self, recovery: DiskLossRecovery) -> None:
        if self.clock.ticked_us >= self._next_recovery_request_ticked_us:
            self._next_recovery_request_ticked_us = self.clock.ticked_us + self.clock.stickiness_us
            request = RecoveryRequest(self.term, recovery.incarnation)
            self.messages.extend((peer, request) for peer in recovery.others())

    def _stop_recovering(self, vote: NodeId | None) -> None:
        """End recovery from disk loss, and record `vote` as this member's vote in the current term.

        The lost disk may have held a vote in this term, and the recorded vote prevents a second one.
        `has_recovered` becomes true once the vote is durable.
        """
        self.recovery = self.incomplete_log = None
        self.vote = vote
        self._recovery_hard_state = HardState(self.term, vote)
        self.handed_hard_state = HardState(self.handed_hard_state.term, None)  # write it even if unchanged

    def _become_founder(self) -> None:
        """Leave the recovering state, because the bootstrap has shown that the Raft group is new. A member
        without a log starts in that state, since it cannot distinguish a first start from a lost disk."""
        self._accepts_messages = True
        self._stop_recovering(vote=self.node_id)

    def _raise_term(self, term: Term) -> None:
        self._become_follower(RoleEvent.HIGHER_TERM, term, None)

    def _maybe_accept_messages(self, recovery: DiskLossRecovery) -> None:
        """Let a member that lost its disk process Raft messages again, once enough voters have reported their
        terms.

        The member adopts the highest reported term. It has forgotten its own term, and could otherwise accept
        entries from a deposed leader.
        """
        term = recovery.term_known()
        if (
            self._accepts_messages
            or term is None
            or (self.recovering and self.bootstrap is not None and self.bootstrap.may_be_new)
        ):
            return
        self._accepts_messages = True
        if term > self.term:
            self._become_follower(RoleEvent.HIGHER_TERM, term, None)
        self.events.info("listens", term=self.term)

    def _on_recovery_request(self, from_node: NodeId, message: RecoveryRequest) -> None:
        if not message.has_recovered:
            self._recovery_requested_us[from_node] = self.clock.now_us
        if self._leadership is not None and not message.has_recovered:
            self._leadership.on_recovery_request(from_node, message.incarnation)
        # A removed voter must not take this response for the proof that it is a new learner.
        leads_to = self.log.last_index if self.role is Role.LEADER and from_node in self.peers else None
        since = self.memberships.newest_index
        answer = RecoveryResponse(
            self.term,
            message.incarnation,
            leads_to,
            self.recovering or (self.incomplete_log is not None and not self.may_lead()),
            self.membership.voters,
            self.membership.outgoing,
            since,
            since <= self.log.commit_index,
            BootstrapPhase.NONE if self.bootstrap is None else self.bootstrap.phase,
            self.bootstrap is not None and self.bootstrap.seeded,
            LogPosition() if self.recovering else self.last_entry,
        )
        self.messages.append((from_node, answer))

    # ── hard state ──────────────────────────────────────────────────────────────────────────────────────────

    def _take_hard_state(self) -> HardState | None:
        handed = self.handed_hard_state
        if self.term == handed.term and self.vote == handed.vote:
            return None
        self.handed_hard_state = HardState(self.term, self.vote)
        return self.handed_hard_state
