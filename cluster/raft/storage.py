"""The stable part of the log as the core sees it. `runtime/storage/wal_thread.py` and the simulator's disk
implement it.

The core only *reads* through this Protocol. It writes by handing entries out in `Ready`; the caller makes
them durable and says so with `RaftNode.persisted`. It asks only for what it was told is durable and has not
replaced since.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from azimuth.cluster.raft.messages import Entry, EntryKind, HardState
from azimuth.cluster.types import Index, Term


@dataclass(frozen=True, slots=True)
class SnapshotMark:
    """The last entry that a snapshot covers."""

    index: Index
    term: Term


class LogStorage(Protocol):
    """Durable entries `first_index … last_index`, gapless, and the durable hard state.

    `first_index` rises when the log is compacted, at any time, though never beyond `snapshot.index + 1`;
    after a restart it may be lower again. A snapshot that was installed replaces the whole log, unless that
    holds the snapshot's last entry: then `first_index == snapshot.index + 1`, and `last_index` is
    `snapshot.index` until more is appended.
    """

    @property
    def hard_state(self) -> HardState: ...

    @property
    def first_index(self) -> Index:
        """Index of the oldest entry that can be read; 1 until the log is compacted."""
        ...

    @property
    def last_index(self) -> Index:
        """first_index - 1 when the log holds no entry; so 0 at the very beginning."""
        ...

    @property
    def snapshot(self) -> SnapshotMark | None:
        """The newest snapshot that the log knows to be durable on this node."""
        ...

    @property
    def memberships(self) -> Sequence[Index]:
        """Where entries of kind MEMBERSHIP are, ascending."""
        ...

    def term(self, index: Index) -> Term:
        """Term of a stored entry, and of the one before the first; 0 for index 0. KeyError outside
        [first_index - 1, last_index]."""
        ...

    def entries(self, low: Index, high: Index, bytes_max: int) -> Sequence[Entry]:
        """Entries low … high inclusive, cut after `bytes_max` payload bytes but never empty if low exists."""
        ...


class MemoryStorage:
    """A `LogStorage` in memory, for tests. Entry i is _entries[i - _base.index - 1]."""

    def __init__(self, hard_state: HardState | None = None, entries: Sequence[Entry] = ()) -> None:
        self._hard_state = hard_state or HardState(Term(0), None)
        self._entries: list[Entry] = list(entries)
        self._base = SnapshotMark(Index(0), Term(0))
        self._snapshot: SnapshotMark | None = None

    @property
    def hard_state(self) -> HardState:
        return self._hard_state

    @property
    def first_index(self) -> Index:
        return Index(self._base.index + 1)

    @property
    def last_index(self) -> Index:
        return Index(self._base.index + len(self._entries))

    @property
    def snapshot(self) -> SnapshotMark | None:
        return self._snapshot

    @property
    def memberships(self) -> Sequence[Index]:
        return [entry.index for entry in self._entries if entry.kind is EntryKind.MEMBERSHIP]

    def term(self, index: Index) -> Term:
        if index == self._base.index:
            return self._base.term
        if not 1 <= index - self._base.index <= len(self._entries):
            raise KeyError(index)
        return self._entries[index - self._base.index - 1].term

    def entries(self, low: Index, high: Index, bytes_max: int) -> Sequence[Entry]:
        base = self._base.index
        assert low > base, "entries that were compacted away"
        found: list[Entry] = []
        size = 0
        for entry in self._entries[low - base - 1 : high - base]:
            size += len(entry.payload)
            if found and size > bytes_max:
                break
            found.append(entry)
        return found

    def append(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Store durably; an entry at an existing index replaces it and everything after it."""
        if hard_state is not None:
            self._hard_state = hard_state
        for entry in entries:
            place = entry.index - self._base.index - 1
            assert 0 <= place <= len(self._entries), "entries must leave no gap"
            covered = 0 if self._snapshot is None else self._snapshot.index
            assert entry.index > covered, "an entry that a snapshot covers must not be replaced"
            del self._entries[place:]
            self._entries.append(entry)

    def mark_snapshot(self, mark: SnapshotMark) -> None:
        """A snapshot up to there is durable. If the log neither holds that entry nor begins behind it, the
        snapshot was installed: all entries are dropped, and the log begins behind it."""
        if self._snapshot is not None and mark.index <= self._snapshot.index:
            return
        self._snapshot = mark
        base, last = self._base, self.last_index
        if mark.index < base.index or mark == base:
            return
        if base.index < mark.index <= last and self.term(mark.index) == mark.term:
            return
        self._base = mark
        self._entries.clear()

    def compact(self, up_to: Index) -> None:
        """Forget the entries up to that one, which a snapshot must cover."""
        assert self._snapshot is not None and up_to <= self._snapshot.index, "no snapshot covers that"
        if up_to > self._base.index:
            mark = SnapshotMark(up_to, self.term(up_to))
            del self._entries[: up_to - self._base.index]
            self._base = mark
