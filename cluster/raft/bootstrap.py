"""How a new group forms: once, and only on request.

A member without a log cannot tell a first start from a lost disk. So it starts as recovering (recovery.py),
and is WAITING until the caller passes an operator's request in `ShardHistory`, which makes it EMPTY. The
group then forms in three steps. Each step is durable before it is reported, and each needs an answer from
**every** other voter:

    EMPTY ──all are requested──> PREPARED ──all are prepared──> STARTED ──all have started──> may campaign

1. **PREPARED**: the member stops recovering. If it had voted or acknowledged anything on an earlier disk,
   another voter would have started. Only answers to a question of this process count.
2. **STARTED**: the member raises its term, and from then on prevents step 1 of the others. They are all past
   that step, so a crash cannot leave them waiting for each other. A member that loses its disk now recovers
   from the first leader. This step needs a second request, before which the operator's command records that
   the first one is used up (operations/first_start.py).
3. **The first election** waits until all have started. So once the log has an entry, any one surviving disk
   prevents the group from forming again.

A member that knows that the group had a log reports LOST, and follows only a request that accepts the loss.

A **seed** is a snapshot at index 1 and term 1 that a restore gives to new members. It counts as no log. A
member without the seed votes, but leaves the first election to members that have it.

Learners take no part.
"""

from collections.abc import Callable
from dataclasses import dataclass

from azimuth.cluster.raft.membership import MembershipLog
from azimuth.cluster.raft.messages import (
    BootstrapPhase,
    Membership,
    RecoveryRequest,
    RecoveryResponse,
    RequestVote,
)
from azimuth.cluster.raft.state import RaftState
from azimuth.cluster.types import Index, NodeId, Term

NOT_STARTED = frozenset(BootstrapPhase) - {BootstrapPhase.STARTED, BootstrapPhase.NONE}
_NO_TERM = Term(0)


@dataclass(slots=True)
class ShardHistory:
    """The operator's requests to one process, and what it knows about its group from outside the Raft logs.
    The caller may update the fields at any time."""

    may_prepare: bool = False  # the operator has requested the first start
    may_start: bool = False  # and has used up that request
    formed_before: bool = False  # the group has had a leader
    needs_seed: bool = False  # the group was restored from a snapshot, so it must not start empty
    term: Term = _NO_TERM  # the highest term in which the group is known to have had a leader
    loss_accepted: bool = False  # the operator allows the group to form again


