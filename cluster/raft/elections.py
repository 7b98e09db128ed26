"""Elections (3.4) with pre-votes (9.6): requesting, granting and counting votes.

The term, the vote and the role are stored in state.py.
"""

from collections.abc import Callable

from azimuth.cluster.raft.messages import RequestVote, TimeoutNow, VoteResponse
from azimuth.cluster.raft.quorum import VoteResult
from azimuth.cluster.raft.roles import Role, RoleEvent
from azimuth.cluster.raft.state import RaftState
from azimuth.cluster.types import NodeId, Term


class Elections:
    def __init__(
        self,
        node: RaftState,
        become_leader: Callable[[], None],
        become_follower: Callable[[RoleEvent, Term, NodeId | None], None],
    ) -> None:
        self._become_leader, self._become_follower = become_leader, become_follower
        self._node = node
        self._request: RequestVote | None = None  # the request of the current campaign
        self._next_request_ticked_us = 0
        self._votes: dict[NodeId, bool] = {}  # responses in the current campaign
        self._failed_campaigns = 0  # consecutive failed campaigns; only the first is logged at info
        self._yielded_to: set[NodeId] = set()  # since the last message from a leader
        self._unanswered_terms = 0  # consecutive terms in which this candidate neither won nor lost

    @property
    def is_retrying(self) -> bool:
        return self._failed_campaigns > 1

    def on_leader_heard(self) -> None:
        self._failed_campaigns = self._unanswered_terms = 0
        self._yielded_to.clear()

    def on_term_durable(self) -> None:
        """Give the current election more time if this member's disk needed an election timeout to store the
        term. The other votes may be as slow, and a new campaign would depose the winner."""
        node, clock = self._node, self._node.clock
        took_us = clock.ticked_us - node.unsynced_term_ticked_us
        if node.leader is None and took_us >= clock.stickiness_us:
            clock.extend_timeout(min(took_us, clock.timeout_max_us))

    def end(self) -> None:
        """Discard the state of the current campaign."""
        self._votes, self._request = {}, None

    def on_timeout(self) -> None:
        node = self._node
        node.restart_clock()
        node.leader = None
        if not node.may_lead():
            return
        if node.durable_term != node.term:
            # The current term is not durable yet. A member with a stalled disk cannot win, and each further
            # term that it started would depose candidates whose disks work.
            node.events.debug("campaign_withheld", term=node.term, durable_term=node.durable_term)
            return
        if node.role is Role.CANDIDATE:
            self._unanswered_terms += 1
        node.move(RoleEvent.ELECTION_TIMEOUT)
        self._votes = {}
        self._failed_campaigns += 1
        log_event = node.events.info if self._failed_campaigns == 1 else node.events.debug
        log_event("became_pre_candidate", term=node.term)
        self._ask(Term(node.term + 1), pre_vote=True, transfer=False)
        self.record_vote(node.node_id, granted=True)

    def _become_candidate(self, event: RoleEvent) -> None:
        node = self._node
        node.move(event)
        node.set_term(Term(node.term + 1), node.node_id)
        # Extend the timeout after undecided terms. Otherwise votes that take longer than the timeout would
        # always arrive too late, while each of them resets its voter's election timer.
        node.clock.extend_timeout(self._unanswered_terms * node.clock.timeout_max_us)
        self._votes = {}  # the candidate's own vote counts once it is durable; see `RaftNode.persisted`
        self._failed_campaigns = 0
        transfer = node.campaigned_by_transfer = event is RoleEvent.TIMEOUT_NOW
        node.events.info("became_candidate", term=node.term, transfer=transfer)
        self._ask(node.term, pre_vote=False, transfer=transfer)

    def _ask(self, term: Term, *, pre_vote: bool, transfer: bool) -> None:
        node = self._node
        request = RequestVote(term, node.log.last_index, node.log.last_term, pre_vote, transfer)
        # A real request waits until the candidate's own vote, and the log that it advertises, are durable.
        queue = node.messages if pre_vote else node.after_persist
        queue.extend((peer, request) for peer in node.peers if peer in node.quorum.voters)
        self._request = request
        self._next_request_ticked_us = node.clock.ticked_us + node.config.heartbeat_ms * 1000

    def tick(self) -> None:
        """Resend the vote request, once per heartbeat interval, to voters that have not responded (Raft
        thesis 3.4)."""
        node, request = self._node, self._request
        if request is None or node.clock.ticked_us < self._next_request_ticked_us:
            return
        self._next_request_ticked_us = node.clock.ticked_us + node.config.heartbeat_ms * 1000
        if request.pre_vote or node.durable_term == node.term:
            voters, votes = node.quorum.voters, self._votes
            silent = [peer for peer in node.peers if peer in voters and peer not in votes]
            node.messages.extend((peer, request) for peer in silent)

    def record_vote(self, voter: NodeId, *, granted: bool) -> None:
        """Count a vote in the current campaign, and change role if it decides the election. Only a voter's
        first response counts."""
        node = self._node
        self._votes.setdefault(voter, granted)
        result = node.quorum.vote(self._votes)
        pre_vote = node.role is Role.PRE_CANDIDATE
        if result is VoteResult.WON and pre_vote:
            self._become_candidate(RoleEvent.PRE_VOTE_WON)
        elif result is VoteResult.WON:
            self._unanswered_terms = 0
            self._become_leader()
        elif result is VoteResult.LOST:
            event = RoleEvent.PRE_VOTE_LOST if pre_vote else RoleEvent.VOTE_LOST
            self._become_follower(event, node.term, None)

    def on_request_pre_vote(self, from_node: NodeId, message: RequestVote) -> None:
        node = self._node
        could_lead = node.log.is_up_to_date(message.last_index, message.last_term)
        may_vote = node.may_vote_for(from_node, message)
        granted = message.term > node.term and may_vote and not node.is_leader_sticky() and could_lead
        if node.config.reluctant and not could_lead and not node.is_leader_sticky():
            # The candidate needs this member's entries, and only a leader can send them. So drop the extra
            # delay.
            node.clock.timeout_us = min(node.clock.timeout_us, node.clock.timeout_max_us)
        term = message.term if granted else node.term
        node.messages.append((from_node, VoteResponse(term, granted, pre_vote=True)))
        if granted and node.role is Role.PRE_CANDIDATE and from_node not in self._yielded_to:
            is_ahead = (message.last_term, message.last_index) != (node.log.last_term, node.log.last_index)
            if is_ahead or from_node < node.node_id:
                self._yield_to(from_node)

    def _yield_to(self, rival: NodeId) -> None:
        """Abandon this member's pre-vote campaign in favor of a rival candidate, to avoid a split vote.

        A member does this only once for each rival until it next hears from a leader. The rival may be
        unable to receive votes, and yielding to it every time would prevent any election.
        """
        node = self._node
        self._yielded_to.add(rival)
        self._become_follower(RoleEvent.VOTE_GRANTED, node.term, None)
        node.restart_clock()

    def on_request_vote(self, from_node: NodeId, message: RequestVote) -> None:
        node = self._node
        if message.term >= node.term and node.is_leader_sticky() and not message.transfer:
            # Do not adopt the term either: a node that cannot win must not depose a working leader (4.2.3).
            node.events.debug("vote_withheld", term=node.term, candidate=from_node)
            return
        if message.term > node.term:
            self._become_follower(RoleEvent.HIGHER_TERM, message.term, None)
        granted = (
            message.term == node.term
            and node.may_vote_for(from_node, message)
            and node.vote in (None, from_node)
            and node.log.is_up_to_date(message.last_index, message.last_term)
        )
        if granted and node.vote is None:
            # Only for the first request: a candidate that cannot receive responses would otherwise keep
            # resetting the election timer.
            self._become_follower(RoleEvent.VOTE_GRANTED, node.term, None)
            node.vote = from_node
            node.clock.elapsed_us = 0
            node.events.info("vote_granted", term=node.term, candidate=from_node)
        node.after_persist.append((from_node, VoteResponse(node.term, granted)))

    def on_pre_vote_response(self, from_node: NodeId, message: VoteResponse) -> None:
        node = self._node
        if not message.granted and message.term > node.term:
            asked = node.role is Role.PRE_CANDIDATE
            self._become_follower(RoleEvent.HIGHER_TERM, message.term, None)
            if asked:  # a retry in the new term may win, and a reluctant member has already waited
                node.clock.shorten_timeout()
        elif node.role is Role.PRE_CANDIDATE and (not message.granted or message.term == node.term + 1):
            self.record_vote(from_node, granted=message.granted)

    def on_vote_response(self, from_node: NodeId, message: VoteResponse) -> None:
        node = self._node
        if message.term > node.term:
            self._become_follower(RoleEvent.HIGHER_TERM, message.term, None)
        elif node.role is Role.CANDIDATE and message.term == node.term:
            self.record_vote(from_node, granted=message.granted)

    def on_timeout_now(self, from_node: NodeId, message: TimeoutNow) -> None:
        node = self._node
        cannot = not node.may_lead()
        if message.term < node.term or cannot or node.role is Role.LEADER:
            node.events.debug("timeout_now_ignored", term=node.term, from_node=from_node)
            return
        if message.term > node.term or node.role is not Role.FOLLOWER:
            self._become_follower(RoleEvent.LEADER_HEARD, message.term, from_node)
        self._become_candidate(RoleEvent.TIMEOUT_NOW)
