"""The AppendEntries messages and responses that have passed through the network, and what they prove.

A leader's commit index, its lease and its right to answer all follow from the responses that have reached it.
The checker recomputes them from the messages, whether Python or the C extension has sent them. So it reports
a wrong count at once, also if the followers happen to have the entries and no other leader is elected.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from azimuth.cluster.raft.messages import AppendEntries, AppendResponse
from azimuth.cluster.sim.invariants.quorums import is_majority
from azimuth.cluster.sim.kernel.scheduler import World
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.types import NodeId

_NEVER: Final = -(1 << 62)


class Sending(NamedTuple):
    """The time at which a leader first sent a round to a follower, on three clocks."""

    true_us: int = _NEVER
    leader_us: int = _NEVER
    follower_us: int = _NEVER


@dataclass(slots=True)
class _Exchange:
    """The messages between a leader and one follower in one term."""

    rounds: dict[int, Sending] = field(default_factory=dict)
    answered: Sending = Sending()  # noqa: RUF009  # the newest round whose response has reached the leader
    match_index: int = 0  # the highest index whose acknowledgement has reached the leader


class Acknowledgements:
    """The record of all AppendEntries messages and responses of a run."""

    def __init__(self, world: World, machines: Mapping[NodeId, Machine]) -> None:
        self._world = world
        self._machines = machines
        # By leader, term and follower
        self._exchanges: dict[tuple[NodeId, int, NodeId], _Exchange] = defaultdict(_Exchange)
        # The term and the sending of the last round that each follower has answered
        self.last_answer: dict[NodeId, tuple[int, Sending]] = {}

    def forget(self, node: NodeId) -> None:
        """Forget the messages of a `node` whose shard begins a new log, in which terms may be repeated."""
        self.last_answer.pop(node, None)
        for key in [key for key in self._exchanges if key[0] == node]:
            del self._exchanges[key]

    def on_append_sent(self, leader: NodeId, follower: NodeId, message: AppendEntries) -> None:
        clocks_us = self._machines[leader].clock.now_us(), self._machines[follower].clock.now_us()
        rounds = self._exchanges[leader, message.term, follower].rounds
        rounds.setdefault(message.round, Sending(self._world.now, *clocks_us))

    def on_response_sent(self, follower: NodeId, leader: NodeId, message: AppendResponse) -> None:
        """Record a follower's response. Raises AssertionError if it answers a round that was not sent."""
        if message.round:
            sending = self._exchanges[leader, message.term, follower].rounds.get(message.round)
            assert sending is not None, (
                f"{follower} answers round {message.round}, which {leader} has not sent in term "
                f"{message.term} (7)"
            )
            self.last_answer[follower] = max(
                self.last_answer.get(follower, (0, sending)), (message.term, sending)
            )

    def on_response_delivered(self, follower: NodeId, leader: NodeId, message: AppendResponse) -> None:
        exchange = self._exchanges[leader, message.term, follower]
        exchange.answered = max(exchange.answered, exchange.rounds.get(message.round, exchange.answered))
        if message.success:
            exchange.match_index = max(exchange.match_index, message.match_index)

    def match_index(self, leader: NodeId, term: int, follower: NodeId) -> int:
        """Return the highest index for which `leader` has received an acknowledgement of `follower`."""
        return self._exchanges[leader, term, follower].match_index

    def is_confirmed(
        self,
        leader: NodeId,
        term: int,
        voters: frozenset[NodeId],
        *,
        true_us: int = _NEVER + 1,
        leader_us: int = _NEVER + 1,
    ) -> bool:
        """Return whether `leader` has responses from a majority of `voters`, itself included, to rounds that
        it sent no earlier than the simulation time `true_us` and the time `leader_us` on its own clock."""

        def has_answered(voter: NodeId) -> bool:
            if voter == leader:
                return True
            answered = self._exchanges[leader, term, voter].answered
            return answered.true_us >= true_us and answered.leader_us >= leader_us

        return is_majority(voters, has_answered)
