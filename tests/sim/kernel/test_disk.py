"""The simulated disk, and WAL recovery after its worst faults."""

import random

import pytest

from azimuth.cluster.errors import WalCorrupt
from azimuth.cluster.raft.messages import Entry, EntryKind, HardState
from azimuth.cluster.sim.kernel.disk import SimDisk
from azimuth.cluster.sim.kernel.scheduler import World
from azimuth.cluster.types import Index, NodeId, Term
from azimuth.cluster.wal.format import (
    KIND_HARD_STATE,
    RECORD_HEADER_BYTES,
    encode_record,
    segment_name,
    segment_seed,
)
from azimuth.cluster.wal.writer import WalWriter

IDENTITY = "c/0001-001"


class Bench:
    """A simulated disk with a WAL writer. Time advances only on request."""

    def __init__(self, seed: int = 1, segment_bytes: int = 4096) -> None:
        self.world = World(seed)
        self.disk = SimDisk(self.world, random.Random(seed))
        self.segment_bytes = segment_bytes
        self.writer = self.open()

    def open(self) -> WalWriter:
        self.disk.begin()
        self.writer = WalWriter.open(self.disk, IDENTITY, self.segment_bytes)
        self.wait()
        return self.writer

    def wait(self) -> None:
        """Advance time until the disk has completed all operations."""
        self.world.run_until(max(self.disk.cursor, self.world.now))

    def write(self, index: int, term: int = 1, size: int = 20, count: int = 1) -> None:
        self.disk.begin()
        entries = [entry(index + more, term, size) for more in range(count)]
        self.writer.write([(None, entries)])

    def vote(self, term: int, vote: str) -> None:
        self.disk.begin()
        self.writer.write([(HardState(Term(term), NodeId(vote)), ())])

    def last_index(self) -> int:
        return self.writer.recovered.positions.last_index


def entry(index: int, term: int = 1, size: int = 20) -> Entry:
    return Entry(Index(index), Term(term), EntryKind.EFFECTS, b"%d" % index * size)


def test_failed_sync_of_a_sync_marker_does_not_corrupt_the_log_after_a_power_cut() -> None:
    bench = Bench()
    bench.write(1)
    bench.wait()
    bench.disk.fail_syncs = 1
    with pytest.raises(OSError):
        bench.writer.write_sync_marker()
    bench.disk.on_kill()  # the process exits; the marker is only in the page cache
    bench.open()
    bench.write(2)
    bench.wait()
    bench.disk.on_power_cut()
    bench.open()
    assert bench.last_index() == 2


def test_remains_of_a_torn_batch_behind_a_sync_marker_are_discarded() -> None:
    """A torn batch at p is zeroed, but that sync fails, so the zeros are only in the page cache.

    The next process sees a clean log and writes a sync marker at p. After a power cut the rest of the torn
    batch reappears behind the marker.
    """
    bench = Bench()
    bench.write(1)
    bench.wait()
    bench.disk.begin()
    assert bench.writer.write_sync_marker()
    bench.wait()
    file = bench.disk.names[segment_name(1)]
    end = bench.writer._position
    seal = end - RECORD_HEADER_BYTES
    ghost = encode_record(segment_seed(IDENTITY, 1), end, seal, KIND_HARD_STATE, 0, 7, b"\x010001-009")
    file.durable[end : end + len(b"".join(ghost))] = b"".join(ghost)
    bench.disk.on_power_cut()
    bench.open()
    assert bench.writer.recovered.cut_bytes > 0
    assert bench.writer.recovered.hard_state.term == 0
    bench.write(2)
    bench.wait()
    bench.disk.on_power_cut()
    bench.open()
    assert bench.last_index() == 2


@pytest.mark.parametrize("zeroed_by", ["a start", "the end of a handoff"])
def test_zeros_whose_sync_failed_leave_nothing_behind_the_end_of_a_segment(zeroed_by: str) -> None:
    bench = Bench()
    bench.write(1)
    place = bench.writer.hand_off()
    assert place is not None
    bench.writer.file.write_durable(place.position, bytes(300) + b"unfinished" * 70)  # its start is missing
    bench.wait()
    bench.disk.fail_syncs = 1
    with pytest.raises(OSError):
        bench.open() if zeroed_by == "a start" else bench.writer.resume(0, 1000)
    bench.disk.on_kill()  # the zeros are in the page cache, and not on the disk
    bench.open()
    bench.write(2, size=3900)  # too large for this segment
    bench.wait()
    bench.disk.on_power_cut()
    bench.open()
    assert (bench.last_index(), bench.writer.recovered.segment) == (2, 2)


