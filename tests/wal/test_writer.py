"""The WAL's format and recovery, on a disk that loses, tears and corrupts writes."""

import errno
import random
from collections.abc import Sequence
from io import BytesIO

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from azimuth.cluster.errors import ConfigError, WalCorrupt
from azimuth.cluster.raft.messages import Entry, EntryKind, HardState
from azimuth.cluster.types import Index, NodeId, Term
from azimuth.cluster.wal.cache import RecentEntries
from azimuth.cluster.wal.encryption import PIECE_BYTES, Altered, Cipher, FileKeys
from azimuth.cluster.wal.format import (
    INCOMPLETE_NAME,
    RECORD_HEADER_BYTES,
    decode_record,
    encode_record,
    header_bytes,
    segment_name,
    segment_seed,
    used_bytes,
)
from azimuth.cluster.wal.index import LogPositions
from azimuth.cluster.wal.reader import WalReader
from azimuth.cluster.wal.writer import WalWriter
from tests.support.keys import file_keys
from tests.support.memory_disk import MemoryDisk, MemoryFile, PowerCut
from tests.support.memory_storage import MemoryStorage
from tests.support.seeds import seeds

IDENTITY = "c/0001-001"
SEGMENT_BYTES = 1024
Append = tuple[HardState | None, list[Entry]]
State = tuple[HardState, tuple[Entry, ...]]
KEYS: FileKeys | None = None


@pytest.fixture(autouse=True, scope="module", params=["plain", "encrypted"])
def keys(request: pytest.FixtureRequest) -> None:
    """Run every test on both an unencrypted and an encrypted log."""
    global KEYS
    KEYS = file_keys() if request.param == "encrypted" else None


def entry(index: int, term: int, payload: bytes = b"") -> Entry:
    return Entry(Index(index), Term(term), EntryKind.EFFECTS, payload or b"payload of %d/%d" % (index, term))


def hard_state(term: int, vote: str | None = "0001-002") -> HardState:
    return HardState(Term(term), None if vote is None else NodeId(vote))


def state_of(disk: MemoryDisk) -> State:
    """Recover the log on `disk` and return its hard state and entries. Raises the errors of
    `WalWriter.open`."""
    recent = RecentEntries(1 << 30)
    writer = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, recent, KEYS)
    found = writer.recovered
    reader = WalReader(disk, IDENTITY, found.positions, KEYS)
    entries = reader.entries(1, found.positions.last_index, 1 << 30)
    assert (recent.entries(1, found.positions.last_index, 1 << 30) or []) == entries
    for item in entries:
        assert found.positions.term(item.index) == item.term
    return found.hard_state, tuple(entries)


def reference_state(reference: MemoryStorage) -> State:
    return reference.hard_state, tuple(reference.entries(Index(1), reference.last_index, 1 << 30))


def states_within(before: State, batch: Sequence[Append]) -> list[State]:
    """Return `before` and the state after each record of `batch`."""
    reference = MemoryStorage(before[0], before[1])
    found = [before]
    for state, entries in batch:
        for step in [(state, []), *((None, [one]) for one in entries)]:
            reference.append(*step)
            found.append(reference_state(reference))
    return found


def small_log(*, ends_with_sync_marker: bool) -> tuple[MemoryDisk, list[State], tuple[str, int]]:
    """Build a log of several segments with overwritten entries.

    Returns the disk, the states that the last batch may leave (from none of it to all of it), and the file
    and position at which that batch starts.
    """
    disk = MemoryDisk()
    writer = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=KEYS)
    reference = MemoryStorage()
    batches: list[list[Append]] = [
        [(hard_state(1), []), (None, [entry(1, 1), entry(2, 1)])],
        [(None, [entry(3, 1, b"x" * 300), entry(4, 1)])],
        [(hard_state(2, None), [entry(4, 2)]), (None, [entry(5, 2), entry(6, 2, b"\0" * 50)])],
        [(None, [entry(7, 2, b"y" * 401)])],
        [(hard_state(3), [entry(6, 3), entry(7, 3)])],
        [(None, [entry(8, 3, b"z" * 270)])],
        [(None, [entry(9, 3)])],
        [(hard_state(4), [entry(10, 4), entry(11, 4)])],
    ]
    allowed: list[State] = []
    begins = (segment_name(1), 0)
    for batch in batches:
        written = writer.write(batch)
        allowed = states_within(reference_state(reference), batch)
        for append in batch:
            reference.append(*append)
        begins = (segment_name(written.segment), writer._position - written.bytes_written)
    if ends_with_sync_marker:
        assert writer.write_sync_marker()
        assert not writer.write_sync_marker()
    assert len(disk.names) >= 3
    assert allowed[-1] == reference_state(reference) == state_of(disk.copy())
    return disk, allowed, begins


