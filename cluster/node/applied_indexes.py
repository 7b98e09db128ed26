"""Tells a primary how much of the log each replica's engine has applied, which is what WAIT counts.

Raft acknowledges an entry when it is on disk. A replica applies it later: after the replica has learned of
the commit, and has fed the entry to its engine. So the primary asks, in side messages of gossip:

1. A request names a committed index. The primary has at most one unanswered request per replica, which serves
   all waiting clients, and repeats it because side messages may be lost.
2. A replica answers once it serves reads and its engine has reported an offset that covers the index. From
   then on no read on that replica returns older data, because a rebuilding replica refuses reads until it has
   caught up.
3. The primary also asks twice a second, for the forms of WAIT that return at once.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgpack

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.shard.envelope import Tag
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.types import Index, NodeId, Subscribers

RESEND_US: Final = 100_000
POLL_US: Final = 1_000  # a replica's first pause between two checks; it doubles up to RESEND_US


@dataclass(frozen=True, slots=True)
class _SentRequest:
    index: Index
    at_us: int


@dataclass(frozen=True, slots=True, eq=False)
class _ReceivedRequest:
    primary: NodeId
    index: Index


class AppliedIndexes(Part):
    """Both sides of the exchange on one node. `on_reported` is called after each answer of a replica."""

    def __init__(self, context: NodeContext, send: Callable[[NodeId, bytes], None]) -> None:
        self._context = context
        self._send = send
        self.on_reported = Subscribers[[]]()
        self._applied: dict[NodeId, Index] = {}
        self._sent: dict[NodeId, _SentRequest] = {}
        self._received: _ReceivedRequest | None = None

    def on_serving_changed(self, serving: Serving) -> None:
        if serving is not Serving.PRIMARY:
            self._applied.clear()
            self._sent.clear()

    def on_slow_tick(self, now_us: int) -> None:
        if self._context.is_primary:
            self.request(self._context.raft.commit_index)

    def on_message(self, sender: NodeId, body: bytes) -> None:
        """Handle a request or an answer from a peer's gossip."""
        try:
            is_answer, index = _decode(body)
        except ValueError:
            self._context.log.warning("side_message_not_understood", peer=sender, tag=Tag.APPLIED.value)
            return
        if not is_answer:
            self._received = _ReceivedRequest(sender, index)
            self._context.host.call_soon(partial(self._poll, self._received, POLL_US))
        elif self._context.is_primary:
            self._record(sender, index)
            self.on_reported.notify()

    # -- on the primary --------------------------------------------------------------------------------------

    def replicas(self) -> list[NodeId]:
        """Return the other members of the shard from which clients can read."""
        context = self._context
        members = (node for node in context.shard.nodes if not (node.journal_only or node.joining))
        return [node.id for node in members if node.id != context.node_id]

    def count(self, index: Index) -> int:
        """Return how many responsive replicas are known to have applied the log up to `index`."""
        return sum(self._applied.get(peer, 0) >= index for peer in self._responsive_replicas())

    def request(self, index: Index) -> None:
        """Ask the replicas that are not known to have applied the committed entry `index` to report when they
        have. The caller must repeat the call while it waits, and after each answer."""
        for peer in self._responsive_replicas():
            if self._applied.get(peer, 0) < index:
                self._ask(peer)

    def _responsive_replicas(self) -> list[NodeId]:
        responsive = self._context.raft.answering()
        return [peer for peer in self.replicas() if peer in responsive]

    def _ask(self, peer: NodeId) -> None:
        """Send `peer` a request, unless a recent one is unanswered. A repeated request keeps its index, so
        that a replica that always lags still answers."""
        context, sent = self._context, self._sent.get(peer)
        now_us = context.host.now_us()
        if sent is None or now_us >= sent.at_us + RESEND_US:
            index = context.raft.commit_index if sent is None else sent.index
            self._sent[peer] = _SentRequest(index, now_us)
            context.announce_commit()
            self._send(peer, msgpack.packb([False, index]))

    def _record(self, peer: NodeId, index: Index) -> None:
        self._applied[peer] = max(index, self._applied.get(peer, index))
        if peer in self._sent and self._sent[peer].index <= index:
            del self._sent[peer]

    # -- on a replica ----------------------------------------------------------------------------------------

    def on_engine_offset(self) -> None:
        """Answer the primary's request if the engine is now known to have applied the requested entry."""
        request, replica = self._received, self._context.replica
        if request is None or replica.serving is not Serving.REPLICA or replica.stream.index < request.index:
            return
        if replica.applied_offset >= replica.stream.offset_at(request.index):
            self._received = None
            self._send(request.primary, msgpack.packb([True, request.index]))

    def _poll(self, request: _ReceivedRequest, pause_us: int) -> None:
        """Check the engine's offset until `request` is answered, replaced or due to be repeated."""
        context = self._context
        if request is not self._received or context.replica.serving is not Serving.REPLICA:
            return
        context.host.call_soon(self._check_engine)  # after this turn's commits have been fed
        if pause_us < RESEND_US:
            context.call_later(pause_us, partial(self._poll, request, 2 * pause_us))

    def _check_engine(self) -> None:
        self.on_engine_offset()
        replica = self._context.replica
        if self._received is not None and replica.stream.index >= self._received.index:
            replica.poll_offset()


def _decode(body: bytes) -> tuple[bool, Index]:
    """Return whether a side message is an answer, and its index. Raises ValueError if it is malformed."""
    match msgpack.unpackb(body):
        case [bool(is_answer), int(index), *_]:
            return is_answer, Index(index)
    raise ValueError("not an applied index")
