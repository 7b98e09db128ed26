"""A Raft log in memory."""

from collections.abc import Sequence

from azimuth.cluster.raft.messages import Entry, EntryKind, HardState
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.types import Index, Term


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