some_and_all = pytest.mark.parametrize("step", [7, pytest.param(1, marks=pytest.mark.nightly)])


@pytest.mark.ci
@pytest.mark.parametrize("ends_with_sync_marker", [False, True])
@pytest.mark.parametrize("flip", [0x01, pytest.param(0x80, marks=pytest.mark.nightly)])
@some_and_all
def test_one_damaged_byte_anywhere_is_harmless_or_refused(
    ends_with_sync_marker: bool, flip: int, step: int
) -> None:
    disk, allowed, (last_name, last_position) = small_log(ends_with_sync_marker=ends_with_sync_marker)
    refused = 0
    for name in disk.list():
        for position in range(0, len(disk.names[name].current), step):
            damaged = disk.copy()
            damaged.names[name].current[position] ^= flip
            try:
                state = state_of(damaged)
            except WalCorrupt as error:
                assert "\n" not in str(error) and ".wal at " in str(error)
                refused += 1
                continue
            if state != allowed[-1]:
                assert not ends_with_sync_marker and name == last_name and position >= last_position, (
                    name,
                    position,
                )
                assert state in allowed
                assert INCOMPLETE_NAME in damaged.list()
            assert state_of(damaged.copy()) == state, "the second start sees what the first one saw"
    assert refused > 0


@pytest.mark.parametrize("ends_with_sync_marker", [False, True])
@some_and_all
def test_segment_truncated_at_any_byte_is_refused(ends_with_sync_marker: bool, step: int) -> None:
    disk, allowed, _ = small_log(ends_with_sync_marker=ends_with_sync_marker)
    for name in disk.list():
        for size in range(0, len(disk.names[name].current), step):
            damaged = disk.copy()
            del damaged.names[name].current[size:]
            with pytest.raises(WalCorrupt):
                state_of(damaged)
    assert state_of(disk) == allowed[-1]


@some_and_all
def test_zeroed_tail_loses_at_most_the_last_batch(step: int) -> None:
    disk, allowed, (last_name, last_position) = small_log(ends_with_sync_marker=False)
    for name in disk.list():
        for position in range(last_position if name == last_name else 0, SEGMENT_BYTES, step):
            damaged = disk.copy()
            damaged.names[name].current[position:] = bytes(len(damaged.names[name].current) - position)
            try:
                state = state_of(damaged)
            except WalCorrupt:
                assert name != last_name
                continue
            assert state == allowed[-1] or (name == last_name and state in allowed)


@pytest.mark.parametrize("missing", [1, 2])
def test_a_missing_segment_is_refused(missing: int) -> None:
    disk, _, _ = small_log(ends_with_sync_marker=True)
    del disk.names[segment_name(missing)]
    with pytest.raises(WalCorrupt, match="missing"):
        state_of(disk)


def test_swapped_segments_are_refused() -> None:
    disk, _, _ = small_log(ends_with_sync_marker=True)
    one, two = segment_name(1), segment_name(2)
    disk.names[one], disk.names[two] = disk.names[two], disk.names[one]
    with pytest.raises(WalCorrupt, match="another name"):
        state_of(disk)


def test_another_identity_is_a_configuration_error() -> None:
    disk, _, _ = small_log(ends_with_sync_marker=True)
    with pytest.raises(ConfigError, match="0001-009"):
        WalWriter.open(disk, "c/0001-009", SEGMENT_BYTES)


def test_record_at_the_wrong_position_is_invalid() -> None:
    seed = segment_seed(IDENTITY, 1)
    record = b"".join(encode_record(seed, 64, 64, 17, 1, 1, b"value"))
    assert decode_record(seed, record, 0, 64) is not None
    assert decode_record(seed, record, 0, 128) is None
    assert decode_record(segment_seed(IDENTITY, 2), record, 0, 64) is None
    assert decode_record(segment_seed("c/0001-002", 1), record, 0, 64) is None


