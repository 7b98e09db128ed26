"""Snapshot marks, installed snapshots and compaction in the WAL."""

from dataclasses import dataclass

import pytest

from azimuth.cluster.raft.messages import Entry, EntryKind, HardState
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.types import Index, NodeId, Term
from azimuth.cluster.wal.cache import RecentEntries
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.reader import WalReader
from azimuth.cluster.wal.storage import DurableLog
from azimuth.cluster.wal.writer import WalWriter, Written
from tests.support.keys import file_keys
from tests.support.memory_disk import MemoryDisk

IDENTITY = "c/0001-001"
SEGMENT_BYTES = 512
KEYS: FileKeys | None = None


@pytest.fixture(autouse=True, scope="module", params=["plain", "encrypted"])
def keys(request: pytest.FixtureRequest) -> None:
    """Run every test on both an unencrypted and an encrypted log."""
    global KEYS
    KEYS = file_keys() if request.param == "encrypted" else None


def entry(index: int, term: int = 1, payload: bytes = b"") -> Entry:
    return Entry(Index(index), Term(term), EntryKind.EFFECTS, payload or b"payload of %d/%d" % (index, term))


def hard_state(term: int, vote: str | None = "0001-002") -> HardState:
    return HardState(Term(term), None if vote is None else NodeId(vote))


def mark(index: int, term: int = 1) -> SnapshotMark:
    return SnapshotMark(Index(index), Term(term))


def open_journal(disk: MemoryDisk) -> WalWriter:
    return WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=KEYS)


@dataclass
class State:
    """The state that a node recovers from its WAL."""

    hard_state: HardState
    snapshot: SnapshotMark | None
    base: SnapshotMark
    entries: list[Entry]

    @property
    def last_index(self) -> int:
        return self.base.index + len(self.entries)


def state_of(disk: MemoryDisk) -> State:
    """Recover a copy of `disk`, read every entry back and return the state. Raises the errors of
    `WalWriter.open`."""
    disk = disk.copy()
    recent = RecentEntries(1 << 30)
    found = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, recent, KEYS).recovered
    positions = found.positions
    base = positions.first_index - 1
    reader = WalReader(disk, IDENTITY, positions, KEYS)
    entries = reader.entries(positions.first_index, positions.last_index, 1 << 30)
    assert (recent.entries(positions.first_index, positions.last_index, 1 << 30) or []) == entries
    assert [positions.term(one.index) for one in entries] == [one.term for one in entries]
    assert [one.index for one in entries] == list(range(base + 1, positions.last_index + 1))
    return State(found.hard_state, found.snapshot, mark(base, positions.term(base)), entries)


def open_log(disk: MemoryDisk, cache_bytes: int = 1 << 20) -> DurableLog:
    return DurableLog(disk, IDENTITY, SEGMENT_BYTES, cache_bytes, KEYS)


def write(log: DurableLog, *entries: Entry, state: HardState | None = None) -> None:
    log.on_written(log.writer.write([(state, entries)]))


def install(log: DurableLog, index: int, term: int) -> Written:
    written = log.writer.mark_snapshot(index, term)
    log.on_written(written)
    return written


def compact(log: DurableLog, up_to: int) -> None:
    log.compact(Index(up_to))
    log.writer.compact(up_to)


def read_all(log: DurableLog) -> list[Entry]:
    return list(log.entries(log.first_index, log.last_index, 1 << 30))


def test_snapshot_mark_inside_the_log_keeps_all_entries() -> None:
    disk = MemoryDisk()
    log = open_log(disk)
    write(log, *(entry(index) for index in range(1, 6)), state=hard_state(3))
    assert not log.snapshot
    written = install(log, 4, 1)
    assert (written.snapshot, written.is_reset) == (mark(4), False)
    assert (log.snapshot, log.first_index, log.last_index) == (mark(4), 1, 5)
    state = state_of(disk)
    assert (state.snapshot, state.base, state.last_index) == (mark(4), mark(0, 0), 5)
    assert state.hard_state == hard_state(3)


def test_older_or_equal_snapshot_mark_is_not_written() -> None:
    disk = MemoryDisk()
    log = open_log(disk)
    write(log, entry(1), entry(2), state=hard_state(1))
    install(log, 2, 1)
    for index in (1, 2):
        written = install(log, index, 1)
        assert (written.snapshot, written.bytes_written) == (None, 0)
    assert log.snapshot == state_of(disk).snapshot == mark(2)


