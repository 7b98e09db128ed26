"""Publishes the messages that other shards relay (relay.py), once each and in their order.

A shard's *position* is the number of its last message in this shard's log. The primary writes a mark with the
numbers in front of each group of copies, so every member knows the positions, even if a failover cuts it.

A message is left unconfirmed if it cannot be judged. Its sender then reports a loss. That happens if the
position may be hidden in a snapshot, if the engine has failed a copy, and if the sender's numbers have gone
back because it has lost its data. A message is also refused if an earlier primary may have given it up,
because later messages of other shards may then be ahead of it.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from azimuth.cluster.front.protocol.resp import strict_integer
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.messages.relay import Relay
from azimuth.cluster.node.messages.service import Execute
from azimuth.cluster.node.part import Part
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.publications import COPY, RELAY_CHANNEL, messages_in
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.gossip import Publication
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.types import NodeId, ShardId

RECEIVED_MAX: Final = 16_384  # messages that are remembered, to recognize a duplicate of the network
EARLY_MAX: Final = 1024  # messages that wait for an earlier one; further ones must be sent again
EARLY_MESSAGE_BYTES_MAX: Final = 16 << 10


class RelayPositions(Part):
    """The receiving side of the relay on one node."""

    def __init__(
        self, context: NodeContext, execute: Execute, confirm: Callable[[NodeId, int], None], relay: Relay
    ) -> None:
        self._context = context
        self._execute = execute
        self._confirm = confirm
        self._relay = relay
        self._committed: dict[ShardId, int] = {}
        self._marked: deque[tuple[ShardId, int]] = deque()  # the copies that the last mark announces
        self._marked_term = 0
        self._snapshot_us: int | None = None  # when this node started from a snapshot
        self._start_term = 0  # an earlier process may have led the terms up to this one
        self._received: OrderedDict[tuple[NodeId, int, int], None] = OrderedDict()
        # As the primary:
        self._accepted: dict[ShardId, int] = {}  # including the copies that are not committed yet
        self._blocked: set[ShardId] = set()  # until they report a loss
        self._early: OrderedDict[tuple[NodeId, int], Publication] = OrderedDict()  # by their `previous`
        self._gathered: dict[NodeId, list[Publication]] = {}

    @property
    def has_gathered(self) -> bool:
        """Whether accepted messages are about to be sent to the engine."""
        return bool(self._gathered)

    @property
    def _may_execute(self) -> bool:
        raft = self._context.raft
        return self._context.is_primary and raft.is_leader and raft.transferring_to is None

    def on_start(self) -> None:
        context = self._context
        self._start_term = context.raft.term
        self._snapshot_us = context.host.now_us() if context.replica.stream.offset else None
        self._committed.clear()
        self._marked.clear()
        self._accepted.clear()

    def on_committed(self, entries: Sequence[Entry]) -> None:
        cluster_id = self._context.topology.cluster_id.encode()  # a standby's log has its source's marks too
        for entry in entries if len(self._context.topology.shards) > 1 else ():
            if entry.term != self._marked_term:
                self._marked_term = entry.term
                self._marked.clear()
            if entry.kind is not EntryKind.EFFECTS or not (self._marked or RELAY_CHANNEL in entry.payload):
                continue
            for message in messages_in(entry.payload):
                if message.is_copy and self._marked:
                    shard, number = self._marked.popleft()
                    self._committed[shard] = number
                elif message.is_sharded and message.channel == RELAY_CHANNEL:
                    self._marked = _parse_mark(message.text, cluster_id)

    def on_serving_changed(self, serving: Serving) -> None:
        if serving is not Serving.PRIMARY:
            self._accepted.clear()
            self._blocked.clear()

    def on_lanes_lost(self) -> None:
        """Block the shards whose copies the engine may or may not have executed."""
        self._gathered.clear()
        self._early.clear()
        if self._context.is_primary:
            self._blocked |= {one for one, at in self._accepted.items() if at != self._committed.get(one)}

    def on_loss_recorded(self, shard: ShardId) -> None:
        """Accept any message of a blocked `shard` again, because no subscriber has seen its earlier ones."""
        if shard in self._blocked:
            self._blocked.remove(shard)
            self._accepted[shard] = self._committed[shard] = 0

    def maybe_record_as_new(self, sender: NodeId, publication: Publication) -> bool:
        """Record that a message has arrived. Returns False if it may have arrived before, in this process or
        in an earlier one."""
        key = self._key_of(sender, publication)
        if key in self._received or publication.term <= self._start_term:
            return False
        self._received[key] = None
        if len(self._received) > RECEIVED_MAX:
            self._received.popitem(last=False)
        return True

    def _key_of(self, sender: NodeId, publication: Publication) -> tuple[NodeId, int, int]:
        connected_us = self._context.handshake_received_us.get(sender, 0) if publication.is_ordered else 0
        return sender, connected_us, publication.number

    def on_publication(self, sender: NodeId, publication: Publication) -> None:
        """Publish a message of another shard's primary if it is the next one, and confirm a duplicate."""
        context = self._context
        term, engine = context.served_term(), context.replica.engine
        if self._relay.has_waiting and self._may_execute:
            term = context.raft.term  # otherwise two planned failovers would wait for each other
        if term is None or engine is None or engine.busy_reply:
            return
        if not publication.is_ordered:
            if self.maybe_record_as_new(sender, publication):
                self._publish(sender, publication)
            return
        following: Publication | None = publication
        while following is not None and following.term == term and self._maybe_accept(sender, following):
            if not self._gathered:
                context.host.call_soon(self._publish_gathered)
            self._gathered.setdefault(sender, []).append(following)
            following = self._early.pop((sender, following.number), None)

    def _maybe_accept(self, sender: NodeId, publication: Publication) -> bool:
        shard, number = shard_of(sender), publication.number
        if sender != self._context.primary_of(shard) or shard in self._blocked:
            return False
        position = self._accepted.get(shard, self._committed.get(shard))
        if position is not None and number <= position:
            if not publication.age_us and self._key_of(sender, publication) not in self._received:
                self._blocked.add(shard)
            elif number <= self._committed.get(shard, 0):
                self._confirm(sender, number)
            return False
        if publication.previous > (position or 0):
            if len(publication.channel) + len(publication.message) <= EARLY_MESSAGE_BYTES_MAX:
                self._early[sender, publication.previous] = publication
            if len(self._early) > EARLY_MAX:
                self._early.popitem(last=False)
            return False
        if publication.age_us >= self._relay.timeout_us:
            return False
        if position is None and self._may_be_hidden(publication):
            return False
        self.maybe_record_as_new(sender, publication)
        self._accepted[shard] = number
        return True

    def _may_be_hidden(self, publication: Publication) -> bool:
        """Return whether a message may be in this node's snapshot. Twice its age allows for delays."""
        if self._snapshot_us is None or not publication.age_us:
            return False
        return self._context.host.now_us() - self._snapshot_us < 2 * publication.age_us

    def _publish_gathered(self) -> None:
        gathered, self._gathered = self._gathered, {}
        if not self._may_execute:
            self._blocked.update(map(shard_of, gathered))
            return
        for sender, publications in gathered.items():
            words = [
                self._context.topology.cluster_id,
                shard_of(sender),
                *(one.number for one in publications),
            ]
            mark = b"SPUBLISH", RELAY_CHANNEL, " ".join(map(str, words)).encode()
            self._execute(mark, partial(self._on_reply, sender, None))
            for publication in publications:
                self._publish(sender, publication)

    def _publish(self, sender: NodeId, publication: Publication) -> None:
        words = COPY, publication.channel, publication.message
        self._execute(words, partial(self._on_reply, sender, publication.number))

    def _on_reply(self, sender: NodeId, number: int | None, reply: bytes) -> None:
        if reply[:1] == b"-":  # a script keeps the engine busy
            self._blocked.add(shard_of(sender))
        elif number is not None:
            self._confirm(sender, number)


def _parse_mark(text: bytes, cluster_id: bytes) -> deque[tuple[ShardId, int]]:
    """Return the shard and the number of each copy that follows a mark, or nothing for a foreign mark."""
    words = text.split(b" ")
    if len(words) < 3 or words[0] != cluster_id:
        return deque()
    return deque(
        (ShardId(words[1].decode("ascii", "replace")), strict_integer(one) or 0) for one in words[2:]
    )
