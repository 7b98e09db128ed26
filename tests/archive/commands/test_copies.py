"""A copy of a cluster that takes the archive over leaves the original's times restorable."""

from copy import copy
from dataclasses import replace

import pytest

from azimuth.cluster.archive.commands.listing import list_archives
from azimuth.cluster.archive.writer_records import OWNER_CHANGED, WriterRecord, conflict_record
from azimuth.cluster.errors import AzimuthError
from tests.archive.support import POLICY, ShardLog, archived, keys_at, ranges


def take_over(log: ShardLog, copy_id: int) -> ShardLog:
    """Return a copy of `log` whose writer has decided to continue the archive."""
    log = copy(log)
    log.writer = log.new_writer()
    log.writer.resume()
    log.writer.take_over(WriterRecord(log.position, copy_id, {}, log.shard, copy_id), 0)
    return log


def archive_seconds(log: ShardLog, seconds: range) -> None:
    for second in seconds:
        log.second(second)
        log.add_base()


@pytest.fixture
def original() -> ShardLog:
    archive_seconds(log := take_over(archived(1), 1_000), range(2, 6))
    return log


@pytest.mark.parametrize(("copy_id", "is_kept"), [(1_000, False), (20_000, True)])
def test_time_before_a_gap_is_kept_if_the_owner_has_changed(original, copy_id, is_kept):
    log = take_over(original, copy_id)
    log.writer.begin(log.position, ["0-16383"], log.record)
    archive_seconds(log, range(20, 25))
    log.prune(23_000)
    assert (ranges(log.store)[0][1] == 5) == bool(list_archives(log.store)[0].kept_because) == is_kept


def test_times_before_a_takeover_are_kept_until_the_conflict_record_is_deleted(original):
    archive_seconds(log := take_over(original, 5_000), range(6, 15))
    original.writer.resume()
    original.writer.record_conflict()
    log.prune(13_000)
    assert [keys_at(log, it * 1000)[-1] for it in range(1, 6)] == ["k1", "k2", "k3", "k4", "k5"]
    assert len(ranges(log.store)) == 2
    assert conflict_record("c1", 5_000) in list_archives(log.store)[0].kept_because[0]
    log.store.delete(conflict_record("c1", 5_000))
    log.prune(13_000)
    assert ranges(log.store)[0][0] > 5


@pytest.mark.parametrize("is_last_moment", [False, True])
def test_copy_does_not_overwrite_a_segment_from_after_its_decision(original, is_last_moment, monkeypatch):
    log, create = take_over(original, 5_000), original.store.create

    def create_after_segment(store, name, data):
        monkeypatch.undo()
        original.second(6)
        return create(name, data)

    if is_last_moment:
        monkeypatch.setattr(type(log.store), "create", create_after_segment)
    else:
        original.second(6)
    log.write("xx")
    log.mark(6_000)
    with pytest.raises(AzimuthError, match=OWNER_CHANGED):
        log.flush()
    assert keys_at(original, 6_000)[-1] == "k6"
    if not is_last_moment:
        original.second(7)  # it is still the owner


def delay_next_upload(log: ShardLog, suffix: str, meanwhile) -> None:
    """Call `meanwhile` while the next object whose name ends with `suffix` is on its way to the store."""
    store = log.store

    def delayed(upload):
        def call(name, data):
            if name.endswith(suffix):
                del store.write, store.create
                meanwhile()
            return upload(name, data)

        return call

    store.write, store.create = delayed(store.write), delayed(store.create)


def archive_key(log: ShardLog, key: str, second: int) -> int:
    """Write `key`, mark `second`, flush, and return the second that the writer reports as archived."""
    log.write(key)
    log.mark(second * 1000)
    return log.flush().archived.time_ms // 1000


