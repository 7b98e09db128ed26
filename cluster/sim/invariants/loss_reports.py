"""Finds the justified reports that a relayed message may be lost. It disconnects a shard's subscribers.

docs/reference/messages.md has two causes, and each occurrence justifies one report by the same process:

1. The process has relayed a message, and has received no confirmation from that shard within two seconds,
   or within 600 ms if it is in a planned failover. A second report covers the later messages, which it has
   given up at once.
2. It has become the primary of a shard that already had data.

The check reads the committed entries and the messages between the nodes.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from azimuth.cluster.shard.envelope import Tag
from azimuth.cluster.shard.publications import messages_in
from azimuth.cluster.shard.routing.gossip import Gossip, Publication
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.sim.invariants.relayed_messages import RelayedMessages
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import NodeId, ShardId

CONFIRMATION_US: Final = 2_000_000
CONFIRMATION_IN_FAILOVER_US: Final = 600_000
_REPORTS: Final = (b"lost", b"suspected")


class ReceivedReport(NamedTuple):
    node: AzimuthNode
    shard: ShardId
    at_us: int
    offset: int  # that the shard had committed


@dataclass(slots=True)
class _Sender:
    """The relayed messages and the reports of one process to one shard. A message is a channel and a text."""

    unconfirmed: dict[tuple[bytes, bytes], int] = field(default_factory=dict)  # since when, on its clock
    messages: dict[int, tuple[bytes, bytes]] = field(default_factory=dict)  # by number
    promotions: int = 0
    reports: int = 0  # the justified ones

    def count_overdue(self, process: SimProcess) -> int:
        is_failing_over = (
            isinstance(process.node, AzimuthNode) and process.node.replica.draining_to is not None
        )
        latest_us = process.now_us() - (CONFIRMATION_IN_FAILOVER_US if is_failing_over else CONFIRMATION_US)
        return sum(since_us <= latest_us for since_us in self.unconfirmed.values())


class LossReports:
    """The causes for which each process may report a loss, and the justified reports that have arrived."""

    def __init__(self) -> None:
        self.received: list[ReceivedReport] = []
        self.relayed = RelayedMessages()
        self._senders: defaultdict[tuple[SimProcess, ShardId], _Sender] = defaultdict(_Sender)
        self._justified: set[tuple[NodeId, int]] = set()  # by sender and number

    def on_committed(self, process: SimProcess, payload: bytes) -> None:
        """Record the messages in the effects `payload`, which the leader `process` has committed."""
        self.relayed.on_committed(process.spec.shard, payload)
        for message in messages_in(payload):
            for sender in () if message.is_copy or message.is_sharded else self._senders_of(process):
                sender.unconfirmed.setdefault((message.channel, message.text), process.now_us())

    def on_promoted(self, process: SimProcess) -> None:
        """Record that `process` has become the primary of a shard that has committed effects."""
        for sender in self._senders_of(process):
            sender.promotions += 1

    def may_be_given_up(self, message: tuple[bytes, bytes], subscribed: Collection[ShardId]) -> bool:
        """Return whether one of the shards `subscribed` has not confirmed the acknowledged `message`, and a
        process has reported a loss to that shard or has a cause to do so as the primary."""
        shards = {shard for (_, shard), sender in self._senders.items() if message in sender.unconfirmed}
        shards.intersection_update(subscribed)
        return any(
            sender.reports or (_serves(process) and sender.count_overdue(process))
            for (process, shard), sender in self._senders.items()
            if shard in shards
        )

    def _senders_of(self, process: SimProcess) -> list[_Sender]:
        assert isinstance(process.node, AzimuthNode)
        shards = (shard.id for shard in process.node.inner.topology.shards)
        return [self._senders[process, shard] for shard in shards if shard != process.spec.shard]

    def on_sent(self, process: SimProcess | None, to: NodeId, message: Gossip | Publication) -> None:
        """Record the relayed message or the report that `process` sends, unless that process has ended."""
        if process is None:
            return
        sender, now_us = self._senders[process, shard_of(to)], process.now_us()
        if isinstance(message, Gossip):
            for number in _numbers(message, *_REPORTS):
                causes = min(2 * sender.count_overdue(process), len(sender.unconfirmed)) + sender.promotions
                if (process.id, number) not in self._justified and sender.reports < causes:
                    self._justified.add((process.id, number))
                    sender.reports += 1
        elif not (message.is_from_replica or message.number in sender.messages):
            sender.messages[message.number] = message.channel, message.message
            sender.unconfirmed.setdefault(sender.messages[message.number], now_us)

    def on_received(self, process: SimProcess, peer: NodeId, gossip: Gossip, offset: int) -> None:
        """Record the confirmations or the report in `gossip` from `peer`. The shard of `process` has
        committed its effects up to `offset`."""
        for number in _numbers(gossip, b"confirmed"):
            sender = self._senders[process, shard_of(peer)]
            message = sender.messages.get(number, (b"", b""))
            if process.now_us() - sender.unconfirmed.get(message, 0) < CONFIRMATION_US:
                sender.unconfirmed.pop(message, None)
        if any((peer, number) in self._justified for number in _numbers(gossip, *_REPORTS)):
            assert isinstance(process.node, AzimuthNode)
            self.relayed.on_loss_reported(process.spec.shard, shard_of(peer))
            self.received.append(
                ReceivedReport(process.node, process.spec.shard, process.sim.world.now, offset)
            )


def _serves(process: SimProcess) -> bool:
    return (
        process.machine.process is process and isinstance(process.node, AzimuthNode) and process.node.serves
    )


def _numbers(gossip: Gossip, *words: bytes) -> Iterator[int]:
    """Yield the numbers in the side messages about publications that begin with one of `words`."""
    for tag, body in gossip.envelopes:
        if tag == Tag.PUBLICATIONS and body.partition(b" ")[0] in words:
            yield from map(int, body.split()[1:])