def test_power_cut_keeps_synced_data_and_may_lose_unsynced_data() -> None:
    survived = set()
    for seed in range(30):
        bench = Bench(seed)
        bench.write(1)
        bench.wait()
        bench.write(2)  # its sync is under way
        bench.world.run_until(bench.world.now + 10)
        bench.disk.on_power_cut()
        bench.open()
        survived.add(bench.last_index())
    assert survived == {1, 2}


def test_sigkill_keeps_earlier_writes_and_drops_later_ones() -> None:
    bench = Bench()
    bench.write(1)
    bench.disk.on_kill()  # the write is already in the page cache
    bench.open()
    assert bench.last_index() == 1
    bench.disk.cursor = bench.world.now + 1_000  # the process is busy with something else first
    bench.write(2)
    bench.disk.on_kill()
    bench.open()
    assert bench.last_index() == 1


def test_a_record_of_many_sectors_tears() -> None:
    torn = 0
    for seed in range(30):
        bench = Bench(seed, segment_bytes=65536)
        bench.write(1, size=200, count=20)
        bench.world.run_until(bench.world.now + 10)
        bench.disk.on_power_cut()
        bench.open()
        torn += 0 < bench.last_index() < 20
    assert torn > 0


def test_flipped_bit_before_the_last_batch_is_detected() -> None:
    bench = Bench()
    for index in range(1, 6):
        bench.write(index)
        bench.wait()
    bench.disk.names[segment_name(1)].rot(400, 3)
    bench.disk.on_kill()
    with pytest.raises(WalCorrupt):
        bench.open()


def test_full_disk_refuses_only_new_files() -> None:
    bench = Bench()
    bench.disk.full = True
    bench.write(1)
    bench.wait()
    with pytest.raises(OSError):
        for index in range(2, 200):
            bench.write(index, size=100)
    bench.disk.on_kill()
    bench.disk.full = False
    bench.open()
    assert bench.last_index() >= 1


def test_ending_a_stall_completes_the_waiting_write() -> None:
    bench = Bench()
    bench.disk.stall_until = bench.world.now + 30_000_000
    bench.write(1)
    assert bench.disk.cursor >= bench.world.now + 30_000_000
    bench.disk.free()
    assert bench.disk.cursor < bench.world.now + 1_000
    bench.wait()
    bench.disk.on_power_cut()
    bench.open()
    assert bench.last_index() == 1


def test_deleted_files_are_counted_only_at_the_instant_of_their_deletion() -> None:
    bench = Bench()
    for name, size in (("a", 100), ("b", 20)):
        bench.disk.create(name, size)
        bench.disk.unlink(name)
    assert bench.disk.just_deleted_bytes == 120
    bench.wait()
    assert bench.disk.just_deleted_bytes == 0


def test_sync_of_a_directory_covers_neither_its_parent_nor_its_subdirectories() -> None:
    disk = SimDisk(World(1), random.Random(1), names_in_any_order=True)
    with disk.instantly():
        disk.create("wal/", 0)
        disk.create("wal/1", 0)
        disk.sync_dir("wal/")
        assert not disk.is_name_synced("wal/1")
        disk.create("wal/2", 0)
        disk.sync_dir("")
    assert disk.is_name_synced("wal/1")
    assert not disk.is_name_synced("wal/2")


def test_kill_at_a_call_finds_all_earlier_calls_complete_and_that_call_not_begun() -> None:
    states = []
    for number in range(4):
        world = World(1)
        disk, times_us = SimDisk(world, random.Random(1)), []
        disk.before_call = lambda call, directory, disk=disk, times_us=times_us: times_us.append(disk.cursor)
        disk.begin()
        file = disk.create("old", 1)
        file.write(0, b"x")
        file.sync()
        disk.rename("old", "new")
        world.run_until(times_us[number])
        disk.on_kill()
        states.append([(name, one.read(0, 1), one.is_synced(0, 1)) for name, one in disk.names.items()])
    assert states == [[], [("old", b"\0", True)], [("old", b"x", False)], [("old", b"x", True)]]