def test_a_value_that_looks_like_a_later_record_does_not_stop_a_torn_tail_from_being_cut() -> None:
    disk = MemoryDisk()
    writer = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=KEYS)
    writer.write([(None, [entry(1, 1)])])
    at = writer._position
    guess = b"".join(encode_record(segment_seed("guess", 1), at + 40, at + 40, 4, 0, 0, b""))
    writer.write([(None, [entry(2, 1, guess)])])
    disk.names[segment_name(1)].current[at : at + 8] = bytes(8)
    assert state_of(disk)[1] == (entry(1, 1),)


@pytest.mark.parametrize("pages", range(2**6))
def test_any_subset_of_unsynced_pages_keeps_acknowledged_writes(pages: int) -> None:
    disk = MemoryDisk()
    writer = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=KEYS)
    acked: list[Append] = [(hard_state(1), [entry(1, 1), entry(2, 1)])]
    writer.write(acked)
    before = states_within((hard_state(0, None), ()), acked)[-1]
    batch: list[Append] = [(hard_state(2), [entry(2, 2), entry(3, 2, b"v" * 150), entry(4, 2)])]
    old = bytes(disk.names[segment_name(1)].current)
    start = writer._position
    writer.write(batch)
    file = disk.names[segment_name(1)]
    step = (writer._position - start + 5) // 6
    for page in range(6):
        if not pages & 1 << page:
            low = start + page * step
            file.current[low : low + step] = old[low : low + step]
    state = state_of(disk)
    assert state in states_within(before, batch)
    if pages == 2**6 - 1:
        assert state == states_within(before, batch)[-1]


def test_a_hard_state_torn_at_every_byte_is_the_old_pair_or_the_new_one() -> None:
    disk = MemoryDisk()
    writer = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=KEYS)
    writer.write([(hard_state(7, "0001-001"), [])])
    start = writer._position
    writer.write([(hard_state(8, "0001-003"), [])])
    seen = set()
    for size in range(writer._position - start + 1):
        for keep_front in (True, False):
            torn = disk.copy()
            content = torn.names[segment_name(1)].current
            low, high = (start + size, writer._position) if keep_front else (start, start + size)
            content[low:high] = bytes(high - low)
            seen.add(state_of(torn)[0])
    assert seen == {hard_state(7, "0001-001"), hard_state(8, "0001-003")}


def random_batch(rng: random.Random, reference: MemoryStorage) -> list[Append]:
    shadow = MemoryStorage(reference.hard_state, reference.entries(Index(1), reference.last_index, 1 << 30))
    batch: list[Append] = []
    for _ in range(rng.randint(1, 3)):
        term = Term(shadow.hard_state.term)
        state = None
        if term == 0 or rng.random() < 0.3:
            term = Term(term + 1)
            state = HardState(term, rng.choice([None, NodeId("0001-001"), NodeId("0001-002")]))
        index = shadow.last_index + 1
        if state is not None and index > 1 and rng.random() < 0.5:
            index = rng.randint(max(1, index - 4), index)
        entries = [
            Entry(Index(index + n), term, EntryKind.EFFECTS, rng.randbytes(rng.choice([0, 5, 40, 300])))
            for n in range(rng.randint(0 if state else 1, 3))
        ]
        shadow.append(state, entries)
        batch.append((state, entries))
    return batch


@pytest.mark.parametrize("seed", seeds(5, 60))
def test_power_cuts_never_lose_acknowledged_writes(seed: int) -> None:
    """Cut the power at a random operation during writes, sync markers, idle work or recovery. Every write
    that returned must survive."""
    rng = random.Random(seed)
    disk = MemoryDisk()
    reference = MemoryStorage()
    for _ in range(12):
        disk.trip_at = disk.operations + rng.randint(1, 25)
        batch: list[Append] = []
        try:
            writer = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=KEYS)
            while True:
                batch = []
                if rng.random() < 0.3:
                    writer.idle()
                if rng.random() < 0.2:
                    writer.write_sync_marker()
                batch = random_batch(rng, reference)
                writer.write(batch)
                for append in batch:
                    reference.append(*append)
        except PowerCut:
            if rng.random() < 0.5:
                disk = disk.after_power_cut(rng)
        disk.trip_at = None
        allowed = states_within(reference_state(reference), batch)
        state = state_of(disk)
        assert state in allowed
        reference = MemoryStorage(*state)


