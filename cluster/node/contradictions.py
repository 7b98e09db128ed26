"""Refuses the Raft messages that no correct member could have sent, so that they cannot stop the node.

Such a message comes from another shard, from a second leader of a term or from an impossible term, or it
contradicts a committed entry or holds a malformed record. Its sender has a bug, runs on the wrong data, or is
no node at all. The message changes nothing. It is logged, and `azimuth status` reports it while such messages
keep coming.

A member that forges plausible votes or entries cannot be recognized. Only TLS keeps such a sender out.
"""

from typing import Final

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.stored_formats import is_malformed
from azimuth.cluster.raft import AppendEntries, Contradiction, Message
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.types import NodeId

REPORTED_US: Final = 10_000_000  # how long a refusal is reported, and no further one is logged
# Elections never get this far, and a term near the codec's limit would prevent all further ones.
TERMS_AHEAD_MAX: Final = 1 << 40


class Contradictions:
    """The filter in front of a node's Raft core, with its last refusal."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._problem = ""
        self._until_us = 0

    def step(self, sender: NodeId, message: Message, now_us: int) -> None:
        """Pass `message` to Raft, or refuse it. A node that contains no errors, as in the simulator, raises
        Contradiction instead."""
        context = self._context
        try:
            if shard_of(sender) != shard_of(context.node_id):
                raise Contradiction("it belongs to another shard")
            if message.term > context.raft.term + TERMS_AHEAD_MAX:
                raise Contradiction("its term is too far ahead")
            if isinstance(message, AppendEntries) and any(map(is_malformed, message.entries)):
                raise Contradiction("it holds a malformed record")
            context.raft.step(sender, message, now_us)
        except Contradiction as error:
            if not context.settings.contains_client_errors:
                raise
            if now_us >= self._until_us:
                context.log.error("peer_broke_protocol", peer=sender, reason=str(error))
                self._problem = f"it refuses the Raft messages of {sender} ({error}): stop that node"
                self._until_us = now_us + REPORTED_US

    def problems(self) -> list[str]:
        return [self._problem] if self._context.host.now_us() < self._until_us else []