class Bootstrap:
    """The state machine with which one member bootstraps a new Raft group. It is inactive once the member has
    a log entry."""

    def __init__(
        self,
        node: RaftState,
        history: ShardHistory,
        incarnation: int,
        stop_recovering: Callable[[], None],
        raise_term: Callable[[Term], None],
    ) -> None:
        self._node = node
        self._history = history
        self._incarnation = incarnation
        self._stop_recovering, self._raise_term = stop_recovering, raise_term
        self._answers: dict[NodeId, RecoveryResponse] = {}
        self._all_started = False
        self._next_question_ticked_us = 0
        self._logged: tuple[bool, bool, list[NodeId]] | None = None
        self._logged_loss = False
        if self.phase is not BootstrapPhase.NONE:
            node.clock.restart(is_new=True)

    @property
    def seeded(self) -> bool:
        log = self._node.log
        return (log.first_index, log.last_index, log.last_term) == (2, 1, 1)

    @property
    def phase(self) -> BootstrapPhase:
        node, history = self._node, self._history
        if node.is_learner or (node.log.last_index and not self.seeded):
            return BootstrapPhase.NONE
        if node.durable_term > node.log.last_term:
            return BootstrapPhase.STARTED
        if history.formed_before and not history.loss_accepted:
            return BootstrapPhase.LOST
        if node.has_recovered:
            return BootstrapPhase.PREPARED
        return BootstrapPhase.EMPTY if history.may_prepare else BootstrapPhase.WAITING

    @property
    def may_campaign(self) -> bool:
        return self.phase is BootstrapPhase.NONE or (self._all_started and not self.lacks_seed)

    @property
    def lacks_seed(self) -> bool:
        """Whether the Raft group is being restored from a snapshot that this member does not have."""
        history = self._history
        expected = history.needs_seed and not history.loss_accepted
        return not self.seeded and (expected or any(answer.seeded for answer in self._answers.values()))

    @property
    def may_be_new(self) -> bool:
        """Whether the Raft group may be new, because no voter is known to have started it.

        True if this member and every voter that has answered are in a phase of NOT_STARTED. A group that has
        lost all its logs can meet this condition too.
        """
        return {self.phase, *(answer.phase for answer in self._answers.values())} <= NOT_STARTED

    def missing(self) -> list[NodeId]:
        """Return the other voters that have not reported their bootstrap phase yet, sorted."""
        return [voter for voter in self._others() if voter not in self._answers]

    def on_membership(self, membership: Membership) -> None:
        """Replace the configured members of a voter without a log by a `membership` that the group has
        committed. If all logs are lost, the group then forms again with its last voters."""
        node = self._node
        if not node.log.last_index and node.node_id in membership.voters and membership != node.membership:
            self._history.formed_before = True
            node.memberships = MembershipLog(membership, Index(0))
            node.apply_newest_membership()
            self._answers.clear()  # some may be from former members

    def on_answer(self, from_node: NodeId, answer: RecoveryResponse) -> None:
        """Record the bootstrap phase that `from_node` reports, and take the next bootstrap step if possible.
        The sender need not be a known voter, because it may have joined after this member's configuration was
        written."""
        if answer.incarnation != self._incarnation:
            return
        self._answers[from_node] = answer
        if answer.phase is BootstrapPhase.NONE and answer.term and not answer.recovering:
            self._history.formed_before = True  # still known if that voter loses its disk, too
            if self._node.recovering and self.phase in NOT_STARTED and not self._logged_loss:
                self._logged_loss = True
                self._node.events.error("disk_lost", recovering=True)
        self._advance()

    def on_request_vote(self, request: RequestVote) -> None:
        """Allow this member to campaign, because another member's vote request proves that the bootstrap is
        complete.

        A candidate requests votes only after every voter has finished bootstrapping. So this member need not
        wait for a voter that has since gone down. The request counts only if the candidate's last log index
        equals this member's.
        """
        if request.last_index == self._node.log.last_index:
            self._all_started = True

    def tick(self) -> None:
        """Take the next bootstrap step if possible, and ask the other voters for their bootstrap phase once
        per heartbeat interval."""
        node = self._node
        if self.may_campaign or (node.recovering and not self.may_be_new):
            return
        self._advance()
        if node.clock.ticked_us >= self._next_question_ticked_us:
            self._next_question_ticked_us = node.clock.ticked_us + node.config.heartbeat_ms * 1000
            question = RecoveryRequest(node.term, self._incarnation, has_recovered=not node.recovering)
            node.messages.extend((voter, question) for voter in self._others())
            self._log_progress()

    def _advance(self) -> None:
        node, phase = self._node, self.phase
        if phase is BootstrapPhase.NONE:
            return
        everyone = {phase, *(answer.phase for answer in self._answers.values())}
        all_answered = not self.missing()
        if node.recovering:
            is_new = all_answered and everyone <= {BootstrapPhase.EMPTY, BootstrapPhase.PREPARED}
            if is_new and node.term == node.log.last_term:
                node.events.info("bootstrap_prepared")
                self._stop_recovering()
        elif phase is not BootstrapPhase.STARTED:
            all_prepared = all_answered and everyone == {BootstrapPhase.PREPARED}
            may_start = (all_prepared and self._history.may_start) or BootstrapPhase.STARTED in everyone
            if may_start and node.term == node.log.last_term:
                terms = (answer.term for answer in self._answers.values())
                self._raise_term(max(Term(node.term + 1), self._history.term, *terms))
        elif all_answered and not everyone & NOT_STARTED and not self._all_started:
            self._all_started = True
            node.events.info("bootstrap_complete", term=node.term)
            if node.config.preferred:
                node.clock.elapsed_us = node.clock.timeout_us

    def _log_progress(self) -> None:
        phases = {self.phase, *(answer.phase for answer in self._answers.values())}
        missing = self.missing()
        is_lost = not missing and BootstrapPhase.LOST in phases and phases <= NOT_STARTED
        is_waiting = self.phase is BootstrapPhase.WAITING and self.may_be_new
        if (is_lost, is_waiting, missing) == self._logged:
            return
        self._logged = is_lost, is_waiting, missing
        if is_lost:
            self._node.events.error("all_logs_lost", see="docs/operate/lost-shard.md")
        elif missing:
            self._node.events.info("bootstrap_waiting", voters=missing)
        if is_waiting and not is_lost:
            self._node.events.info(
                "waiting_for_first_start",
                if_new="run `azimuth init` once all nodes run",
                otherwise="check that the volume is mounted, and see docs/operate/lost-shard.md",
            )

    def _others(self) -> list[NodeId]:
        return sorted(self._node.membership.voters - {self._node.node_id})
