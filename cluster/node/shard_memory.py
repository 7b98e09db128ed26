"""The automatic `maxmemory` of each member of a shard.

Every member must be able to hold all data of the shard, so the smallest value counts. Members send their own
value in gossip. A member counts from its first message until it leaves the shard.

A member whose heap is fragmented adds a second, lower number. That number counts only while the member keeps
sending it, because a restart removes the fragmentation.
"""

from collections.abc import Iterable, Mapping

from azimuth.cluster.front.protocol.resp import strict_integer
from azimuth.cluster.types import NodeId, Subscribers


class ShardMemory:
    """The automatically computed `maxmemory` limits of this node and of the shard's other members."""

    def __init__(self) -> None:
        self.own_bytes: int | None = None  # None: this node does not measure its memory
        self.own_fragmented_bytes: int | None = None  # None: fragmentation does not limit this node's data
        # The `maxmemory` and policy to show, while the engine has other values for a time.
        self.shown_limits: tuple[int, str] | None = None
        self._reported: dict[NodeId, int] = {}
        self._fragmented: dict[NodeId, int] = {}
        self._recent: set[NodeId] = set()  # the senders since the last `expire_fragmentation`
        self.on_own_changed = Subscribers[[]]()
        self.on_fragmentation_reported = Subscribers[[]]()

    def report(self, size: int) -> None:
        """Set this node's automatic `maxmemory` to `size` bytes. Send a change to all members of the shard
        now, and repeat a limit from fragmentation. The health probes repair the loss of a message."""
        if size != self.own_bytes or self.own_fragmented_bytes is not None:
            self.own_bytes = size
            self.on_own_changed.notify()

    def report_fragmentation(self, size: int | None) -> None:
        """Set how many bytes of data this node's fragmented heap can hold, and send a change to all members
        of the shard. None removes the limit."""
        if size != self.own_fragmented_bytes:
            self.own_fragmented_bytes = size
            self.on_own_changed.notify()

    def for_gossip(self) -> bytes:
        if self.own_bytes is None:
            return b""
        return b" ".join(b"%d" % size for size in (self.own_bytes, self.own_fragmented_bytes) if size)

    def on_gossip(self, sender: NodeId, report: bytes) -> None:
        first, _, second = report.partition(b" ")
        size, fragmented = (max(strict_integer(word) or 0, 0) for word in (first, second))
        if not size:
            return
        self._reported[sender] = size
        self._recent.add(sender)
        before = self._fragmented.pop(sender, 0)
        if fragmented:
            self._fragmented[sender] = fragmented
        if fragmented != before:
            self.on_fragmentation_reported.notify()

    def expire_fragmentation(self) -> None:
        """Forget the fragmentation of the members that have sent no report since the previous call."""
        self._fragmented = {
            member: size for member, size in self._fragmented.items() if member in self._recent
        }
        self._recent.clear()

    def smallest_reported(self, members: Iterable[NodeId]) -> tuple[int, NodeId] | None:
        """Return the smallest automatic `maxmemory` that one of `members` has reported, as (bytes, member).
        Returns None if none has reported one."""
        return _smallest(self._reported, members)

    def most_fragmented(self, members: Iterable[NodeId]) -> tuple[int, NodeId] | None:
        """Return the smallest limit that one of `members` has reported for its fragmented heap, as (bytes,
        member). Returns None if none has such a limit."""
        return _smallest(self._fragmented, members)

    def info_fields(self) -> dict[str, object]:
        """Return the fields of INFO that replace the engine's temporary limits."""
        if self.shown_limits is None:
            return {}
        size, policy = self.shown_limits
        human = f"{size / 2**30:.2f}G" if size >= 2**30 else f"{size / 2**20:.2f}M" if size else "0B"
        return {"maxmemory": size, "maxmemory_human": human, "maxmemory_policy": policy}


def _smallest(sizes: Mapping[NodeId, int], members: Iterable[NodeId]) -> tuple[int, NodeId] | None:
    return min(((sizes[member], member) for member in members if member in sizes), default=None)
