"""The requests with which forwarders open or resume subscriptions, as seen on their connections to leaders.

subscriber_disconnects.py looks for the cause of a disconnect only at the node that got the last request.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from azimuth.cluster.front.forwarding.message_batches import NO_POSITION, parse_resumption
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import ShardId


@dataclass(slots=True)
class SubscriptionRequest:
    """One AZIMUTH.SUBSCRIBE, with the state of its receiver."""

    receiver: Machine
    sent_us: int
    needs_log: bool  # it resumes a subscription, or a failover has delayed it
    shard: ShardId  # this field and the next two are the position from which it resumes
    term: int | None = None  # None for a new subscription
    offset: int = 0
    nodes: list[AzimuthNode] = field(default_factory=list)  # the receiver's processes that may have got it
    receiver_term: int = 0

    @classmethod
    def parse(cls, receiver: Machine, args: Sequence[bytes]) -> SubscriptionRequest:
        """Return the record of the command `args`, which is being sent to `receiver`."""
        resumption = parse_resumption(args)
        request = cls(receiver, receiver.sim.world.now, resumption.waited_us > 0, receiver.shard)
        if resumption.position != NO_POSITION:
            shard, _, term, offset = resumption.position.decode().split(":")
            request.shard, request.term, request.offset = ShardId(shard), int(term), int(offset)
            request.needs_log = True
        request.sample_receiver()
        return request

    def sample_receiver(self) -> None:
        """Record the receiver's state. The caller must call this for each reply, because the receiver may
        have ended by the time at which the subscriber is disconnected."""
        if isinstance(node := self.receiver.node, AzimuthNode):
            self.nodes += [node] * (node not in self.nodes)
            self.receiver_term = max(self.receiver_term, node.raft.term)
