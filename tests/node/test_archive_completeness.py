"""The entries at which the archive learns that a shard's data became incomplete or complete."""

from dataclasses import replace

import pytest

from azimuth.cluster.archive.completeness import CompletenessLog
from azimuth.cluster.migration.completeness import restored_record
from azimuth.cluster.raft.messages import Entry, EntryKind

MARK = restored_record("restore", "unfinished")
RECORDS = {3: MARK, 6: replace(MARK, reason="")}
LOG = [
    Entry(index, 1, EntryKind.NOOP, RECORDS[index].encode())
    if index in RECORDS
    else Entry(index, 1, EntryKind.EFFECTS, b"write")
    for index in range(1, 10)
]


@pytest.mark.parametrize("batch_size", range(1, len(LOG) + 1))
def test_exactly_the_entries_of_a_restore_are_incomplete_however_they_are_batched(batch_size):
    log = CompletenessLog()
    for at in range(0, len(LOG), batch_size):
        batch = LOG[at : at + batch_size]
        log.on_committed(batch, "unfinished" if 3 <= batch[-1].index < 6 else "")

    def reason_at(index):
        return next((reason for first, reason in reversed(log.changes) if first <= index), "")

    assert [entry.index for entry in LOG if reason_at(entry.index)] == [3, 4, 5, 6]


def test_entries_among_which_a_copy_may_be_incomplete_are_incomplete():
    log = CompletenessLog()
    writes = [Entry(index, 1, EntryKind.EFFECTS, b"write") for index in range(1, 7)]
    for at, reason in ((0, ""), (2, "copying"), (4, "")):
        log.on_committed(writes[at : at + 2], reason)
    assert log.changes == [(3, ""), (3, "copying"), (7, "")]
