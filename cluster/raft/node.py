"""One member of one Raft group, sans-IO: messages and time in, a `Ready` out.

Here are the changes of role, what a follower does (3.5), and what is to be done outside. Term, vote, log and
membership are in state.py; how a member comes to lead, in elections.py; what exists only while it does, in
raft/leader/leadership.py.

Rules worth knowing before reading on
* **Promise and patience** decide which member may be elected when: election_clock.py.
* **Durable before said.** Nothing that speaks of our term, vote or log leaves before it is durable, with two
  exceptions that are safe: a leader's AppendEntries (10.2.1; it counts itself only at stable_index) and
  pre-votes (they promise nothing).
* **Prompt.** A reply that is already true leaves at once. A heartbeat is answered with what is durable *now*,
  so a slow disk does not cost the leader its lease.
* **Lost messages** are found by heartbeats, see raft/leader/progress.py.
* **News.** Followers hear of a commit with the next entries; if there are none, with a heartbeat: at once
  after a pause, else with the next tick.
* **Memory.** A member whose disk was lost is `recovering`: no votes until it has learned what it may have
  promised (recovery.py). A new member starts the same way, until its group has formed (bootstrap.py).
* **Membership** is what the log says (membership.py). A leader that is to go does not finish the change: it
  hands over first (`must_hand_over`), so that the leader always votes.

Left out: sending snapshots (a peer that needs one is put into SNAPSHOT and gets heartbeats; the sender is
cluster/shard/snapshot/transfer.py), forwarding of proposals (clients are redirected instead).
"""

import random
from collections.abc import Callable, Collection, Sequence
from typing import assert_never

from azimuth.cluster.errors import NotLeader
from azimuth.cluster.raft import invariants
from azimuth.cluster.raft.bootstrap import Bootstrap, ShardHistory
from azimuth.cluster.raft.config import RaftConfig
from azimuth.cluster.raft.election_clock import GRACE_US_MAX
from azimuth.cluster.raft.elections import Elections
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
_NO_ROUND = 0  # no message has it


