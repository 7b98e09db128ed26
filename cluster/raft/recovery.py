"""Recovery after disk loss: how a member without its log becomes a voter again.

The disk was wiped, or its log was corrupt and was set aside. The member may have voted and acknowledged
entries, and has no record of either. So it is **recovering**: it does not vote, campaign or lead until it can
no longer contradict those votes and acknowledgements. No operator has to remove and re-add it.

**At first it ignores all other Raft messages.** Having forgotten the newer term, it could give a deposed
leader a majority, and that leader would overwrite committed entries. So it first collects terms from enough
voters to intersect every majority that it ever belonged to (`term_known`). It adopts the highest of those
terms, and then follows and acknowledges normally. In a shard of three this needs both other voters, and it
must: one that is down may hold the only remaining copy of an entry.

The member sends `RecoveryRequest` to every other voter. Each responds with its term, and the leader also with
its last index (`RecoveryResponse`). Recovery is complete when, counting only responses to the current
incarnation:

1. **Every** other voter has responded. A candidate's term is durable before it requests votes, so all
   forgotten votes were cast in terms up to the highest reported term, `M`. The exception is its vote for
   itself in a later term. It has not won that election, and nobody else counts that vote.
2. The leader of the member's current term has responded, and that term is at least `M`. The member records a
   vote for that leader, so it can grant votes only in later terms, in which it has never voted.
3. The log up to that leader's last index is committed and locally durable. Every forgotten acknowledgement
   went to a leader of a term up to `M`. So the entry is either in the current leader's log, at or before that
   index, or was never committed.

A leader that sees a new incarnation resets that member's progress (`Leadership.on_recovery_request`).
Otherwise it would keep counting entries that only the lost disk had.

**The membership** may have changed meanwhile. Each response carries its sender's membership. The newest
committed one replaces the member's initial one, and any newer or joint one counts in addition. No change can
be missed: a joint membership needs a majority of the old voters, and enough of those are asked that one of
them knows it.

**A learner** that starts without a log is usually new, and often replaces a voter that is down. It need not
wait for every voter. If the leader lists it as a learner, and a majority confirms that leader's term, then no
vote or acknowledgement of this member has ever counted, because a shard demotes no voter and reuses no id
(`_never_voted`). A node that the leader does not list at all may be a removed voter, and keeps recovering.

**In a group of two** every majority includes the other voter, so that voter has every committed entry. It
gets this member's vote; otherwise there would never be a leader to recover from.

**If several voters are recovering**, their terms are unknown, and do not count for `term_known`. But their
responses satisfy rule 1: a campaign that got a forgotten vote has ended with the candidate's process, and if
it was won, one of the intact voters knows its term. That holds only for terms that are reported afterwards,
so the member asks again with a new incarnation (`maybe_ask_again`). With five voters all four others must
respond, and three of them must be intact.

Compare Chandra et al., "Paxos made live" (2007), 5.1, for a disk that comes back empty, and the recovery
protocol of Viewstamped Replication (Liskov and Cowling 2012, 4.3), whose members have no durable state.
"""

from azimuth.cluster.raft.messages import Membership, RecoveryResponse
from azimuth.cluster.types import Index, NodeId, Term

VOTERS_MIN = 3  # a member sets a corrupt log aside automatically only in a shard with this many voters


