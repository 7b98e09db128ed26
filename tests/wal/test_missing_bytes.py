"""Tests of the WAL's estimate of the disk space that its next writes need."""

import random

from azimuth.cluster.raft.messages import Entry, EntryKind, HardState
from azimuth.cluster.wal import writer as writer_module
from azimuth.cluster.wal.writer import WalWriter
from tests.support.memory_disk import MemoryDisk

IDENTITY = "c/0001-001"


def entry(index, size):
    return Entry(index, 1, EntryKind.EFFECTS, bytes(size))


def test_writes_never_allocate_more_than_was_missing(monkeypatch):
    monkeypatch.setattr(writer_module, "_TAIL_FROM_SEGMENT_BYTES", 0)
    chance, writer, index = random.Random(1), WalWriter.open(MemoryDisk(), IDENTITY, 40_000), 0
    writer.write([(HardState(1, None), [])])
    estimates = set()
    for _ in range(300):
        sizes = [chance.randrange(chance.choice([100, 30_000, 90_000])) for _ in range(chance.randint(1, 5))]
        entries = [entry(index := index + 1, size) for size in sizes]
        missing = writer.missing_bytes(writer.entry_bytes(entries[:-1]), writer.entry_bytes(entries[-1:]))
        before = writer.sizes
        for one in entries:
            writer.write([(None, [one])])
        assert writer.sizes - before <= missing
        estimates.add(missing)
        while chance.random() < 0.6 and writer.idle():
            pass
    assert {0, 40_000 + writer_module.margin_bytes(40_000)} < estimates


def test_log_without_room_for_entries_can_still_record_a_vote_and_a_snapshot():
    writer, index = WalWriter.open(MemoryDisk(), IDENTITY, 1 << 20), 0
    for size in (100_000, 1000, 1):
        while not writer.missing_bytes(0, writer.entry_bytes([entry(1, size)])):
            writer.write([(None, [entry(index := index + 1, size)])])
    assert writer.hand_off().end - writer.position < 100, "the C extension would use the rest"
    writer.write([(HardState(2, "0001-002"), [])])
    writer.mark_snapshot(index, 1)
    assert writer.sizes == 1 << 20