@pytest.mark.parametrize("small_segment_bytes", [0, 200])
@pytest.mark.parametrize("late_key", ["x", "xx", "x" * 500], ids=["shorter", "same name", "longer"])
def test_segment_that_arrives_after_a_takeover_is_neither_reported_nor_restored(
    late_key, small_segment_bytes
):
    original = take_over(archived(1, policy=replace(POLICY, small_segment_bytes=small_segment_bytes)), 1_000)
    original.second(2)
    log = take_over(original, 5_000)
    delay_next_upload(original, ".log", lambda: log.second(3))
    with pytest.raises(AzimuthError, match=OWNER_CHANGED):
        archive_key(original, late_key, 3)
    for second, copy_id in [(4, 5_000), (5, 6_000)]:  # a failover, and a restart of all nodes
        (log := take_over(log, copy_id)).second(second)
        for at in range(1, second + 1):
            assert keys_at(log, at * 1000) == [f"k{it}" for it in range(1, at + 1)]
    archive_seconds(log, range(6, 20))
    log.prune(19_000)
    assert not any("-3000-" in name for name in log.store.objects)


@pytest.mark.parametrize(("late_key", "reported"), [("xx", 5), ("xxx", 6)])
def test_last_upload_of_a_dead_writer_is_ignored_if_it_precedes_the_first_of_the_new_owner(
    original, late_key, reported
):
    objects, log = original.store.objects, take_over(original, 5_000)
    before = set(objects)
    archive_key(original, late_key, 6)
    in_flight = {name: objects.pop(name) for name in set(objects) - before}

    def arrive():
        objects.update(in_flight)
        assert ranges(log.store) == [(1, 5)]

    delay_next_upload(log, ".log", arrive)
    assert archive_key(log, "k6", 6) == reported
    assert archive_key(log, "k7", 7) == 7
    assert keys_at(log, 6_000)[-1] == "k6" and keys_at(log, 7_000)[-2:] == ["k6", "k7"]


@pytest.mark.parametrize("suffix", [".part", ".base", ".log"])
@pytest.mark.parametrize("has_gap", [False, True])
def test_new_owner_does_not_use_the_generation_that_the_former_one_was_beginning(original, suffix, has_gap):
    logs = [copy(original)]

    def take_over_and_archive():
        logs.append(log := take_over(logs[0], 5_000))
        if has_gap:
            log.writer.begin(log.position, ["0-16383"], log.record)
            log.add_base()
        log.second(6)

    original.write("xx")
    original.writer.begin(original.position, ["0-16383"], original.record)
    delay_next_upload(original, suffix, take_over_and_archive)
    with pytest.raises(AzimuthError, match=OWNER_CHANGED):
        original.second(6) if suffix == ".log" else original.add_base()
    (log := take_over(logs[1], 5_000)).second(7)
    assert keys_at(log, 7_000) == [f"k{it}" for it in range(1, 8)]


def test_first_writer_of_another_shard_keeps_a_segment_that_arrives_before_its_record(original):
    other = take_over(archived(1, store=original.store, shard="0002", slots=[]), 1_000)
    logs = [copy(original)]

    def take_over_both_shards():
        take_over(other, 5_000).second(2)
        logs.append(take_over(logs[0], 5_000))

    delay_next_upload(original, ".log", take_over_both_shards)
    with pytest.raises(AzimuthError, match=OWNER_CHANGED):
        original.second(6)
    with pytest.raises(AzimuthError, match=OWNER_CHANGED):
        archive_key(logs[1], "xxx", 6)
    assert keys_at(original, 6_000)[-1] == "k6"


def test_former_owner_stops_pruning(original):
    assert original.writer.prune(100_000, None).is_pruning
    archive_seconds(take_over(original, 5_000), range(6, 9))
    with pytest.raises(AzimuthError, match=OWNER_CHANGED):
        original.prune(100_000)
    assert ranges(original.store) == [(1, 8)]


def test_deletion_that_is_in_flight_during_a_takeover_leaves_the_times_of_the_new_owner(original):
    store, log = original.store, take_over(original, 5_000)

    def delete_after_takeover(names):
        del store.delete_many
        log.second(6)
        return store.delete_many(names)

    store.delete_many = delete_after_takeover
    original.writer.begin(original.position, ["0-16383"], original.record)  # the first generation has expired
    original.prune(100_000)
    assert keys_at(log, 6_000)[-1] == "k6" and ranges(store)[0][0] > 1