def test_a_segment_whose_name_was_lost_was_never_acknowledged() -> None:
    """Regression dirent-lost: cut the power at each step of making a segment, losing all un-synced names."""
    for steps in range(1, 12):
        disk = MemoryDisk()
        writer = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=KEYS)
        writer.write([(hard_state(1), [entry(1, 1, b"a" * 700)])])
        disk.trip_at = disk.operations + steps
        acked = False
        try:
            writer.write([(None, [entry(2, 1, b"b" * 700)])])
            acked = True
        except PowerCut:
            pass
        survivor = MemoryDisk()
        for name, file in disk.durable_names.items():
            survivor.names[name] = file.survivor(survivor, random.Random(1))
        last = len(state_of(survivor)[1])
        assert last == 2 if acked else last in (1, 2)


def test_idle_makes_the_next_segment_before_it_is_needed() -> None:
    disk = MemoryDisk()
    writer = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=KEYS)
    writer.write([(hard_state(1), [entry(1, 1, b"a" * 600)])])
    while writer.idle():
        pass
    assert disk.list() == [segment_name(1), segment_name(2)]
    before = disk.operations
    writer.write([(None, [entry(2, 1, b"b" * 600)])])
    assert disk.operations == before + 1, "one durable write, no creation on the way"
    assert len(state_of(disk)[1]) == 2


class Crowded(MemoryDisk):
    """A disk that can be full. Like a real one, it keeps the name of a file that it could not allocate."""

    has_room = True

    def create(self, name: str, size: int) -> MemoryFile:
        file = super().create(name, size)
        if not self.has_room:
            raise OSError(errno.ENOSPC, "No space left on device")
        return file


def test_full_disk_is_harmless_until_the_next_segment_is_needed() -> None:
    disk = Crowded()
    writer = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=KEYS)
    disk.has_room = False
    writer.write([(hard_state(1), [entry(1, 1, b"a" * 500)])])
    while writer.idle():
        pass
    assert disk.list() == [segment_name(1)]
    writer.write([(None, [entry(2, 1, b"b" * 40)])])
    disk.has_room = True
    while writer.idle():
        pass
    assert disk.list() == [segment_name(1), segment_name(2)], "it does not ask again"
    writer.write([(None, [entry(3, 1, b"c" * 600)])])
    assert len(state_of(disk)[1]) == 3

    disk.has_room = False
    while writer.idle():
        pass
    with pytest.raises(OSError, match="No space"):
        writer.write([(None, [entry(4, 1, b"d" * 600)])])


@given(st.binary(max_size=9), st.integers(0, 2), st.integers(-2, 2))
def test_used_bytes_end_where_the_trailing_zeros_begin(end: bytes, blocks: int, more: int) -> None:
    """The sizes are near the edges of the blocks that `used_bytes` compares."""
    zeros = bytes(max(0, (blocks << 16) + more))
    for data in (end + zeros, zeros + end, zeros + end + zeros):
        assert used_bytes(data) == len(data.rstrip(b"\0"))


def test_an_entry_larger_than_a_segment_has_one_of_its_own() -> None:
    disk = MemoryDisk()
    writer = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=KEYS)
    writer.write([(hard_state(1), [entry(1, 1)])])
    writer.write([(None, [entry(2, 1, b"b" * 5000)])])
    writer.write([(None, [entry(3, 1)])])
    assert [len(one.payload) for one in state_of(disk)[1]] == [14, 5000, 14]
    assert len(disk.names) == 3


def test_recovery_rewrites_a_last_batch_that_has_no_sync_marker() -> None:
    """After an fsync error a restarted process may read pages that never reached the disk."""
    disk = MemoryDisk()
    writer = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=KEYS)
    writer.write([(hard_state(1), [entry(1, 1)])])
    file = disk.names[segment_name(1)]
    start = header_bytes(IDENTITY, KEYS)
    file.durable[start:] = bytes(len(file.durable) - start)  # only the page cache has the batch
    expected = state_of(disk)
    assert state_of(disk.after_power_cut(random.Random(3))) == expected
    assert expected[1] == (entry(1, 1),)


