"""Requests for a copy of a member's newest snapshot, for nodes that cannot take their own.

A request is a side message with the index of the sender's newest snapshot. A member with a newer one answers
with a `SnapshotOffer`, and the usual transfer follows (shard/snapshot/transfer.py). A further byte asks the
member to take such a snapshot if it has none.

Files come from the leader, whose data are those that clients see. Only a leader asks other members, and never
one whose data are known to differ from its own.
"""

from collections.abc import Callable

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.types import NodeId

_INDEX_BYTES = 8
_TAKE = b"\1"


class SnapshotCopies:
    """Both sides of a request for a copy. It implements `CopySources` for the snapshot manager."""

    def __init__(self, context: NodeContext, send: Callable[[NodeId, bytes], None]) -> None:
        self.diverged: frozenset[NodeId] = frozenset()  # members in which the consistency check found errors
        self._context = context
        self._send = send

    def sources(self) -> list[NodeId]:
        context, raft = self._context, self._context.raft
        if raft.is_leader:
            members = [node.id for node in context.shard.nodes if not node.journal_only]
            return [node for node in members if node != context.node_id and node not in self.diverged]
        return [] if raft.leader is None else [raft.leader]

    def request(self, after_index: int) -> None:
        self._request(after_index, b"")

    def request_new(self, after_index: int) -> None:
        self._request(after_index, _TAKE)

    def _request(self, after_index: int, flag: bytes) -> None:
        for source in self.sources():
            self._send(source, after_index.to_bytes(_INDEX_BYTES, "little") + flag)

    def on_request(self, sender: NodeId, body: bytes) -> None:
        context = self._context
        if context.snapshots is not None and shard_of(sender) == context.shard.id:
            after_index = int.from_bytes(body[:_INDEX_BYTES], "little")
            context.snapshots.offer_copy(sender, after_index=after_index)
            if body[_INDEX_BYTES:].startswith(_TAKE):
                context.snapshots.make_due(after_index)