class RaftNode(RaftState):
    """The core. Not thread-safe; every method returns at once. Times are microseconds of one monotonic
    clock."""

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
        """Starts as a follower with what `storage` holds. `applied`: everything up to there is in a snapshot
        and is not handed out again. `membership`: what holds until the log says otherwise behind `applied`;
        `membership_index`: of the entry that said so, as far as that is known. `recovering`: see
        recovery.py. `history`: see bootstrap.py; without it the caller has formed the group, by starting
        its members as not recovering. ValueError if `membership` has no voter."""
        memberships = MembershipLog(membership, membership_index)
        super().__init__(node_id, memberships, config, storage, applied, rng, now_us, log)
        self.reclaim: Callable[[], None] | None = (
            None  # while the log is lent (native_handoff.py): what takes it back …
        )
        self.native_lease_until_us: Callable[[], int] = lambda: 0  # … and until when we lead for certain
        self.leader_commit_index = Index(0)  # highest that any leader told in this life of ours
        self._elections = Elections(self, self._become_leader, self._become_follower)
        self._leadership: Leadership | None = None  # while it leads
        self._persists = PersistQueue()
        self._next_recovery_request_ticked_us = 0
        self._listens = not recovering  # False: a sender may have been replaced long ago
        self._recollected: HardState | None = None  # what ends recovering, once it is durable
        self.has_recovered = not recovering
        incarnation = rng.getrandbits(61) + 1 if recovering or history is not None else 0
        if recovering:
            self.recovery = DiskLossRecovery(node_id, incarnation, self.membership)
        self.bootstrap: Bootstrap | None = None
        if history is not None:
            self.bootstrap = Bootstrap(self, history, incarnation, self._become_founder, self._raise_term)

    # ── what callers look at ────────────────────────────────────────────────────────────────────────────────

    @property
    def is_leader(self) -> bool:
        return self.role is Role.LEADER

    def membership_at(self, index: Index) -> tuple[Index, Membership]:
        """What held when that entry was the last, and the index of the entry that says it. Not asked for
        anything before what it was last asked for, or was in a snapshot at the start."""
        self.memberships.forget(index)
        return self.memberships.at(index)

    @property
    def inherited_committed(self) -> bool:
        """Of a leader: everything in its log that is of earlier terms is committed."""
        leadership = self._leadership
        return leadership is not None and self.log.commit_index >= leadership.noop_index - 1

    @property
    def waits_for_snapshot(self) -> list[NodeId]:
        """Of a leader: the peers whose next entry is no longer in its log, sorted."""
        progress = {} if self._leadership is None else self._leadership.progress
        return [peer for peer, each in progress.items() if each.state is ProgressState.SNAPSHOT]

    @property
    def first_index(self) -> Index:
        """The oldest entry that can be read."""
        return self.log.first_index

    @property
    def commit_index(self) -> Index:
        return self.log.commit_index

    @property
    def last_index(self) -> Index:
        return self.log.last_index

    @property
    def stable_index(self) -> Index:
        """Highest index up to which our present log is durable here."""
        return self.log.stable_index

    @property
    def transferring_to(self) -> NodeId | None:
        """The target of the leadership transfer; proposals are refused meanwhile."""
        transfer = None if self._leadership is None else self._leadership.transfer
        return None if transfer is None else transfer.to

    def entries(self, low: Index, high: Index, bytes_max: int) -> Sequence[Entry]:
        """Entries low … high inclusive, cut after `bytes_max` payload bytes but never empty if low exists."""
        return self.log.entries(low, high, bytes_max)

    def term_at(self, index: Index) -> Term:
        """Term of an entry; 0 for index 0. KeyError if it is not (or no longer) in the log."""
        return self.log.term(index)

    def match_indexes(self) -> dict[NodeId, Index]:
        """How far each member's log is known durable and equal to ours. Of a follower: only itself."""
        progress = {} if self._leadership is None else self._leadership.progress
        known = {peer: each.match_index for peer, each in progress.items()}
        return {self.node_id: self.log.stable_index, **known}

    @property
    def memory_bytes(self) -> int:
        """What the log takes: up to `cache_bytes_max`, and whatever our own disk has not written yet."""
        return self.log.memory_bytes

    def lease_valid(self, now_us: int) -> bool:
        """May a leader answer reads at `now_us` without asking anyone? Check it *after* the read was
        executed.

        False for the rest of a term in which a transfer got as far as TimeoutNow and was then given up
        (raft/leader/lease.py says why): a caller that finds it False asks `read_round` instead, which works
        in every term and renews the lease where there is one.
        """
        return self.lease_until_us() > now_us

    def lease_until_us(self) -> int:
        """Up to then `lease_valid`, unless something happens here before; 0 if it is not now."""
        if self._leadership is None:
            return 0
        return self._leadership.lease_until_us() if self.reclaim is None else self.native_lease_until_us()

    def read_round(self) -> int:
        """Begin a ReadIndex (6.4): the round that a message sent from now on will have. Sends heartbeats at
        once, or, while those of an earlier read are under way, as soon as they are answered: many reads share
        them. NotLeader if we are not."""
        leadership = self._led()
        self.reclaim_log()
        return leadership.read_round()

    def read_confirmed(self, round_: int) -> bool:
        """A quorum has answered a message of `round_` or later, and this term's no-op is committed. Never for
        a round of an earlier term of ours."""
        return self._leadership is not None and self._leadership.read_confirmed(round_)

    def check_invariants(self) -> None:
        """AssertionError if any of the numbered invariants in invariants.py is broken."""
        invariants.check(self, self._leadership)

    # ── what callers do ─────────────────────────────────────────────────────────────────────────────────────

    def quiesce_us(self) -> int:
        """How long no tick is needed, if nothing is heard and nothing proposed meanwhile; 0: as long as
        usual. A caller that then gets a message ticks before `step`."""
        if self._leadership is not None:
            return self._leadership.quiesce_us()
        if self.role is Role.FOLLOWER and self.leader is not None and self.recovery is None:
            beat_us = self.config.heartbeat_ms * 1000 + self.clock.tick_us  # its next heartbeat comes first
            return max(0, min(beat_us, self.clock.timeout_us - self.clock.elapsed_us))
        return 0

    def tick(self, now_us: int, quiesced_us: int = 0) -> None:
        """Time passes. Call about every `tick_ms`, or after a rest as long as `quiesce_us` said."""
        clock = self.clock
        ticked_us = clock.tick(now_us, quiesced_us)
        if self.reclaim is not None:
            return
        if self._leadership is not None:
            if not self._leadership.tick():
                self._become_follower(RoleEvent.QUORUM_LOST, self.term, None)
            return
        if self.recovery is not None:
            self._recollect(self.recovery)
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
        """A message from `from_node` came in, not later than `now_us`: promises are counted from there."""
        self.reclaim_log()
        self.clock.see(now_us)
        if not self._listens and not isinstance(message, (RecoveryRequest, RecoveryResponse)):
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
                if self.recovery is not None:
                    self.recovery.hear(from_node, message)
                    self._maybe_listen(self.recovery)
            case _:
                assert_never(message)

    def propose(self, kind: EntryKind, payload: bytes) -> Index:
        """Append an entry and replicate it with the next Ready. It is decided when `commit_index` passes the
        index returned *and* `term_at` it is still this term. NotLeader if we are not, or while leadership is
        being transferred."""
        assert kind is not EntryKind.MEMBERSHIP, "see change_membership"
        leadership = self._led()
        if leadership.transfer is not None:
            raise NotLeader(f"{self.node_id} is handing over to {leadership.transfer.to}")
        self.reclaim_log()
        return leadership.append(kind, payload)

    def _led(self) -> Leadership:
        if self._leadership is None:
            raise NotLeader(f"{self.node_id} is {self.role.value} in term {self.term}")
        return self._leadership

    def change_membership(self, wanted: Membership) -> Index:
        """Begin to go over to `wanted`, which is not joint; returns the index of the first entry of the
        change. It is over when a membership that is not joint is committed. NotLeader as `propose`;
        ValueError, with the reason as text, if it cannot be begun (the rules of membership.py)."""
        assert not wanted.outgoing, "a change ends with one set of voters"
        if self._leadership is None or self._leadership.transfer is not None:
            raise NotLeader(f"{self.node_id} cannot change members: it does not lead, or hands over")
        self.reclaim_log()
        return self._leadership.change_membership(wanted)

    def learn_membership(self, membership: Membership, index: Index) -> None:
        """A peer says that this one, which is not joint, is committed since that entry. Only a member that
        has lost its log makes use of it: it needs to know which members to ask."""
        if self.recovery is not None:
            self.recovery.learn(membership, index)

    def has_caught_up(self, peer: NodeId) -> bool:
        """Of a leader: it answers, and all that it lacks is on its way to it (4.2.1)."""
        return self._leadership is not None and self._leadership.has_caught_up(peer)

    def answering(self) -> list[NodeId]:
        """Of a leader: the peers that have answered within a promise."""
        leadership = self._leadership
        return [] if leadership is None else [peer for peer in self.peers if leadership.answers(peer)]

    def successors(self) -> list[NodeId]:
        """Of a leader: the voters that answer and could take over in time, the most caught up first."""
        return [] if self._leadership is None else self._leadership.successors()

    def transfer(self, to: NodeId | None, now_us: int, avoid: Collection[NodeId] = ()) -> NodeId:
        """Hand leadership to `to`, or to the most caught-up voter, one of `avoid` only if there is no member
        besides them; returns the target. Given up after one election timeout. The lease ends here, proposals
        are refused until it is decided. ValueError, with the reason as text, if it cannot be begun."""
        self.reclaim_log()
        self.clock.see(now_us)
        if self._leadership is None:
            raise ValueError(f"{self.node_id} is not the leader")
        return self._leadership.hand_over(to, avoid)

    def extend_election_timeout(self, with_node: NodeId) -> None:
        """Something large is on its way from there. If that is our leader, it lives."""
        if with_node == self.leader:
            self.clock.elapsed_us = 0

    def grant_grace(self, member: NodeId, grace_us: int, now_us: int) -> None:
        """That member, perhaps this one, may be silent for so long. A follower waits for its leader only; a
        leader waits longer for answers and for its disk."""
        if member == self.leader or (self.is_leader and member in self.peers):
            self.clock.grace_until_us = max(self.clock.grace_until_us, now_us + min(grace_us, GRACE_US_MAX))

    def end_grace(self, member: NodeId) -> None:
        """It is not a busy leader: it asks for votes, or its connection has closed."""
        if member == self.leader:
            self.clock.grace_until_us = 0

    def persisted(self, token: PersistToken, now_us: int) -> None:
        """The write of `token`'s Ready and all earlier ones are durable and can be read through the
        storage."""
        self.clock.see(now_us)
        hard_state, stable_index = self._persists.pop(token)
        if hard_state is not None:
            self.durable_term = hard_state.term
            recollected = self._recollected
            if recollected is not None and (hard_state.term > recollected.term or hard_state == recollected):
                self._recollected, self.has_recovered = None, True
        if stable_index:
            self.log.stable_to(stable_index)
        if self._leadership is not None:
            self._leadership.maybe_commit()
        elif self.role is Role.CANDIDATE and self.durable_term == self.term:
            self._elections.record_vote(self.node_id, granted=True)

    def has_ready(self) -> bool:
        """Is there anything to take out? May be True once too often, never too seldom."""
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
        """Take out everything to be done; see `Ready` for what and in which order."""
        if self._leadership is not None and self._leadership.send_wanted:
            self._leadership.send_appends()
        hard_state = self._take_hard_state()
        new_entries = self.log.hand_out()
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

    def final_heartbeats(self) -> list[tuple[NodeId, Message]]:
        """Of a leader that is not driven any more: or its followers would hear of its last commit only from
        the next one."""
        if self._leadership is None:
            return []
        for progress in self._leadership.progress.values():
            progress.heartbeat_due = True
        self._leadership.send_appends()
        return self.messages

    def reclaim_log(self) -> None:
        """The log is needed here."""
        if self.reclaim is not None:
            self.reclaim()
            assert self.reclaim is None, "it was not given back"

    def _hear_leader(self, leader: NodeId) -> None:
        """A leader of our term spoke: be patient, and keep the promise from now on."""
        self._elections.on_leader_heard()
        self.clock.hear_leader(self.clock.now_us, 0)
        if not self.clock.heard_of_leader:
            # The first timeout was drawn for a new group (`preferred`, `yield_ms`); from now on it is the
            # usual one.
            self.clock.heard_of_leader = True
            self.clock.draw_timeout()
        if self.leader != leader:
            assert self.leader is None, "two leaders in one term"
            self.leader = leader
            self.events.info("leader_known", term=self.term, leader=leader)

    # ── roles ───────────────────────────────────────────────────────────────────────────────────────────────

    def _become_follower(self, event: RoleEvent, term: Term, leader: NodeId | None) -> None:
        """`leader`: the member that made us follow, if that is known."""
        was = self.role
        self.move(event)
        if term > self.term:
            self.set_term(term, None)
        if was is not Role.FOLLOWER:
            again = event is RoleEvent.PRE_VOTE_LOST and self._elections.repeats_itself
            tell = self.events.debug if again else self.events.info
            tell("became_follower", term=self.term, was=was.value, why=event.value)
            self._elections.end()
        if event is RoleEvent.PRE_VOTE_LOST and not self.config.reluctant:
            self.clock.ask_again_soon()  # a voter's promise may outlast our patience by a little
        if self._leadership is not None:
            self.round = self._leadership.lease.round
            self._leadership, self.leader = None, None
            self.clock.restart()
        if leader is not None:
            self._hear_leader(leader)

    def _become_leader(self) -> None:
        assert self.vote == self.node_id, "a leader has voted for itself"
        assert self.durable_term == self.term, "a leader's term is durable"
        self.move(RoleEvent.VOTE_WON)
        self.leader = self.node_id
        self._elections.end()
        self.clock.heard_of_leader = True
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
            # It must learn that its time is over, or it would lead a minority for ever and we could not
            # follow it. This answers no round: the sender may lead *our* term by now, in a new life whose
            # rounds began anew, and would take it for an answer to what it has sent since.
            stale = AppendResponse(self.term, False, Index(0), Term(0), _NO_ROUND)
            self._reply_to_append(from_node, stale)
            return
        assert message.term > self.term or self.role is not Role.LEADER, "two leaders in one term"
        if message.term > self.term or self.role is not Role.FOLLOWER:
            self._become_follower(RoleEvent.LEADER_HEARD, message.term, from_node)
        else:
            self._hear_leader(from_node)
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

    def _reject_append(self, leader: NodeId, message: AppendEntries) -> None:
        hint_index, hint_term = self.log.hint(message.prev_index, message.prev_term)
        self.events.debug("append_rejected", term=self.term, prev_index=message.prev_index, hint=hint_index)
        reply = AppendResponse(self.term, False, Index(0), Term(0), message.round, hint_index, hint_term)
        self._reply_to_append(leader, reply)

    def _acknowledge(self, leader: NodeId, message: AppendEntries, verified: Index) -> None:
        """Entries are acknowledged when they are durable. A heartbeat is answered at once, with what is
        durable already."""
        log = self.log
        index = verified if message.entries else min(verified, log.stable_index)
        # Compacted entries were committed: every leader has them, up to where our snapshot ends.
        index = max(index, Index(log.first_index - 1))
        reply = AppendResponse(self.term, True, index, log.term(index), message.round)
        self._reply_to_append(leader, reply)

    def _reply_to_append(self, leader: NodeId, reply: AppendResponse) -> None:
        """At once if what it says is durable already: our term and the log up to match_index."""
        durable = reply.match_index <= self.log.stable_index and self.durable_term == self.term
        add_reply(self.messages if durable else self.after_persist, leader, reply)

    # ── membership ──────────────────────────────────────────────────────────────────────────────────────────

    def _follow_memberships(self, entries: Sequence[Entry], truncated: Index | None) -> None:
        """These are in our log now, and what stood from `truncated` on is not."""
        changed = truncated is not None and self.memberships.truncate(truncated)
        for entry in entries:
            if entry.kind is EntryKind.MEMBERSHIP and entry.index > self.memberships.newest_index:
                self.memberships.append(entry.index, decode_membership(entry.payload))
                changed = True
        if changed:
            self.go_by_newest_membership()

    # ── a memory that was lost ──────────────────────────────────────────────────────────────────────────────

    def _recollect(self, recovery: DiskLossRecovery) -> None:
        """Ask again now and then; vote again when the answers suffice."""
        held = min(self.log.commit_index, self.log.stable_index)
        if recovery.suffices(self.term, self.leader, held):
            self._stop_recovering(vote=self.leader)  # in this term we may have voted for any candidate
            self.events.info("recollected", term=self.term, index=held)
        elif self.clock.ticked_us >= self._next_recovery_request_ticked_us:
            self._next_recovery_request_ticked_us = self.clock.ticked_us + self.clock.stickiness_us
            request = RecoveryRequest(self.term, recovery.incarnation)
            self.messages.extend((peer, request) for peer in recovery.others())

    def _stop_recovering(self, vote: NodeId | None) -> None:
        """Use up the vote of this term. `has_recovered` becomes true when that is durable."""
        self.recovery = None
        self.vote = vote
        self._recollected = HardState(self.term, vote)
        self.handed_hard_state = HardState(self.handed_hard_state.term, None)  # write it even if unchanged

    def _become_founder(self) -> None:
        """Stop recovering, because the group is new and there is nothing to recover."""
        self._listens = True
        self._stop_recovering(vote=self.node_id)

    def _raise_term(self, term: Term) -> None:
        self._become_follower(RoleEvent.HIGHER_TERM, term, None)

    def _maybe_listen(self, recovery: DiskLossRecovery) -> None:
        """Once we know a term that no deposed leader can have."""
        term = recovery.term_known()
        if self._listens or term is None or (self.bootstrap is not None and self.bootstrap.may_be_new):
            return
        self._listens = True
        if term > self.term:
            self._become_follower(RoleEvent.HIGHER_TERM, term, None)
        self.events.info("listens", term=self.term)

    def _on_recovery_request(self, from_node: NodeId, message: RecoveryRequest) -> None:
        if self._leadership is not None and not message.has_recovered:
            self._leadership.on_recovery_request(from_node, message.incarnation)
        leads_to = self.log.last_index if self.role is Role.LEADER else None
        since = self.memberships.newest_index
        answer = RecoveryResponse(
            self.term,
            message.incarnation,
            leads_to,
            self.recovering,
            self.membership.voters,
            self.membership.outgoing,
            since,
            since <= self.log.commit_index,
            BootstrapPhase.NONE if self.bootstrap is None else self.bootstrap.phase,
            self.bootstrap is not None and self.bootstrap.seeded,
        )
        self.messages.append((from_node, answer))

    # ── hard state ──────────────────────────────────────────────────────────────────────────────────────────

    def _take_hard_state(self) -> HardState | None:
        handed = self.handed_hard_state
        if self.term == handed.term and self.vote == handed.vote:
            return None
        self.handed_hard_state = HardState(self.term, self.vote)
        return self.handed_hard_state