def test_reading_a_corrupt_entry_raises() -> None:
    disk = MemoryDisk()
    writer = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=KEYS)
    written = writer.write([(hard_state(1), [entry(1, 1), entry(2, 1)])])
    positions = LogPositions()
    written.put_into(positions)
    reader = WalReader(disk, IDENTITY, positions, KEYS)
    assert reader.entries(1, 2, 1 << 20) == [entry(1, 1), entry(2, 1)]
    disk.names[segment_name(1)].current[written.spans[1][0] + RECORD_HEADER_BYTES] ^= 4
    assert reader.entries(1, 1, 1 << 20) == [entry(1, 1)]
    with pytest.raises(WalCorrupt, match="entry 2"):
        reader.entries(1, 2, 1 << 20)


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 1 << 30), st.integers(0, 1500))
def test_reads_match_the_reference_after_overwrites(seed: int, bytes_max: int) -> None:
    rng = random.Random(seed)
    disk = MemoryDisk()
    writer = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=KEYS)
    reference = MemoryStorage()
    positions = LogPositions()
    for _ in range(12):
        batch = random_batch(rng, reference)
        writer.write(batch).put_into(positions)
        for append in batch:
            reference.append(*append)
    assert positions.last_index == reference.last_index
    reader = WalReader(disk, IDENTITY, positions, KEYS)
    for low in range(1, reference.last_index + 1):
        assert positions.term(low) == reference.term(Index(low))
        high = Index(rng.randint(low, reference.last_index))
        assert reader.entries(low, high, bytes_max) == list(reference.entries(Index(low), high, bytes_max))
    with pytest.raises(KeyError):
        positions.term(reference.last_index + 1)
    with pytest.raises(KeyError):
        positions.term(-1)


def test_an_encrypted_log_shows_no_payload_and_no_vote() -> None:
    disk = MemoryDisk()
    writer = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=file_keys())
    writer.write([(hard_state(1, "0001-002"), [entry(1, 1, b"a marked value")])])
    written = b"".join(bytes(disk.names[name].current) for name in disk.list())
    assert b"marked" not in written
    assert b"0001-002" not in written


def test_a_record_that_was_changed_with_its_checksum_is_refused_if_the_log_is_encrypted() -> None:
    """The record cannot be a torn write, because its checksum is valid."""
    disk = MemoryDisk()
    writer = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=file_keys())
    written = writer.write([(hard_state(1), [entry(1, 1)])])
    codec = writer._codec
    at = written.spans[0][0]
    file = disk.names[segment_name(1)]
    record = decode_record(codec.seed, bytes(file.current), at, at)
    assert record is not None
    for changed in (record._replace(term=2), record._replace(payload=bytes(len(record.payload)))):
        altered = disk.copy()
        data = b"".join(
            encode_record(
                codec.seed,
                at,
                changed.batch,
                changed.kind,
                changed.entry_index,
                changed.term,
                changed.payload,
            )
        )
        altered.names[segment_name(1)].current[at : at + len(data)] = data
        with pytest.raises(WalCorrupt, match="altered"):
            WalWriter.open(altered, IDENTITY, SEGMENT_BYTES, keys=file_keys())


def test_wrong_encryption_setting_or_key_gives_a_clear_error() -> None:
    plain, ends_with_sync_marker = MemoryDisk(), MemoryDisk()
    WalWriter.open(plain, IDENTITY, SEGMENT_BYTES)
    WalWriter.open(ends_with_sync_marker, IDENTITY, SEGMENT_BYTES, keys=file_keys())
    with pytest.raises(ConfigError, match=r"^00000001.wal is encrypted, and no key was given"):
        WalWriter.open(ends_with_sync_marker.copy(), IDENTITY, SEGMENT_BYTES)
    with pytest.raises(ConfigError, match="is not encrypted"):
        WalWriter.open(plain.copy(), IDENTITY, SEGMENT_BYTES, keys=file_keys())
    with pytest.raises(WalCorrupt, match="another key than this node's"):
        WalWriter.open(ends_with_sync_marker.copy(), IDENTITY, SEGMENT_BYTES, keys=file_keys(2))


