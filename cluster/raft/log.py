"""The Raft log: durable storage plus an in-memory window of recent entries.

    1 … offset            only in storage
    offset + 1 … last     in the window (`_window[i - offset - 1]` is entry i); durable ones are a cache

    offset ≤ stable ≤ handed ≤ last          commit ≤ last          delivered ≤ commit
    stable: durable.  handed: handed out for writing.  delivered: handed out for applying.

The log is truncated only for a real conflict (3.5): an entry of another term at the same index. Truncating at
or below commit_index would lose acknowledged writes, so it fails an assertion. Terms never decrease along the
log, so binary search finds the newest entry of at most a given term.

Storage may still hold overwritten entries above `offset` until the write that replaces them is done; they are
never read. This module does not compact the log. It only respects `LogStorage.first_index` when reading.
"""

from collections.abc import Sequence

from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.raft.storage import LogStorage
from azimuth.cluster.types import Index, Term

SLICE_ENTRIES_MAX = 256  # encoding cost is per entry: a megabyte of tiny entries would stall the leader
_NO_INDEX = Index(0)
_ENTRY_OVERHEAD_BYTES = 128  # approximate size of an Entry object without its payload


class RaftLog:
    """One member's Raft log. Indexes start at 1; index 0 is the position before the first entry."""

    def __init__(self, storage: LogStorage, cache_bytes_max: int, applied: Index = _NO_INDEX) -> None:
        self._storage = storage
        self._cache_bytes_max = cache_bytes_max
        self._window: list[Entry] = []
        self._window_bytes = 0
        last = storage.last_index
        self._offset = last
        self.last_index = last
        self.last_term = storage.term(last)
        self.stable_index = last
        self.handed_index = last
        self.commit_index = max(Index(storage.first_index - 1), applied)
        assert self.commit_index <= last, "a snapshot of what the log never held"
        self.delivered_index = self.commit_index
        self._slice_key = (Index(0), Index(0), Index(0))
        self._slice: tuple[Entry, ...] = ()

    @property
    def memory_bytes(self) -> int:
        return self._window_bytes

    @property
    def first_index(self) -> Index:
        return self._storage.first_index

    def term(self, index: Index) -> Term:
        """Return the term of the entry at `index`, or 0 for index 0. Raises KeyError if the entry was
        compacted or never existed."""
        place = index - self._offset - 1
        if place >= 0:
            if index > self.last_index:
                raise KeyError(index)
            return self._window[place].term
        return self._storage.term(index)

    def entries(self, low: Index, high: Index, bytes_max: int) -> Sequence[Entry]:
        """Return entries `low` to `high` inclusive, limited to `bytes_max` payload bytes. Entry `low` is
        always included if it exists."""
        high = min(high, self.last_index)
        if low > high:
            return ()
        if low > self._offset:
            return self._from_window(low, high, bytes_max)
        found = list(self._storage.entries(low, min(high, self._offset), bytes_max))
        if found and found[-1].index == self._offset < high:
            left = bytes_max - sum(len(entry.payload) for entry in found)
            more = self._from_window(Index(self._offset + 1), high, left) if left > 0 else ()
            found.extend(more if sum(len(entry.payload) for entry in more) <= left else ())
        return found

    def slice_to_send(self, low: Index, bytes_max: int) -> tuple[Entry, ...]:
        """Return the entries for one AppendEntries message, starting at index `low` and limited to
        `bytes_max` payload bytes. The first entry is included even if it is larger. The result is cached,
        because several peers usually need the same entries."""
        key = (low, self.last_index, self._offset)
        if key != self._slice_key:
            self._slice = tuple(self.entries(low, Index(low + SLICE_ENTRIES_MAX - 1), bytes_max))
            self._slice_key = key
        return self._slice

    def append(self, entry: Entry) -> None:
        """Append an entry to the in-memory window. It is not durable yet."""
        assert entry.index == self.last_index + 1, "entries must leave no gap"
        assert entry.term >= self.last_term, "terms never fall along the log"
        self._window.append(entry)
        self._window_bytes += len(entry.payload) + _ENTRY_OVERHEAD_BYTES
        self.last_index = entry.index
        self.last_term = entry.term

    def adopt(self, durable: Sequence[Entry], unwritten: Sequence[Entry]) -> None:
        """Append the entries that the C extension has written to disk (`durable`) or has yet to write.
        Entries that an earlier call passed as `unwritten` are not appended again."""
        assert self.handed_index == self.last_index, "Python has entries of its own to write"
        assert not durable or durable[0].index == self.stable_index + 1, "entries become durable in order"
        for entry in (*durable, *unwritten):
            if entry.index > self.last_index:
                self.append(entry)
        self.handed_index = self.last_index
        if durable:
            self.stable_to(durable[-1].index)

    def hand_out_again(self) -> None:
        """Make `hand_out` return all entries that are not durable, because the C extension has stopped
        writing them."""
        self.handed_index = self.stable_index

    def matches(self, index: Index, term: Term) -> bool:
        """Return whether this log contains an entry with the given index and term, as AppendEntries requires.

        A compacted index always counts as a match. Only committed entries are compacted, and every later
        leader has the same committed entries (Raft thesis 3.6.3).
        """
        if index > self.last_index:
            return False
        if index < self.first_index - 1:
            return True
        matched = self.term(index) == term
        assert matched or index > self.commit_index, "a leader contradicts a committed entry"
        return matched

    def append_matching(self, entries: Sequence[Entry]) -> Index | None:
        """Write the leader's `entries` into this log, replacing a conflicting entry and all entries after it.

        Returns the index of the first removed entry, or None if there was no conflict. Without a conflict,
        entries beyond `entries` are kept, because the message may be an old, delayed one. The caller must
        have checked that the entry before `entries` matches the leader's.
        """
        truncated: Index | None = None
        for place, entry in enumerate(entries):
            if entry.index <= self.last_index:
                if entry.index < self.first_index or self.term(entry.index) == entry.term:
                    continue
                truncated = entry.index
                self._truncate(entry.index)
            for new in entries[place:]:
                self.append(new)
            break
        return truncated

    def hint(self, prev_index: Index, prev_term: Term) -> tuple[Index, Term]:
        """Return the (index, term) of the last entry at which this log may still match the leader's.

        (`prev_index`, `prev_term`) is the leader's entry that this log lacks. The follower includes the
        result in its AppendEntries rejection, so that the leader can skip back many entries at once (Raft
        thesis 3.5).
        """
        index = self.newest_of_term(min(Index(prev_index - 1), self.last_index), prev_term)
        return index, self.term(index)

    def newest_of_term(self, high: Index, term: Term) -> Index:
        """Find the last entry at or before index `high` whose term is at most `term`, and return its index.
        Returns first_index - 1 if there is none."""
        low = Index(self.first_index - 1)  # always acceptable; the result is in low … high
        while low < high:
            middle = Index((low + high + 1) // 2)
            if self.term(middle) <= term:
                low = middle
            else:
                high = Index(middle - 1)
        return low

    def is_up_to_date(self, last_index: Index, last_term: Term) -> bool:
        """Return whether a log ending at (last_index, last_term) is at least as up to date as this one (Raft
        thesis 3.6.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def hand_out(self) -> Sequence[Entry]:
        """Return the entries that the caller must write to disk next. Each entry is returned only once."""
        if self.handed_index == self.last_index:
            return ()
        new = self._window[self.handed_index - self._offset :]
        self.handed_index = self.last_index
        return new

    def stable_to(self, index: Index) -> None:
        """Record that the log is durable up to `index`. Also evicts durable entries from memory if the cache
        is too large."""
        assert index <= self.handed_index, "durable before it was handed out"
        if index > self.stable_index:
            self.stable_index = index
            if self._window_bytes > self._cache_bytes_max:
                self._trim()

    def maybe_commit(self, index: Index) -> bool:
        """Raise commit_index to `index`. Return whether it advanced."""
        assert index <= self.last_index, "commit past the end of the log"
        if index <= self.commit_index:
            return False
        self.commit_index = index
        return True

    def deliver(self, bytes_max: int) -> Sequence[Entry]:
        """Return the next committed entries to apply, up to `bytes_max` payload bytes, and mark them as
        delivered."""
        if self.delivered_index == self.commit_index:
            return ()
        found = self.entries(Index(self.delivered_index + 1), self.commit_index, bytes_max)
        assert found, "a committed entry is missing"
        assert found[0].index == self.delivered_index + 1, "committed entries must be applied in order"
        self.delivered_index = found[-1].index
        return found

    def window(self) -> Sequence[Entry]:
        """Return the in-memory entries, for invariant checks."""
        return self._window

    def offset(self) -> Index:
        """Return the index just before the in-memory window, for invariant checks."""
        return self._offset

    def _from_window(self, low: Index, high: Index, bytes_max: int) -> Sequence[Entry]:
        found = self._window[low - self._offset - 1 : high - self._offset]
        size = 0
        for count, entry in enumerate(found):
            size += len(entry.payload)
            if size > bytes_max and count:
                return found[:count]
        return found

    def _truncate(self, index: Index) -> None:
        assert index > self.commit_index, "a committed entry must never be truncated"
        keep = Index(index - 1)
        if keep <= self._offset:
            self._window.clear()
            self._window_bytes = 0
            self._offset = keep
        else:
            cut = self._window[keep - self._offset :]
            del self._window[keep - self._offset :]
            self._window_bytes -= sum(len(entry.payload) + _ENTRY_OVERHEAD_BYTES for entry in cut)
        self.last_index = keep
        self.last_term = self.term(keep)
        self.stable_index = min(self.stable_index, keep)
        self.handed_index = min(self.handed_index, keep)
        self._slice_key = (Index(0), Index(0), Index(0))

    def stop_caching(self) -> None:
        """Evict all durable entries from memory, now and from now on."""
        self._cache_bytes_max = 0
        self._trim()

    def _trim(self) -> None:
        """Evict the oldest durable entries from memory until the cache is three quarters full. Evicting many
        at once avoids shifting the list on every append."""
        target = self._cache_bytes_max * 3 // 4
        count = 0
        while self._window_bytes > target and self._offset + count < self.stable_index:
            self._window_bytes -= len(self._window[count].payload) + _ENTRY_OVERHEAD_BYTES
            count += 1
        del self._window[:count]
        self._offset = Index(self._offset + count)
        self._slice, self._slice_key = (), (Index(0), Index(0), Index(0))  # it may hold an evicted entry
