"""Finds the justified reports that a relayed message may be lost. Such a report disconnects all subscribers.

docs/reference/messages.md has two causes, and each occurrence justifies one report by the same process:

1. The process has relayed a message, and has received no confirmation within two seconds.
2. It has become the primary of another shard than the first, which already had data.

The check reads the committed entries and the messages between the nodes.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from azimuth.cluster.shard.envelope import Tag
from azimuth.cluster.shard.publications import publications_in
from azimuth.cluster.shard.routing.gossip import Gossip, Publication
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import NodeId, ShardId

CONFIRMATION_US: Final = 2_000_000
_REPORTS: Final = (b"lost", b"suspected")


class ReceivedReport(NamedTuple):
    node: AzimuthNode
    shard: ShardId
    at_us: int
    offset: int  # that the shard had committed


@dataclass(slots=True)
class _Sender:
    """The relayed messages and the reports of one process. A message is a channel and a text."""

    unconfirmed: dict[tuple[bytes, bytes], int] = field(default_factory=dict)  # since when, on its clock
    messages: dict[int, tuple[bytes, bytes]] = field(default_factory=dict)  # by number
    promotions: int = 0
    reports: int = 0  # the justified ones


class LossReports:
    """The causes for which each process may report a loss, and the justified reports that have arrived."""

    def __init__(self) -> None:
        self.received: list[ReceivedReport] = []
        self._senders: defaultdict[SimProcess, _Sender] = defaultdict(_Sender)
        self._justified: set[tuple[NodeId, int]] = set()  # by sender and number

    def on_committed(self, process: SimProcess, payload: bytes) -> None:
        """Record the messages in the effects `payload`, which the leader `process` has committed."""
        for channel, text, is_copy in publications_in(payload):
            if not is_copy and _relays(process):
                self._senders[process].unconfirmed.setdefault((channel, text), process.now_us())

    def on_promoted(self, process: SimProcess) -> None:
        """Record that `process` has become the primary of a shard that has committed effects."""
        self._senders[process].promotions += _relays(process)

    def on_sent(self, process: SimProcess | None, message: Gossip | Publication) -> None:
        """Record the relayed message or the report that `process` sends, unless that process has ended."""
        if process is None:
            return
        sender = self._senders[process]
        if isinstance(message, Gossip):
            for number in _numbers(message, *_REPORTS):
                if (process.id, number) not in self._justified and self._has_unreported_cause(process):
                    self._justified.add((process.id, number))
                    sender.reports += 1
        elif message.is_from_replica or message.number in sender.messages:
            return
        elif _relays(process):
            sender.messages[message.number] = message.channel, message.message
            sender.unconfirmed.setdefault(sender.messages[message.number], process.now_us())

    def on_received(self, process: SimProcess, peer: NodeId, gossip: Gossip, offset: int) -> None:
        """Record the confirmations or the report in `gossip` from `peer`. The shard of `process` has
        committed its effects up to `offset`."""
        for number in _numbers(gossip, b"confirmed"):
            sender = self._senders[process]
            message = sender.messages.get(number, (b"", b""))
            if process.now_us() - sender.unconfirmed.get(message, 0) < CONFIRMATION_US:
                sender.unconfirmed.pop(message, None)
        if any((peer, number) in self._justified for number in _numbers(gossip, *_REPORTS)):
            assert isinstance(process.node, AzimuthNode)
            self.received.append(
                ReceivedReport(process.node, process.spec.shard, process.sim.world.now, offset)
            )

    def may_report_to_itself(self, shard: ShardId) -> list[NodeId]:
        """Return the nodes of `shard` that have an unreported cause. If their shard has become the first one
        since, their reports do not enter the network."""
        members = [process for process in self._senders if process.spec.shard == shard]
        return [process.id for process in members if self._has_unreported_cause(process)]

    def _has_unreported_cause(self, process: SimProcess) -> bool:
        sender, now_us = self._senders[process], process.now_us()
        overdue = sum(now_us - since_us >= CONFIRMATION_US for since_us in sender.unconfirmed.values())
        return sender.reports < overdue + sender.promotions


def _relays(process: SimProcess) -> bool:
    """Return whether `process` knows of an earlier shard than its own that owns slots."""
    assert isinstance(process.node, AzimuthNode)
    node = process.node.inner
    owners = (shard.id for shard in node.topology.shards if node.shard_map.slots_of(shard.id))
    return min(owners, default=process.spec.shard) != process.spec.shard


def _numbers(gossip: Gossip, *words: bytes) -> Iterator[int]:
    """Yield the numbers in the side messages about publications that begin with one of `words`."""
    for tag, body in gossip.envelopes:
        if tag == Tag.PUBLICATIONS and body.partition(b" ")[0] in words:
            yield from map(int, body.split()[1:])
