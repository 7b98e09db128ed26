"""Sends committed PUBLISH messages to the other shards' primaries, a limited number at a time.

The native path commits messages faster than Python can send them. Sent all at once, they would delay the
heartbeats, and overflow the queue of a peer connection, which drops messages.
"""

from collections import deque
from typing import Final

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.shard.routing.gossip import Publication

SENDS_PER_TURN_MAX: Final = 256  # per iteration of the event loop
WAITING_MAX: Final = 8192
WAITING_BYTES_MAX: Final = 16 << 20


class PublicationQueue:
    """The messages that wait to be sent to the other shards, in the order of their commit."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._waiting: deque[Publication] = deque()
        self._waiting_bytes = 0

    @property
    def is_full(self) -> bool:
        """Whether publishers must be slowed down. Python then handles PUBLISH and scripts, so that they
        share the event loop with this queue."""
        return len(self._waiting) > WAITING_MAX or self._waiting_bytes > WAITING_BYTES_MAX

    def add(self, publication: Publication) -> None:
        if not self._waiting:
            self._context.host.call_soon(self._send_some)
        self._waiting.append(publication)
        self._waiting_bytes += len(publication.channel) + len(publication.message)

    def _send_some(self) -> None:
        context = self._context
        primaries = [
            (primary, context.shard_map.term(shard.id))
            for shard in context.topology.shards
            if shard.id != context.shard.id and (primary := context.primary_of(shard.id)) is not None
        ]
        for _ in range(min(len(self._waiting), 1 + SENDS_PER_TURN_MAX // max(len(primaries), 1))):
            publication = self._waiting.popleft()
            self._waiting_bytes -= len(publication.channel) + len(publication.message)
            channel, message, number = publication.channel, publication.message, publication.number
            for primary, term in primaries:
                context.host.send(primary, Publication(channel, message, number, term))
        if self._waiting:
            context.host.call_soon(self._send_some)