def test_rewrite_at_the_same_position_uses_another_nonce() -> None:
    """A torn write is repeated at the same position, and reusing the nonce would expose both plaintexts."""
    cipher, _ = file_keys().make()
    first, second = cipher.encrypt(64, b"\0" * 32), cipher.encrypt(64, b"\0" * 32)
    assert first[:8] != second[:8]
    assert first[8:40] != second[8:40]
    assert cipher.open(64, first) == cipher.open(64, second) == bytes(32)
    with pytest.raises(Altered):
        cipher.open(72, first)


def test_handoff_never_lets_the_native_path_zero_written_records() -> None:
    """A batch larger than the zero-filled area may end in the segment's last page."""
    disk = MemoryDisk()
    writer = WalWriter.open(disk, IDENTITY, 3 << 20, keys=KEYS)
    while writer.idle():
        pass
    writer.write([(hard_state(1), [entry(1, 1, b"a" * ((3 << 20) - 1000))])])
    while writer.idle():
        pass
    place = writer.hand_off()
    assert place is not None
    assert place.zeroed >= place.position


def test_empty_log_needs_no_segment_for_an_index_before_its_start() -> None:
    """A compaction may still be under way when the leader's snapshot replaces the log."""
    positions = LogPositions()
    positions.reset(10, 2)
    assert positions.first_segment_above(4) is None


def test_large_entries_that_are_written_in_pieces_are_durable_and_read_back() -> None:
    disk, large = MemoryDisk(), random.Random(0).randbytes((2 << 20) + 5)
    entries = [entry(1, 1), entry(2, 1, large), entry(3, 1, large[::-1]), entry(4, 1)]
    WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=KEYS).write([(hard_state(1), entries)])
    assert all(file.durable == file.current for file in disk.names.values())
    assert state_of(disk) == (hard_state(1), tuple(entries))
    positions = WalWriter.open(disk, IDENTITY, SEGMENT_BYTES, keys=KEYS).recovered.positions
    reader = WalReader(disk, IDENTITY, positions, KEYS)
    assert (reader.entries(1, 4, 1 << 20), reader.entries(2, 4, 1 << 20)) == (entries[:1], entries[1:2])
    first_two_bytes = len(entries[0].payload) + len(large)
    assert reader.entries(1, 4, first_two_bytes) == entries[:2], "only payloads count toward the limit"
    assert reader.entries(1, 4, first_two_bytes - 1) == entries[:1]
    disk.names[segment_name(1)].current[1 << 20] ^= 1
    with pytest.raises(WalCorrupt, match="entry 2 can no longer be read back"):
        reader.entries(2, 2, 1)


def test_large_block_that_is_processed_in_pieces_has_the_usual_format_and_is_authenticated() -> None:
    cipher, data = Cipher(bytes(32), bytes), random.Random(0).randbytes(PIECE_BYTES + 5)
    lazy, whole = cipher.encrypt_lazily(7, data, b"context"), cipher.encrypt(7, data, b"context")
    assert b"".join(lazy) == b"".join(lazy) == whole and len(lazy) == len(whole)
    assert cipher.open(7, whole, b"context") == data
    cipher.open_in_place(7, block := BytesIO(whole), b"context")
    assert block.getvalue() == data
    changed = whole[:100] + bytes([whole[100] ^ 1]) + whole[101:]
    for place, stored, context in (
        (8, whole, b"context"),
        (7, whole, b"other"),
        (7, changed, b"context"),
        (7, whole[:10], b"context"),
    ):
        with pytest.raises(Altered):
            cipher.open_in_place(place, BytesIO(stored), context)


def test_entry_beyond_the_limit_of_the_cache_is_kept_only_until_it_is_applied() -> None:
    recent, entries = RecentEntries(100), [entry(1, 1, bytes(101)), entry(2, 1)]
    for one in entries:
        recent.put(one)
    recent.on_applied(0)
    assert recent.entries(1, 2, 1000) == entries
    for _ in range(2):
        recent.on_applied(2)
        assert (recent.entries(1, 2, 1000), recent.entries(2, 2, 1000)) == (None, entries[1:])
