"""The phases that operations reach during a run, for the faults that wait for one (faults/phase_faults.py).

The checkers report the phases inside the nodes. A simulated operator reports the steps of its command.
"""

from collections import Counter
from typing import Final, NamedTuple

from azimuth.cluster.types import NodeId, ShardId, Subscribers

MOVE_PHASES: Final = (
    "offer",
    "copy",
    "verify",
    "catch_up",
    "pause",
    "seal",
    "decision_proposed",
    "decision_committed",
    "end",
    "cleanup",
)
MEMBERSHIP_PHASES: Final = ("joint_proposed", "final_proposed")
ELECTION_WON: Final = "election_won"  # the new leader has not committed an entry yet
NODE_PHASES: Final = (*MOVE_PHASES, *MEMBERSHIP_PHASES, ELECTION_WON)


class ReachedPhase(NamedTuple):
    name: str
    shard: ShardId
    node: NodeId | None  # the leader, for a phase inside a node
    target: ShardId | None  # the receiving shard of a slot move


class Phases:
    def __init__(self, marks: Counter[str]) -> None:
        self._marks = marks
        self.on_reached = Subscribers[[ReachedPhase]]()

    def reach(
        self, name: str, shard: ShardId, node: NodeId | None = None, target: ShardId | None = None
    ) -> None:
        """Report that an operation on `shard` has reached the phase `name`. A fault that waits for this phase
        begins after the current event."""
        self._marks[f"reached:{name}"] += 1
        self.on_reached.notify(ReachedPhase(name, shard, node, target))
