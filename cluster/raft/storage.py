"""The core's read-only interface to the durable log, implemented in `cluster/wal/storage.py` and
`cluster/runtime/storage/wal_thread.py`.

The core writes by handing entries out in `Ready`. The caller makes them durable and reports that with
`RaftNode.persisted`. The core reads only entries that were reported durable and have not been overwritten
since.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from azimuth.cluster.raft.messages import Entry, EntryKind, HardState
from azimuth.cluster.types import Index, Term


@dataclass(frozen=True, slots=True)
class SnapshotMark:
    """The index and term of the last entry that a snapshot covers."""

    index: Index
    term: Term


class LogStorage(Protocol):
    """Read-only access to a member's durable Raft log, term and vote.

    The log holds the entries `first_index` to `last_index`, without gaps.

    * Compaction may raise `first_index` at any time, but never beyond `snapshot.index + 1`. After a restart,
      `first_index` may be lower again.
    * Installing a snapshot discards the whole log, unless the log contains the snapshot's last entry. The
      empty log then has `first_index == snapshot.index + 1` and `last_index == snapshot.index`.
    """

    @property
    def hard_state(self) -> HardState: ...

    @property
    def first_index(self) -> Index:
        """The index of the oldest entry that can be read; 1 until the log is compacted."""
        ...

    @property
    def last_index(self) -> Index:
        """The index of the newest entry, or first_index - 1 if the log is empty."""
        ...

    @property
    def snapshot(self) -> SnapshotMark | None:
        """The newest snapshot that the log knows to be durable on this node."""
        ...

    @property
    def memberships(self) -> Sequence[Index]:
        """The indexes of the MEMBERSHIP entries, ascending."""
        ...

    @property
    def had_user_record(self) -> bool:
        """Whether the log held a CONTROL entry when it was opened."""
        ...

    def term(self, index: Index) -> Term:
        """Return the term of the entry at `index`, or 0 for index 0. Raises KeyError outside [first_index -
        1, last_index]."""
        ...

    def entries(self, low: Index, high: Index, bytes_max: int) -> Sequence[Entry]:
        """Return entries `low` to `high` inclusive, limited to `bytes_max` payload bytes. Entry `low` is
        always included if it exists."""
        ...

    def on_applied(self, index: Index) -> None:
        """Record that the entries up to `index` are applied, so that a cache need not keep them."""
        ...


class MemoryStorage:
    """An in-memory `LogStorage` for tests."""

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

    @property
    def had_user_record(self) -> bool:
        return any(entry.kind is EntryKind.CONTROL for entry in self._entries)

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

    def on_applied(self, index: Index) -> None:
        """Do nothing, because this storage has no cache."""

    def append(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Store the hard state and entries. An entry at an existing index replaces that entry and all later
        ones."""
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
        """Record that a snapshot up to the entry `mark` is durable. If the log ends before that entry or
        conflicts with it, drop all entries and restart the log after `mark`."""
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
        """Discard the entries up to `up_to`, which a snapshot must cover."""
        assert self._snapshot is not None and up_to <= self._snapshot.index, "no snapshot covers that"
        if up_to > self._base.index:
            mark = SnapshotMark(up_to, self.term(up_to))
            del self._entries[: up_to - self._base.index]
            self._base = mark
