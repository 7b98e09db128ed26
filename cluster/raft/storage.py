"""The core's read-only interface to the durable log, implemented in `cluster/wal/storage.py` and
`cluster/runtime/storage/wal_thread.py`.

The core writes by handing entries out in `Ready`. The caller makes them durable and reports that with
`RaftNode.persisted`. The core reads only entries that were reported durable and have not been overwritten
since.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from azimuth.cluster.raft.messages import Entry, HardState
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