class DiskLossRecovery:
    """The recovery state of a Raft member that lost its disk. The member queries the other voters to learn
    when it may safely vote again. `incarnation` identifies this run of its process."""

    def __init__(self, node_id: NodeId, incarnation: int, membership: Membership) -> None:
        """Start recovery from disk loss. `membership` determines which voters are queried first. It comes
        from outside the lost log, so it may be long out of date."""
        self.incarnation = incarnation
        self._node_id = node_id
        self._membership = membership
        self._since = Index(0)
        self._answers: dict[NodeId, RecoveryResponse] = {}
        self._recovering: set[NodeId] = set()  # the voters that have responded while they were recovering
        self._recovering_earlier: set[NodeId] = set()  # those that did so to an earlier incarnation
        self._joins = node_id not in membership.voters | membership.outgoing
        self._never_voted = False

    def on_response(self, from_node: NodeId, answer: RecoveryResponse) -> None:
        """Record a voter's latest response to this member's recovery request. Ignore responses meant for an
        earlier run of this process, and the contents of those from members that are recovering too."""
        if answer.incarnation != self.incarnation:
            return
        if answer.recovering:
            self._recovering.add(from_node)
        else:
            self._answers[from_node] = answer
            self._never_voted |= self._joins and any(map(self._proves_learner, self._answers.values()))

    def maybe_ask_again(self) -> bool:
        """Discard all responses and take a new incarnation if only recovering voters are missing, and return
        whether that was done."""
        missing = self.missing()
        if not missing or not self._recovering.issuperset(missing):
            return False
        self._recovering_earlier |= self._recovering
        self.incarnation += 1
        self._answers.clear()
        return True

    def may_vote_for(self, candidate: NodeId) -> bool:
        """Return whether this member may vote for `candidate` although it is still recovering from disk loss.
        It may only if `candidate` is the only other voter and has kept its log."""
        return self.others() == [candidate] and candidate in self._answers

    def learn(self, membership: Membership, since: Index) -> None:
        """Adopt a newer membership, so that disk loss recovery does not wait for voters that have been
        replaced.

        `membership` must be committed at log index `since`, as reported by a peer, and must not be a joint
        membership. Does nothing if the known membership is at least as new.
        """
        assert not membership.outgoing, "joint"
        if since > self._since:
            self._membership, self._since = membership, since

    def others(self) -> list[NodeId]:
        """Return the other voters that must respond before this member can finish disk loss recovery,
        sorted."""
        return sorted(frozenset().union(*self._groups()))

    def missing(self) -> list[NodeId]:
        """Return the voters that have not responded, sorted."""
        answered = self._answers.keys() | self._recovering_earlier
        return [node for node in self.others() if node not in answered]

    def term_known(self) -> Term | None:
        """Return the highest term that the other voters have reported, or None until enough of them have
        responded.

        Before it lost its disk, this member cannot have acknowledged entries in a higher term.
        """
        if self._never_voted:
            return max(answer.term for answer in self._answers.values())
        if self._joins and not any(map(self._lists_as_voter, self._answers.values())):
            # Otherwise it could be promoted before `_never_voted` is proven, and would then need every voter
            return None
        for others in self._groups():
            majority = (len(others) + 1) // 2 + 1
            if sum(node in self._answers for node in others) <= len(others) - (majority - 1):
                return None
        return max((answer.term for answer in self._answers.values()), default=None)

    def suffices(self, term: Term, leader: NodeId | None, held: Index) -> bool:
        """Return whether recovery from disk loss is complete, so that this member may vote in future terms.

        `term` and `leader` are this member's current term and leader. `held` is the highest log index that is
        both committed and durable on this member.
        """
        if leader is not None and self._never_voted:
            return True
        if leader is None or self.missing() or (self._recovering_earlier and self.term_known() is None):
            return False
        said = self._answers.get(leader)
        if said is None or said.leads_to is None or said.term != term or held < said.leads_to:
            return False
        return all(answer.term <= term for answer in self._answers.values())

    def _lists_as_voter(self, answer: RecoveryResponse) -> bool:
        return self._node_id in answer.voters | answer.outgoing

    def _proves_learner(self, answer: RecoveryResponse) -> bool:
        """Return whether the recovery response `answer` proves that this member has never been a voter.

        The response must come from a leader, and a majority must confirm that leader's term. The leader's
        committed membership must list this member, as `leads_to` shows, but not as a voter.
        """
        if answer.leads_to is None or answer.outgoing or not answer.decided or self._lists_as_voter(answer):
            return False
        confirming = [
            voter
            for voter, other in self._answers.items()
            if voter in answer.voters and other.term <= answer.term
        ]
        return 2 * len(confirming) > len(answer.voters)

    def _groups(self) -> list[frozenset[NodeId]]:
        """Return the voter sets that this member may have belonged to before it lost its disk. The member
        itself is left out of each set."""
        answers = [self._answers[node] for node in sorted(self._answers)]
        decided = [answer for answer in answers if answer.decided and not answer.outgoing and answer.since]
        base, since = self._membership, self._since
        newest = max(decided, key=lambda answer: answer.since, default=None)
        if newest is not None and newest.since > since:
            base, since = Membership(newest.voters), newest.since
        groups = {base.voters, base.outgoing}
        for answer in answers:
            if answer.since > since:
                groups |= {answer.voters, answer.outgoing}
        found = [group - {self._node_id} for group in groups if group]
        return sorted((group for group in found if group), key=sorted)
