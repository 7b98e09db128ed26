"""Counts the replies of search queries in progress against the clients' budget, and sets their limits.

The size of a reply is known only when it arrives. So a reply for which there is no memory is discarded, and
its query is repeated until its timeout (fan_out.py). The first query in line needs only free memory, whatever
the others hold, so that queries cannot all wait for each other.
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.errors import Err
from azimuth.cluster.front.clients.memory_budget import MemoryBudget
from azimuth.cluster.front.clients.memory_meter import DISCARDED, GROWTH_BYTES_MIN, MemoryMeter
from azimuth.cluster.search.queries.plan import LESS_DATA, REPLY_BYTES_MAX

HOLDS_SHARED_STATE = True

SEARCH_SHARE: Final = 4  # one query's replies, those of the other queries, and the cursors each get 1/4
MERGE_SHARE: Final = 2  # merges run one at a time, and may exceed the budget by 1/2
MEMORY_DELAY: Final = (
    "has a reply for which the clients' memory budget has no room (send fewer large queries at once, or "
    "raise client_memory_bytes_max)"
)
# A `MeteredReply` delivers one of these instead of a reply that it has discarded.
TOO_LARGE: Final = b"-ERR the reply is too large\r\n"
NO_MEMORY: Final = b"-ERR there is no memory for the reply\r\n"


class SearchMemory:
    """The account of the replies that a node has received from its engine or from shards, and still holds."""

    def __init__(self, budget: Callable[[], MemoryBudget]) -> None:
        """Start with nothing held. `budget` returns the clients' budget, which must count `held_bytes`."""
        self.held_bytes = 0
        self.budget = budget
        self._engine_replies: set[MeteredReply] = set()

    @property
    def share_bytes(self) -> int:
        return self.budget().affordable_bytes // SEARCH_SHARE

    @property
    def reply_bytes_max(self) -> int:
        """The limit on the replies of all shards to one query."""
        return min(REPLY_BYTES_MAX, self.share_bytes, self.budget().ceiling_bytes)

    def reply_too_large(self) -> Err:
        setting = ", or raise client_memory_bytes_max" if self.reply_bytes_max < REPLY_BYTES_MAX else ""
        return Err(
            f"The shards' replies are larger than {self.reply_bytes_max >> 20} MB: {LESS_DATA}{setting}"
        )

    def has_room(self, size: int, *, is_first: bool) -> bool:
        """Return whether a query may hold `size` more bytes. `is_first` means first in line."""
        return size <= self.budget().free_bytes and (is_first or self.held_bytes + size <= self.share_bytes)

    def check_merge(self, size: int) -> None:
        """Raise Err if there is no room for a merge that takes `size` bytes."""
        budget = self.budget()
        if size > (room := max(0, budget.free_bytes) + budget.affordable_bytes // MERGE_SHARE):
            raise Err(
                f"Merging the shards' replies needs {size >> 20} MB of memory, and the clients' budget "
                f"leaves {room >> 20} MB: {LESS_DATA}, or raise client_memory_bytes_max"
            )

    def charge(self, reply: MeteredReply, size: int) -> bool:
        """Count `size` more bytes of an engine's reply. Returns whether there was room for them."""
        self._engine_replies.add(reply)
        has_room = self.has_room(size, is_first=len(self._engine_replies) == 1)
        reply.charged_bytes += size
        self.held_bytes += size
        return has_room

    def release(self, reply: MeteredReply) -> None:
        self._engine_replies.discard(reply)
        self.held_bytes -= reply.charged_bytes
        reply.charged_bytes = 0

    def on_lanes_lost(self) -> None:
        """Release the engine's replies that will never be delivered."""
        for reply in list(self._engine_replies):
            self.release(reply)


class MeteredReply:
    """The receiver of the engine's reply to a query. It makes the lane discard a reply while that arrives, if
    the reply is too large or there is no memory for it."""

    def __init__(self, account: SearchMemory, on_reply: Callable[[bytes], None]) -> None:
        self.memory = MemoryMeter(self._on_growth, account.budget().flow)
        self.charged_bytes = 0
        self._account, self._on_reply = account, on_reply
        self._refusal = b""

    def _on_growth(self) -> None:
        size = self.memory.reply_bytes
        has_room = self._account.charge(self, size - self.charged_bytes)
        if size > self._account.reply_bytes_max + GROWTH_BYTES_MIN:  # it also has the state of the index
            self._refusal = TOO_LARGE
        elif not has_room:
            self._refusal = NO_MEMORY
        self.memory.is_closed = bool(self._refusal)

    def deliver(self, data: bytes, count: int) -> None:
        self._account.release(self)
        self._on_reply(self._refusal if data == DISCARDED else data)
