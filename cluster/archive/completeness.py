"""Remembers at which log entries a shard's data became incomplete or complete, until those are archived."""

from collections.abc import Sequence

from azimuth.cluster.migration.completeness import why_ended_incomplete
from azimuth.cluster.migration.record import decode
from azimuth.cluster.node.stored_formats import NoopRecord, record_in_noop
from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.types import Index


class CompletenessLog:
    """The changes of the reason why a shard's data are incomplete (migration/completeness.py)."""

    def __init__(self) -> None:
        self.changes: list[tuple[Index, str]] = []  # each reason applies from its entry on; "" is complete

    def on_committed(self, entries: Sequence[Entry], reason: str) -> None:
        """Record the `reason` that applies after `entries`. Where it is not known when the reason changed,
        the entries in question count as incomplete."""
        if not entries:
            return
        first = entries[0].index if self.changes else Index(0)
        # A member that catches up may apply a whole restore at once, so `reason` alone would not show it.
        for entry in entries:
            if record_in_noop(entry) is NoopRecord.MIGRATION:
                record = decode(entry.payload)
                if not record.definition.sources:  # the record of a restore
                    self._add(entry.index, entry.index, why_ended_incomplete(record.reason))
                    first = Index(entry.index + 1)
        self._add(first, entries[-1].index, reason)

    def _add(self, first: Index, last: Index, reason: str) -> None:
        """Record that `reason` began to apply at one of the entries from `first` to `last`, if it is new."""
        if not self.changes or reason != self.changes[-1][1]:
            self.changes.append((first if reason else Index(last + 1), reason))

    def forget_before(self, index: Index) -> None:
        """Drop the changes that the entries from `index` on do not need."""
        while len(self.changes) > 1 and self.changes[1][0] <= index:
            del self.changes[0]
