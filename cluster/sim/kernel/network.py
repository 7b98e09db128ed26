"""The simulated network: one link for each direction of each pair of nodes.

`LinkFaults` sets how links delay, drop, duplicate and reorder messages. A cut link drops everything,
including messages in flight. A clogged link holds messages and releases them in order when it is unclogged,
so an old message can arrive very late. Links preserve order, like the product's streams, unless
`reorder_percent` is set. The Raft core must tolerate all of this (`Ready`, step 2).

Raft's responses can also be late (`late_us`) while all other messages of their link overtake them.

A link can be cut in one direction only. Messages to a process that has restarted meanwhile reach the new
process. The real transport's session id would drop them, so this is harder on the core than production.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from azimuth.cluster.raft.messages import AppendResponse, RecoveryResponse, VoteResponse
from azimuth.cluster.shard.messages import SnapshotChunk
from azimuth.cluster.sim.kernel.scheduler import World
from azimuth.cluster.types import NodeId

Deliver = Callable[[NodeId, NodeId, object], None]
_RESPONSES = (AppendResponse, VoteResponse, RecoveryResponse)


@dataclass(slots=True)
class LinkFaults:
    """The background delays and fault rates of all links. Times are in microseconds."""

    delay_min_us: int = 100
    delay_max_us: int = 1_000
    drop_percent: float = 0.0
    duplicate_percent: float = 0.0
    reorder_percent: float = 0.0
    damage_percent: float = 0.0  # share of snapshot chunks that are corrupted


@dataclass(slots=True)
class Link:
    """The state of the network in one direction between two nodes.

    `cuts` is the number of active faults that drop messages, and `clogs` is the number that delay them. They
    are counters because faults can overlap: the link recovers only when the last fault ends.
    """

    cuts: int = 0
    clogs: int = 0
    distance_us: int = 0  # the delay between regions; not a fault, so healing keeps it
    slow_us: int = 0
    late_us: int = 0  # the further delay of Raft's responses
    drop_percent: float = 0.0
    duplicate_percent: float = 0.0
    busy_until: int = 0  # arrival time of the last message; keeps order
    clogged: list[object] = field(default_factory=list)


def _ignore(sender: NodeId, to: NodeId, message: object) -> None: ...


class Network:
    def __init__(
        self,
        world: World,
        rng: random.Random,
        nodes: tuple[NodeId, ...],
        faults: LinkFaults,
        deliver: Deliver,
    ) -> None:
        self._world = world
        self._random = rng.random
        self._deliver = deliver
        self.faults = faults
        self.links = {(a, b): Link() for a in nodes for b in nodes if a != b}
        self.on_sent: Deliver = _ignore  # the checker's observers
        self.on_delivered: Deliver = _ignore
        self.sent = 0
        self.lost = 0

    def send(self, sender: NodeId, to: NodeId, message: object) -> None:
        link = self.links.get((sender, to))
        if link is None:  # a new member that has not been started yet
            return
        self.sent += 1
        self.on_sent(sender, to, message)
        if link.cuts:
            self.lost += 1
            return
        if link.clogs:
            link.clogged.append(message)
            return
        faults = self.faults
        drop = faults.drop_percent + link.drop_percent
        if drop and self._random() * 100 < drop:
            self.lost += 1
            return
        self._carry(sender, to, link, message)
        double = faults.duplicate_percent + link.duplicate_percent
        if double and self._random() * 100 < double:
            self._carry(sender, to, link, message)

    def _carry(self, sender: NodeId, to: NodeId, link: Link, message: object) -> None:
        faults, world = self.faults, self._world
        if faults.damage_percent and type(message) is SnapshotChunk:
            message = self._maybe_damage(message)
        spread = faults.delay_max_us - faults.delay_min_us
        # Squaring makes short delays common and long ones rare, as in real networks.
        delay_us = faults.delay_min_us + int(spread * self._random() ** 2) + link.distance_us + link.slow_us
        when = world.now + delay_us
        if link.late_us and isinstance(message, _RESPONSES):
            when += link.late_us
        elif faults.reorder_percent and self._random() * 100 < faults.reorder_percent:
            when += int(self._random() * 20 * faults.delay_max_us)
        else:
            if when <= link.busy_until:
                when = link.busy_until + 1
            link.busy_until = when

        def arrive() -> None:
            if link.cuts:
                self.lost += 1
            elif link.clogs:
                link.clogged.append(message)
            else:
                self.on_delivered(sender, to, message)
                self._deliver(sender, to, message)

        world.at(when, arrive)

    def _maybe_damage(self, chunk: SnapshotChunk) -> SnapshotChunk:
        """Return `chunk`, sometimes with a flipped bit that TCP's 16-bit checksum would have missed."""
        if not chunk.data or self._random() * 100 >= self.faults.damage_percent:
            return chunk
        data = bytearray(chunk.data)
        data[int(self._random() * len(data))] ^= 1 << int(self._random() * 8)
        return replace(chunk, data=bytes(data))

    # -- faults ----------------------------------------------------------------------------------------

    def cut(self, sender: NodeId, to: NodeId) -> None:
        self.links[sender, to].cuts += 1

    def repair(self, sender: NodeId, to: NodeId) -> None:
        link = self.links[sender, to]
        link.cuts = max(0, link.cuts - 1)

    def clog(self, sender: NodeId, to: NodeId) -> None:
        self.links[sender, to].clogs += 1

    def unclog(self, sender: NodeId, to: NodeId) -> None:
        """End one of the faults that hold back messages from `sender` to `to`. If it was the last, send the
        held messages in order."""
        link = self.links[sender, to]
        link.clogs = max(0, link.clogs - 1)
        if not link.clogs:
            held, link.clogged = link.clogged, []
            for message in held:
                self._carry(sender, to, link, message)

    def heal(self, nodes: set[NodeId] | None = None) -> None:
        """Repair every link between two of `nodes`, or all links if `nodes` is None."""
        for a, b in self.links:
            if nodes is None or (a in nodes and b in nodes):
                self._restore(a, b)

    def _restore(self, sender: NodeId, to: NodeId) -> None:
        link = self.links[sender, to]
        link.cuts = 0
        link.slow_us = link.late_us = 0
        link.drop_percent = link.duplicate_percent = 0.0
        if link.clogs:
            link.clogs = 1
            self.unclog(sender, to)

    def backlog_us(self, nodes: set[NodeId]) -> int:
        """Return the time until all messages in flight between `nodes` have arrived.

        Links preserve order, so a backlog on a formerly slow link also delays new messages.
        """
        ends = [link.busy_until for (a, b), link in self.links.items() if a in nodes and b in nodes]
        return max(0, max(ends, default=0) - self._world.now)

    def heal_links_of(self, nodes: set[NodeId]) -> None:
        """Repair every link that begins or ends at one of `nodes`."""
        for a, b in self.links:
            if a in nodes or b in nodes:
                self._restore(a, b)
