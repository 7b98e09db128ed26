"""An in-memory cache of the newest durable entries, which followers and the engine read most.

Recovery reads the whole log once and leaves its tail here, because a starting node feeds that to its engine
next.
"""

from collections import deque

from azimuth.cluster.raft.messages import Entry


class RecentEntries:
    """A cache of the newest consecutive log entries, limited to about `bytes_max` payload bytes. The cache
    may exceed the limit by one entry, so that a very large entry is cached until it is applied, or until
    another one is read from disk."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._entries: deque[Entry] = deque()

    def put(self, entry: Entry) -> None:
        """Add an entry, replacing any at or after its index, and evict the oldest entries beyond the
        limits."""
        entries = self._entries
        while entries and entries[-1].index >= entry.index:
            self._bytes -= len(entries.pop().payload)
        assert not entries or entries[-1].index == entry.index - 1
        entries.append(entry)
        self._bytes += len(entry.payload)
        while entries and (self._bytes - len(entries[0].payload) >= self._bytes_max or len(entries) > 4096):
            self._bytes -= len(entries.popleft().payload)

    def on_applied(self, index: int) -> None:
        """Evict the entry that alone exceeds the limit, if it is applied."""
        if self._entries and self._entries[0].index <= index:
            self.evict_large_entry()

    def before_disk_read(self, size: int) -> None:
        """Evict the entry that alone exceeds the limit, if a read of `size` bytes exceeds the limit too."""
        if size > self._bytes_max:
            self.evict_large_entry()

    def evict_large_entry(self) -> None:
        """Evict the oldest entry if it alone exceeds the limit. Only the oldest entry can."""
        entries = self._entries
        if entries and len(entries[0].payload) > self._bytes_max:
            self._bytes -= len(entries.popleft().payload)

    def clear(self) -> None:
        self._entries.clear()
        self._bytes = 0

    def entries(self, low: int, high: int, bytes_max: int) -> list[Entry] | None:
        """Return entries `low` to `high`, limited to `bytes_max` payload bytes. Returns None if `low` is not
        cached."""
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
