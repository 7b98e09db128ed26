"""The newest durable entries, in memory: what followers and the engine ask for most.

Recovery reads the whole log once, and leaves its end here: a node that starts hands it to its engine next.
"""

from collections import deque

from azimuth.cluster.raft.messages import Entry


class RecentEntries:
    """A number of payload bytes, and the rest of the oldest entry: a large one is asked for right after it
    was written, like any other. Without gaps."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._entries: deque[Entry] = deque()

    def put(self, entry: Entry) -> None:
        entries = self._entries
        while entries and entries[-1].index >= entry.index:
            self._bytes -= len(entries.pop().payload)
        assert not entries or entries[-1].index == entry.index - 1
        entries.append(entry)
        self._bytes += len(entry.payload)
        while entries and (self._bytes - len(entries[0].payload) >= self._bytes_max or len(entries) > 4096):
            self._bytes -= len(entries.popleft().payload)

    def clear(self) -> None:
        self._entries.clear()
        self._bytes = 0

    def entries(self, low: int, high: int, bytes_max: int) -> list[Entry] | None:
        """None if the oldest ones asked for are no longer here."""
        if not self._entries or low < self._entries[0].index:
            return None
        first = low - self._entries[0].index
        found: list[Entry] = []
        size = 0
        for at in range(first, min(first + high - low + 1, len(self._entries))):
            entry = self._entries[at]
            size += len(entry.payload)
            if found and size > bytes_max:
                break
            found.append(entry)
        return found
