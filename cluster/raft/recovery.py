"""How a member that lost its memory becomes a voter again.

A disk was wiped, or the log on it cannot be trusted and was put aside. Such a member may have voted, and may
have acknowledged entries, and knows of neither. So it is **recovering**: it grants no vote, asks for none,
and does not lead, until nothing that it ever promised can be broken any more. No other member has to notice,
and no operator has to remove and add it.

**At first it does not even listen.** A leader that was replaced and does not know it yet would find in us,
that have forgotten the newer term, the majority that it lacks, and commit over what we had committed with
others. So first so many others must have named their terms that one of them was in every majority to which
we ever belonged (`term_known`). With the highest of those terms as our own we follow, and acknowledge what
we now hold. In a shard of three that takes both others, and it has to: if one of them is down, it may hold
the only copy of what the lost disk had.

It asks every other voter (`RecoveryRequest`), each answers with its term, and the leader also with its last
index (`RecoveryResponse`). It remembers enough when, in answers of this life of its own:

1. **every** other voter has answered. Any candidate that we can have voted for stood in a term that was
   durable on its own disk before it asked, so all our votes were cast in terms up to the highest that they
   name, `M`.
2. The leader of our present term is among them, and that term is at least `M`. From now on we refuse votes in
   it (our vote counts as the leader's), so we vote in later terms only, where we have never voted.
3. Everything up to that leader's last index is committed, and durable here. What we ever acknowledged in an
   earlier life was acknowledged to a leader of at most `M`, and is either in that leader's log, so at or
   before that index, or was never committed.

A leader that hears of our new life forgets what it believed of the earlier one (`RaftNode`,
`_on_recovery_request`): otherwise it would go on counting entries that only the lost disk had.

**The membership** may have changed since we last knew. Each answer names the membership that its sender
goes by. The newest one that is committed takes the place of what we started with; one that is newer still, or
joint, counts besides. No change can have passed us by: a joint membership needs a majority of the old voters,
and enough of those are asked that one of them knows it.

**A learner** that starts without a log is usually new, and often replaces a voter that is down. It need not
wait for every voter. If the leader does not list it as a voter, and a majority confirms that leader's term,
then no vote or acknowledgement of this member has ever counted: ids are not reused (`_never_voted`).

**In a group of two** every majority includes the other voter, so that voter has every committed entry. It
gets this member's vote; otherwise there would never be a leader to recover from.

Members that are themselves recovering don't count as answers: when a shard's members have forgotten together,
no member may lead, and that is right, because none knows what was promised. Five voters need all the other
four: rarer than a quorum, but a majority would not do (rule 1). Compare Chandra et al., "Paxos made live"
(2007), 5.1, for a disk that comes back empty, and the recovery of viewstamped replication (Liskov and Cowling
2012, 4.3), whose members never have any durable state.
"""

from azimuth.cluster.raft.messages import Membership, RecoveryResponse
from azimuth.cluster.types import Index, NodeId, Term

VOTERS_MIN = 3  # of a shard in which a member sets a damaged log aside by itself


class DiskLossRecovery:
    """What a recovering member has been told so far. `incarnation`: a number that no other life of it has."""

    def __init__(self, node_id: NodeId, incarnation: int, membership: Membership) -> None:
        """`membership`: what it knows of it without its log; it may be long over."""
        self.incarnation = incarnation
        self._node_id = node_id
        self._membership = membership
        self._since = Index(0)
        self._answers: dict[NodeId, RecoveryResponse] = {}
        self._joins = node_id not in membership.voters | membership.outgoing
        self._never_voted = False

    def hear(self, from_node: NodeId, answer: RecoveryResponse) -> None:
        """The latest word of each counts."""
        if answer.incarnation == self.incarnation and not answer.recovering:
            self._answers[from_node] = answer
            self._never_voted |= self._joins and any(map(self._proves_learner, self._answers.values()))

    def may_vote_for(self, candidate: NodeId) -> bool:
        """Return whether `candidate` is the only other voter, and has kept its log."""
        return self.others() == [candidate] and candidate in self._answers

    def learn(self, membership: Membership, since: Index) -> None:
        """A peer says that this one, which is not joint, is committed: the members that we knew may all be
        gone."""
        assert not membership.outgoing, "joint"
        if since > self._since:
            self._membership, self._since = membership, since

    def others(self) -> list[NodeId]:
        """Whose word counts, sorted."""
        return sorted(frozenset().union(*self._groups()))

    def missing(self) -> list[NodeId]:
        """The voters that have not answered, sorted."""
        return [node for node in self.others() if node not in self._answers]

    def term_known(self) -> Term | None:
        """The highest term in which we can have acknowledged anything; None until enough have answered."""
        if self._never_voted:
            return max(answer.term for answer in self._answers.values())
        if self._joins and not any(map(self._lists_as_voter, self._answers.values())):
            return None  # or it could be promoted before `_never_voted` is proven, and would need every voter
        for others in self._groups():
            majority = (len(others) + 1) // 2 + 1
            if sum(node in self._answers for node in others) <= len(others) - (majority - 1):
                return None
        return max((answer.term for answer in self._answers.values()), default=None)

    def suffices(self, term: Term, leader: NodeId | None, held: Index) -> bool:
        """May it vote again, in terms above `term`, the present one, whose leader is `leader`? `held`: it has
        everything up to there, committed and durable."""
        if leader is not None and self._never_voted:
            return True
        if leader is None or self.missing():
            return False
        said = self._answers.get(leader)
        if said is None or said.leads_to is None or said.term != term or held < said.leads_to:
            return False
        return all(answer.term <= term for answer in self._answers.values())

    def _lists_as_voter(self, answer: RecoveryResponse) -> bool:
        return self._node_id in answer.voters | answer.outgoing

    def _proves_learner(self, answer: RecoveryResponse) -> bool:
        """Return whether `answer` is from a leader that was not deposed, and for which we do not vote."""
        if answer.leads_to is None or answer.outgoing or not answer.decided or self._lists_as_voter(answer):
            return False
        confirming = [
            voter
            for voter, other in self._answers.items()
            if voter in answer.voters and other.term <= answer.term
        ]
        return 2 * len(confirming) > len(answer.voters)

    def _groups(self) -> list[frozenset[NodeId]]:
        """The sets of voters of which a majority may have decided something with us, without us."""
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
