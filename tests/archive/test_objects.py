"""The archive's objects: gaps, damage, encryption, concurrent writers and pruning."""

import random
from dataclasses import replace

import pytest

from azimuth.cluster.archive.layout import BaseHeader
from azimuth.cluster.archive.objects import ArchiveDamaged, encode_object, read_fields, read_object
from azimuth.cluster.archive.plan import NotRestorable
from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.sim.archive.store import MemoryStore
from tests.archive.support import (
    POLICY,
    ShardLog,
    archived,
    keys_at,
    keys_of,
    ranges,
    restored,
    segments,
)
from tests.support.seeds import seeds


def test_a_missing_segment_makes_later_times_an_error_until_the_next_base() -> None:
    log = archived(9, bases=(7,))
    log.store.delete(segments(log)[3])
    assert ranges(log.store) == [(1, 3), (7, 9)]
    for second in (4, 5, 6):
        with pytest.raises(NotRestorable, match="shard 0001"):
            keys_at(log, second * 1000)
    assert len(keys_at(log, 8_000)) == 8


@pytest.mark.parametrize("keys", [None, keys_of(1)])
def test_any_damaged_object_gives_an_error_or_the_right_data(keys) -> None:
    log, rng, errors = archived(5, bases=(2,), keys=keys), random.Random(1), 0
    expected = keys_at(log, 5_000)
    for name, data in dict(log.store.objects).items():
        flipped = [
            data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in rng.sample(range(len(data)), 12)
        ]
        for damaged in (*flipped, b"", data[:-1], data + b"x", log.store.objects[segments(log)[0]]):
            try:
                ((_, _, found),) = restored(MemoryStore({**log.store.objects, name: damaged}), 5_000, keys)
                assert found == expected
            except SnapshotInvalid:
                errors += 1
    assert errors > 90


def test_a_segment_of_another_history_is_rejected() -> None:
    log, other = archived(3), ShardLog()
    other.write("x1")
    other.mark(1_000)
    other.flush()
    log.store.write(segments(other)[0], other.store.objects[segments(other)[0]])
    with pytest.raises(ArchiveDamaged, match="does not continue"):
        keys_at(log, 3_000)


def test_format_1_stays_readable_and_an_unknown_format_is_named() -> None:
    data = bytes.fromhex(
        "415a415243484956010000003900000094a20d7e7b22637263333263223a3634313731343531322c"
        "226669656c6473223a7b226e223a317d2c226b6579223a22222c226e616d65223a2261227d626f6479"
    )
    assert read_object(MemoryStore({"a": data}), "a", None) == ({"n": 1}, b"body")
    assert encode_object("a", {"n": 1}, b"body") == data
    with pytest.raises(ArchiveDamaged, match="has format 2; this version reads format 1"):
        read_fields(MemoryStore({"a": data[:8] + b"\2" + data[9:]}), "a")


def test_an_encrypted_archive_shows_no_data_and_needs_its_key() -> None:
    log = archived(3, bases=(2,), keys=keys_of(1))
    assert not any(b"SET" in data for data in log.store.objects.values())
    assert ranges(log.store) == [(1, 3)]
    for wrong in (None, keys_of(2)):
        with pytest.raises(ArchiveDamaged, match="key"):
            restored(log.store, 3_000, wrong)


def test_an_older_engine_is_refused() -> None:
    with pytest.raises(NotRestorable, match=r"Valkey 9\.1 wrote the log"):
        restored(archived(2).store, 2_000, engine="Valkey 8.1.0")


def test_a_base_whose_parts_were_misread_is_not_completed() -> None:
    log = archived(1)
    header = BaseHeader(log.position.offset, log.position.crc, 4, "0" * 64, "")
    log.writer.add_part(header, 0, b"data")
    assert log.writer.finish_base(header) is None


