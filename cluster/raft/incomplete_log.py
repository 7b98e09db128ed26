"""How a member votes whose log is intact, but may lack its newest entries, terms and votes.

Either the end of the log was cut off at startup, which damage can cause as well as a torn write
(wal/torn_write.py), or the disk is an old copy (node/disk_states.py). Such a log is **incomplete**. Recovery
from a lost disk (recovery.py) needs a leader, and so would never end after a power cut that tore most logs.
Instead, the member finds a **required position**, which is as up to date as any committed entry that it may
have lost. It then votes, and campaigns, as if its own log ended there:

1. If it has lost only entries of its current term, and knows the last one, that entry is the position.
2. Otherwise it asks all other voters for their terms and last entries. A committed entry is also on another
   voter's disk, so the most up-to-date log has it. A voter that has lost its disk responds too, and reports
   no entry. Each forgotten vote was cast in a term up to the highest reported one, so the member votes only
   in later terms. Until it knows that term, it ignores other messages, as in recovery.py.

The log is complete again once it is durable up to the required position, and the member knows a leader.
"""

from azimuth.cluster.raft.membership import MembershipLog
from azimuth.cluster.raft.messages import LogPosition, RecoveryResponse
from azimuth.cluster.raft.recovery import DiskLossRecovery
from azimuth.cluster.types import NodeId, Term


class IncompleteLog(DiskLossRecovery):
    """The recovery state of a member whose log may lack its end. `cut_end` is the last entry that it may have
    lost, or None if that is unknown."""

    def __init__(
        self, node_id: NodeId, incarnation: int, memberships: MembershipLog, cut_end: LogPosition | None
    ) -> None:
        super().__init__(node_id, incarnation, memberships.newest)
        self._since = memberships.newest_index  # an older membership may name voters that are gone
        self._required = cut_end
        self._forgotten_term = None if cut_end is None else Term(0)  # the highest in which it may have voted
        self._reports: dict[NodeId, RecoveryResponse] = {}  # also those of recovering voters
        self._use_reports()

    def on_response(self, from_node: NodeId, answer: RecoveryResponse) -> None:
        super().on_response(from_node, answer)
        if answer.incarnation == self.incarnation:
            self._reports[from_node] = answer
            self._use_reports()

    def unanswered(self) -> list[NodeId]:
        """Return the other voters that have not responded at all, sorted."""
        return [node for node in self.others() if node not in self._reports]

    def _use_reports(self) -> None:
        if self.unanswered():
            return
        reports = [self._reports[node] for node in self.others()]
        newest = max((report.last_entry for report in reports), default=LogPosition())
        # Any full set of responses is enough. Under steady writes, each set asks for more than the last.
        self._required = newest if self._required is None else min(self._required, newest)
        if self._forgotten_term is None:
            self._forgotten_term = max((report.term for report in reports), default=Term(0))

    def term_known(self) -> Term | None:
        return super().term_known() if self._forgotten_term is None else self._forgotten_term

    def allows_vote(self, term: Term, last_entry: LogPosition) -> bool:
        """Return whether this member may vote in `term` for a log that ends at `last_entry`, also for its
        own."""
        if self._required is None or self._forgotten_term is None:
            return False
        return term > self._forgotten_term and last_entry >= self._required

    def has_ended(self, term: Term, durable: LogPosition) -> bool:
        """Return whether the log is complete, if this member knows the leader of `term`, and its log is
        durable up to `durable`."""
        return self._never_voted or self.allows_vote(Term(term + 1), durable)
