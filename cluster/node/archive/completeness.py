"""Remembers at which log entries a shard's data became incomplete or complete, until those are archived."""

from collections.abc import Sequence

from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.types import Index


class CompletenessLog:
    """The changes of the reason why a shard's data are incomplete (node/migration/completeness.py)."""

    def __init__(self) -> None:
        self.changes: list[tuple[Index, str]] = []  # each reason applies from its entry on; "" is complete

    def on_committed(self, entries: Sequence[Entry], reason: str) -> None:
        """Record the `reason` that applies after `entries`. Where it is not known when the reason changed,
        the entries in question count as incomplete."""
        if not entries or (self.changes and reason == self.changes[-1][1]):
            return
        first = entries[0].index if self.changes else Index(0)
        self.changes.append((first if reason else Index(entries[-1].index + 1), reason))

    def forget_before(self, index: Index) -> None:
        """Drop the changes that the entries from `index` on do not need."""
        while len(self.changes) > 1 and self.changes[1][0] <= index:
            del self.changes[0]
