"""The ids of a node's clients.

In a plain cluster a forwarded client keeps its id at the leader, so ids must differ between nodes and between
runs of one node. There an id consists of the node's number, which a shard never reuses, and the time of the
connection. It stays below 2^53, so that JavaScript and Lua represent it exactly.
"""

from collections.abc import Callable, Container
from typing import Final

TIME_BITS: Final = 43  # a node's number needs 10 bits
IDS_PER_MS: Final = 10  # more than a node accepts; the time wraps around after 27 years


class ClientIds:
    """The source of one node's client ids."""

    def __init__(self, node_number: int | None, wall_ms: Callable[[], int], in_use: Container[int]) -> None:
        """Set up the ids of node `node_number` of a plain cluster. With None, count from 1 as Valkey does."""
        self._node_number = node_number
        self._wall_ms = wall_ms
        self._in_use = in_use
        self._last = 0

    def take(self, reserve: Callable[[int], int] = int) -> int:
        """Return a new id that is greater than the earlier ones, and not in use. If C also gives out ids,
        `reserve(at_least)` must return the first one from `at_least` on that C will not use."""
        self._last += 1
        if self._node_number is not None:
            now = self._wall_ms() * IDS_PER_MS % (1 << TIME_BITS)
            self._last = max(self._last, self._node_number << TIME_BITS | now)
        while self._last in self._in_use:
            self._last += 1
        self._last = reserve(self._last)
        return self._last
