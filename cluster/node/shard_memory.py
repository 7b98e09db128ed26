"""The automatic `maxmemory` of each member of a shard.

Every member must be able to hold all data of the shard, so the smallest value counts. Members send their own
value in gossip. A member counts from its first message until it leaves the shard.
"""

from collections.abc import Iterable

from azimuth.cluster.front.protocol.resp import strict_integer
from azimuth.cluster.types import NodeId, Subscribers


class ShardMemory:
    """The automatically computed `maxmemory` limits of this node and of the shard's other members."""

    def __init__(self) -> None:
        self.own_bytes: int | None = None  # None: this node does not measure its memory
        self._reported: dict[NodeId, int] = {}
        self.on_own_changed = Subscribers[[]]()

    def report(self, size: int) -> None:
        """Set this node's automatic `maxmemory` to `size` bytes. Send it to all members of the shard now,
        because periodic gossip reaches only random peers."""
        self.own_bytes = size
        self.on_own_changed.notify()

    def for_gossip(self) -> bytes:
        return b"" if self.own_bytes is None else b"%d" % self.own_bytes

    def on_gossip(self, sender: NodeId, report: bytes) -> None:
        if (size := strict_integer(report) or 0) > 0:
            self._reported[sender] = size

    def smallest_reported(self, members: Iterable[NodeId]) -> tuple[int, NodeId] | None:
        """Return the smallest automatic `maxmemory` that one of `members` has reported, as (bytes, member).
        Returns None if none has reported one."""
        known = ((self._reported[member], member) for member in members if member in self._reported)
        return min(known, default=None)
