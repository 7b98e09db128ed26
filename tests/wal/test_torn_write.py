"""Damage to the last synced batch is refused, or leaves the log marked as incomplete."""

import random

import pytest

from azimuth.cluster.errors import WalCorrupt
from azimuth.cluster.raft.messages import Entry, EntryKind, HardState
from azimuth.cluster.wal.format import INCOMPLETE_NAME, RECORD_HEADER_BYTES, segment_name
from azimuth.cluster.wal.writer import WalWriter
from tests.support.keys import file_keys
from tests.support.memory_disk import MemoryDisk

IDENTITY, SEGMENT_BYTES, TERM = "c/0001-001", 4096, 3


class Log:
    """A log with entry 1, and a last batch with one entry for each of `payloads`."""

    def __init__(self, keys, *payloads, hard_state=None):
        self.disk, self.keys = MemoryDisk(), keys
        writer = self.open(self.disk)
        writer.write([(HardState(TERM, None), [Entry(1, TERM, EntryKind.NOOP, b"")])])
        self.start = writer.position
        entries = [Entry(2 + n, TERM, EntryKind.EFFECTS, it) for n, it in enumerate(payloads)]
        self.spans = writer.write([(hard_state, entries)]).spans
        self.end = writer.position

    def open(self, disk):
        return WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=self.keys)

    def changed(self, position, change):
        """Return a copy of the disk in which the bytes at `position` are passed through `change`."""
        disk = self.disk.copy()
        content = disk.names[segment_name(1)].current
        new = change(content[position:])
        content[position : position + len(new)] = new
        return disk

    def zeroed(self, start, end):
        return self.changed(start, lambda old: bytes(end - start))


@pytest.fixture(params=["plain", "encrypted"])
def keys(request):
    return file_keys() if request.param == "encrypted" else None


def test_flipped_bit_in_a_completely_written_record_is_damage(keys):
    log = Log(keys, b"paid" * 20, b"sent" * 20)
    start, end = log.spans[0]
    for position in range(start + RECORD_HEADER_BYTES, end):
        with pytest.raises(WalCorrupt, match="written completely"):
            log.open(log.changed(position, lambda old: bytes([old[0] ^ 4])))


@pytest.mark.parametrize("payload", [b"paid" * 20, bytes(100) + b"paid", b"paid" + bytes(100)])
def test_no_damage_cuts_off_an_entry_without_a_mark_that_covers_it(keys, payload):
    log, rng = Log(keys, payload, payload), random.Random(1)
    changes = (lambda old: bytes([old[0] ^ 1 << rng.randrange(8)]), lambda old: rng.randbytes(9))
    for position in range(log.start, log.end):
        for change in changes:
            disk = log.changed(position, change)
            try:
                found = log.open(disk).recovered
            except WalCorrupt:
                continue
            assert found.positions.last_index == 3 or INCOMPLETE_NAME in disk.list()
            assert found.cut_end in (None, (TERM, 3))


def test_cut_ends_at_the_last_entry_whose_header_is_left(keys):
    log = Log(keys, b"a" * 200, b"b" * 200)
    start, _ = log.spans[0]
    found = log.open(log.zeroed(start + 100, start + 164)).recovered
    assert (found.positions.last_index, found.cut_end) == (1, (TERM, 3))


def test_end_of_a_cut_is_unknown_if_a_header_is_missing_or_is_a_vote(keys):
    log = Log(keys, b"a" * 200, b"b" * 200)
    assert log.open(log.zeroed(log.start, log.start + 64)).recovered.cut_end is None
    log = Log(keys, b"a" * 200, hard_state=HardState(TERM, "0001-002"))
    assert log.open(log.zeroed(log.start + RECORD_HEADER_BYTES, log.end)).recovered.cut_end is None


def test_log_stays_incomplete_after_a_restart_and_an_intact_log_is_complete(keys):
    log = Log(keys, b"a" * 200)
    disk = log.zeroed(log.end - 64, log.end)
    log.open(disk)
    assert log.open(disk).recovered.cut_end is None and INCOMPLETE_NAME in disk.list()
    log.open(log.disk)
    assert INCOMPLETE_NAME not in log.disk.list()


def test_zeroed_record_before_a_later_batch_is_damage(keys):
    log = Log(keys, b"paid" * 20)
    log.open(log.disk).write([(None, [Entry(3, TERM, EntryKind.EFFECTS, b"sent")])])
    with pytest.raises(WalCorrupt, match="before a valid one"):
        log.open(log.zeroed(*log.spans[0]))
