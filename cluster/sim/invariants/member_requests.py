"""A reference for the requests to change members that a leader must not act on (invariants 32 and 33).

It takes the members and their health from the leader's Raft state at the time of the request. operations.py
also checks each new set of voters against the machines.
"""

from collections import Counter
from collections.abc import Sequence

from azimuth.cluster.az.replicas import Goal
from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.node import Node
from azimuth.cluster.shard.routing.member_change import Change
from azimuth.cluster.shard.routing.members import number_of


def survives_a_zone(voters: Sequence[NodeSpec]) -> bool:
    return 2 * max(Counter(it.az for it in voters).values(), default=0) < len(voters)


class LeaderView:
    """The members of a shard as its leader knows them at one time."""

    def __init__(self, leader: Node) -> None:
        raft = leader.raft
        self.membership = raft.membership
        self.members = leader.roster.members(raft.membership)
        self.voters = [
            it for it in self.members.nodes if it.id in raft.membership.voters | raft.membership.outgoing
        ]
        self.learners = [it for it in self.members.nodes if it.id in raft.membership.learners]
        silent = raft.membership.voters - {raft.node_id, *raft.answering()}
        self._unhealthy = silent | (raft.recovering_peers() & raft.membership.voters)

    def broken_rules(self, change: Change) -> list[str]:
        """Describe each reason for which the leader must not act on `change`."""
        membership, came = self.membership, {it.id for it in change.comes}
        goal = Goal(
            tuple(it for it in change.comes if it.id not in membership.voters),
            tuple(it for it in self.voters if it.id in change.goes),
        )
        rules: dict[str, object] = {
            "uses an id again (31)": self.reuses_id(change),
            "was planned for other voters (33)": change.expected_voters
            not in (frozenset(), membership.voters),
            "drops the learner of another command (33)": membership.learners - came - {*change.goes},
        }
        if goal.comes or goal.goes:
            after, running = goal.applied_to(self.voters), self.members.goal
            must_be_safe = survives_a_zone(self.voters) and not change.allow_unsafe_placement
            rules |= {
                "replaces another goal (33)": running and not goal.has_same_result(running),
                "another command has applied in part (33)": came & membership.voters,
                "leaves an even number of voters (32)": not len(after) % 2,
                "leaves no engine (32)": not _engines(after),
                "makes the shard depend on one zone (32)": must_be_safe and not survives_a_zone(after),
                "leaves no healthy majority (32)": 2 * self._count_healthy(after) <= len(after),
                "removes a healthy voter first (32)": self._loses_healthy(self.voters, after),
                "removes a healthy engine first (32)": self._loses_healthy(
                    _engines(self.voters), _engines(after)
                ),
            }
        return [text for text, is_broken in rules.items() if is_broken]

    def reuses_id(self, change: Change) -> bool:
        """Return whether `change` adds a node with the id of a different or former member."""
        new = (it for it in change.comes if it not in (*self.voters, *self.learners))
        return any(number_of(it.id) <= self.members.numbers_used for it in new)

    def _count_healthy(self, nodes: Sequence[NodeSpec]) -> int:
        return sum(it.id not in self._unhealthy for it in nodes)

    def _loses_healthy(self, before: Sequence[NodeSpec], after: Sequence[NodeSpec]) -> bool:
        """Return whether `after` has fewer healthy nodes than `before`, and still has an unhealthy one."""
        return self._count_healthy(after) < min(self._count_healthy(before), len(after))


def _engines(nodes: Sequence[NodeSpec]) -> list[NodeSpec]:
    return [it for it in nodes if not it.journal_only]