@pytest.mark.parametrize(("index", "term"), [(9, 4), (4, 2), (5, 3)])
def test_snapshot_mark_outside_the_log_restarts_the_log_after_it(index: int, term: int) -> None:
    disk = MemoryDisk()
    log = open_log(disk)
    write(log, *(entry(one) for one in range(1, 6)), state=hard_state(4))
    assert read_all(log)
    assert install(log, index, term).is_reset
    for _ in range(2):
        assert (log.snapshot, log.first_index, log.last_index) == (mark(index, term), index + 1, index)
        assert (log.term(Index(index)), log.hard_state) == (term, hard_state(4))
        assert list(log.entries(Index(index + 1), Index(index + 1), 1000)) == []
        with pytest.raises(KeyError):
            log.term(Index(index - 1))
        log = open_log(disk)
    with pytest.raises(AssertionError):
        log.writer.write([(None, [entry(index + 2, 4)])])
    log = open_log(disk)
    write(log, entry(index + 1, 4))
    assert read_all(log) == state_of(disk).entries == [entry(index + 1, 4)]
    with pytest.raises(AssertionError, match="snapshot"):
        log.writer.write([(None, [entry(index, 4)])])


@pytest.mark.parametrize("cache_bytes", [0, 1 << 20])
def test_compaction_removes_segments_and_what_is_left_is_read_and_recovered(cache_bytes: int) -> None:
    disk = MemoryDisk()
    log = open_log(disk, cache_bytes)
    for index in range(1, 21):
        write(log, entry(index, 1 + index // 7, b"x" * 60), state=hard_state(5) if index == 1 else None)
    names, everything = disk.list(), read_all(log)
    assert len(names) > 4
    assert log.writer.sizes == len(names) * SEGMENT_BYTES
    install(log, 15, 3)
    compact(log, 10)
    assert (log.first_index, log.last_index, log.term(Index(10))) == (11, 20, 2)
    with pytest.raises(KeyError):
        log.term(Index(9))
    assert read_all(log) == everything[10:]
    assert len(disk.list()) < len(names)
    assert names[0] not in disk.list() and names[-1] in disk.list()
    assert log.writer.sizes == len(disk.list()) * SEGMENT_BYTES
    state = state_of(disk)
    assert (state.hard_state, state.snapshot) == (hard_state(5), mark(15, 3))
    assert state.base.index <= 10, "a segment that is kept may hold older entries too"
    assert state.entries == everything[state.base.index :]
    compact(log, 15)
    write(log, entry(21, 3, b"y" * 400))
    again = open_log(disk, cache_bytes)
    assert again.writer.sizes == log.writer.sizes == sum(file.size() for file in disk.names.values())
    assert read_all(again)[-6:] == [*everything[15:], entry(21, 3, b"y" * 400)]


def test_all_but_the_active_segment_can_be_deleted_after_a_reset() -> None:
    disk = MemoryDisk()
    log = open_log(disk)
    for index in range(1, 21):
        write(log, entry(index, 1, b"x" * 60), state=hard_state(1) if index == 1 else None)
    install(log, 1000, 9)
    compact(log, 1000)
    assert len(disk.list()) == 1
    write(log, entry(1001, 9))
    state = state_of(disk)
    assert (state.base, state.snapshot, state.entries) == (mark(1000, 9), mark(1000, 9), [entry(1001, 9)])


def test_compaction_beyond_the_snapshot_is_refused() -> None:
    disk = MemoryDisk()
    log = open_log(disk)
    write(log, entry(1), entry(2), entry(3), state=hard_state(1))
    for up_to in (1, 3):
        with pytest.raises(AssertionError, match="no snapshot"):
            log.compact(Index(up_to))
        with pytest.raises(AssertionError, match="no snapshot"):
            log.writer.compact(up_to)
        if log.snapshot is None:
            install(log, 2, 1)


def test_entry_larger_than_the_cache_is_cached_briefly_and_its_disk_read_is_announced() -> None:
    log, large, sizes = open_log(MemoryDisk(), cache_bytes=100), entry(1, payload=bytes(1000)), []
    log.reader.before_read.add(sizes.append)
    write(log, large, entry(2))
    assert log.entries(Index(1), Index(1), 0) == [large] and not sizes
    write(log, entry(3, payload=bytes(100)))
    assert log.entries(Index(1), Index(1), 0) == [large] and max(sizes) > 1000