def test_a_quiet_shard_extends_one_segment() -> None:
    log = archived(30, policy=replace(POLICY, small_segment_bytes=10_000))
    assert len(segments(log)) == 1
    assert ranges(log.store) == [(1, 30)]


def test_two_writers_at_once_leave_one_history() -> None:
    log = archived(2)
    deposed, log.writer = log.writer, log.new_writer()
    resumed = log.writer.resume().position
    assert resumed == log.position
    log.second(3)
    log.second(4)
    deposed.append(log.entries[resumed.index :], log.position, {}, flush=True)
    log.second(5)
    assert [len(keys_at(log, second * 1000)) for second in range(1, 6)] == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("deleted", [".log", ".base"])
def test_the_writer_notices_that_the_store_was_emptied(deleted: str) -> None:
    log = archived(2)
    for name in log.store.names(""):
        if name.endswith(deleted):
            log.store.delete(name)
    with pytest.raises(ArchiveDamaged, match="was deleted"):
        log.second(3)
    end = log.new_writer().resume()
    assert end is None or end.defect


@pytest.mark.parametrize("seed", seeds(8, 100))
def test_pruning_keeps_the_whole_window_and_little_more(seed: int) -> None:
    rng = random.Random(seed)
    log, window = ShardLog(policy=replace(POLICY, small_segment_bytes=rng.choice((0, 250)))), 5
    for second in range(1, 31):
        log.second(second)
        if second % 6 == 0 or rng.random() < 0.2:
            log.add_base()
        cutoff_ms = max(1_000, (second - window) * 1000 + rng.randrange(1000))
        log.prune(cutoff_ms)
        assert len(keys_at(log, cutoff_ms)) == cutoff_ms // 1000
        assert len(keys_at(log, second * 1000)) == second
    assert ranges(log.store)[0][0] >= 12


def test_the_archive_of_a_removed_shard_is_deleted_when_it_has_expired() -> None:
    first = archived(10)
    archived(3, store=first.store, shard="0002", slots=())
    first.prune(3_000, ["0001"])
    assert first.store.names("archive.c1/0002/")
    first.prune(4_000, ["0001", "0002"])
    assert first.store.names("archive.c1/0002/")
    first.prune(4_000, ["0001"])
    assert not first.store.names("archive.c1/0002/")


@pytest.mark.parametrize("starts_again", [False, True])
@pytest.mark.parametrize("page_names", [3, 1000])
def test_all_shards_keep_the_last_time_of_a_lost_shard(starts_again, page_names, monkeypatch) -> None:
    monkeypatch.setattr("azimuth.cluster.archive.pages.PAGE_NAMES", page_names)
    healthy = archived(30, bases=range(4, 30, 4), slots=["0-99"])
    other = {"store": healthy.store, "shard": "0002", "slots": ["100-16383"]}
    archived(10, bases=(6,), **other)
    if starts_again:
        again = ShardLog(lost_ms=10_000, **other)
        for second in range(20, 31):
            again.second(second)
        again.prune(1 << 40)
    for _ in range(2):
        healthy.prune(1 << 40, ["0001", "0002"])
    assert [len(keys) for _, _, keys in restored(healthy.store, 10_000)] == [10, 10]
    assert ranges(healthy.store) == [(8, 10), (28, 30)][: 1 + starts_again]


def test_generation_expires_only_when_a_later_one_can_be_restored() -> None:
    log = archived(5)
    log.writer.begin(log.position, ["0-16383"], log.record)
    log.second(20)
    log.prune(10_000)
    assert ranges(log.store) == [(1, 5)]
    log.add_base()
    log.prune(10_000)
    assert ranges(log.store) == [(20, 20)]


def test_last_time_with_complete_data_does_not_expire() -> None:
    log = archived(3)
    log.incomplete = [(log.position.index + 1, "the copy is incomplete")]
    for second in range(4, 10):
        log.second(second)
        log.add_base()
    log.prune(9_000)
    assert len(keys_at(log, 3_000)) == 3
