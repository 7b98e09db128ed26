"""Decides whether a WAL could have detected that a damaged disk has lost synced entries (invariant 5).

Damage looks like a torn write only in the last batch of which something is left. An intact record of a later
batch proves that the damaged one was synced, and recovery must then refuse the log. The check uses only the
positions of the records and of the injected faults.
"""

from typing import NamedTuple

from azimuth.cluster.sim.kernel.disk import SimFile
from azimuth.cluster.wal.writer import Written


class _Record(NamedTuple):
    """The place of one entry in a segment."""

    file: SimFile
    batch: int
    start: int
    end: int

    @property
    def is_intact(self) -> bool:
        return not any(start < self.end and self.start < end for start, end in self.file.damaged_ranges)


class EntryRecords:
    """The places of the entries that one node has synced since it opened its log."""

    def __init__(self) -> None:
        self._records: dict[int, _Record] = {}  # by index
        self._batches = 0

    def on_written(self, file: SimFile, written: Written) -> None:
        """Record the entries of a batch that is synced in `file`."""
        self._batches += 1
        for entry, (start, end) in zip(written.entries, written.spans, strict=True):
            self._records[entry.index] = _Record(file, self._batches, start, end)

    def find_proof_of_loss(self, lost: range) -> int | None:
        """Return an entry among the `lost` indexes whose record is intact, and is in a later batch than the
        first of them. Returns None if there is none."""
        records = {index: self._records[index] for index in lost if index in self._records}
        first_batch = min((record.batch for record in records.values()), default=0)
        return next(
            (index for index, one in records.items() if one.batch > first_batch and one.is_intact), None
        )
