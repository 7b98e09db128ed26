"""Errors about a damaged archive name what is missing, and the next step."""

import pytest

from azimuth.cluster.archive.commands.choose import choose_plan
from azimuth.cluster.archive.commands.replayer import _suggest_earlier_time
from azimuth.cluster.archive.commands.times import parse_time
from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.shard.routing.slot_ownership import Ownership
from tests.archive.support import CLUSTER, ShardLog, archived, keys_at, keys_of, restored, segments


def error_of_latest(store) -> str:
    with pytest.raises(SnapshotInvalid) as raised:
        choose_plan(store, CLUSTER.cluster_id, None, lambda *progress: None)
    return str(raised.value)


def test_a_missing_segment_is_named_by_shard_and_offsets() -> None:
    log = archived(9)
    name = segments(log)[3]
    log.store.delete(name)
    start, end = map(int, name.rpartition("/")[2].split("-")[:2])
    error = error_of_latest(log.store)
    assert "shard 0001: archive.c1/0001/" in error
    assert f"has no log from offset {start} to {end}" in error


def test_a_missing_base_snapshot_is_named() -> None:
    log = archived(3)
    (base,) = (name for name in log.store.names("") if name.endswith(".base"))
    log.store.delete(base)
    assert "has no complete base snapshot" in error_of_latest(log.store)


def test_a_missing_shard_is_named_by_its_slot() -> None:
    error = error_of_latest(archived(3, shard="0002", slots=()).store)
    assert "the shard that owned slot 0" in error
    assert "objects of shard 0002 only" in error


@pytest.mark.parametrize("removed_at", [3, 12], ids=["removed earlier", "removed later"])
def test_a_shard_whose_log_ends_early_is_named_with_the_time_to_restore(removed_at: int) -> None:
    running = ShardLog(slots=["0-8191"])
    stopped = ShardLog(running.store, "0002", ["8192-16382"])
    removed = ShardLog(running.store, "0003", ["16383"])
    for second in range(1, 80):
        for log, last in ((running, 80), (stopped, 9), (removed, removed_at + 1)):
            if second <= last:
                log.second(second)
        if second == removed_at:
            for log in (running, removed):
                log.set_ownership(Ownership().given([16383], "0001"))
    error = error_of_latest(running.store)
    assert "(the log of shard 0002 ends at 1970-01-01T00:00:09Z)" in error
    assert "`--to-time 1970-01-01T00:00:09Z`" in error
    assert choose_plan(running.store, CLUSTER.cluster_id, 9_000, lambda *progress: None).plan.time_ms == 9_000


def test_a_shard_that_got_slots_and_has_no_archive_is_named() -> None:
    log = ShardLog()
    for second in range(1, 80):
        log.second(second)
        if second == 5:
            log.set_ownership(Ownership().given([5], "0002"))
    assert "(shard 0002 has archived no log)" in error_of_latest(log.store)


def test_a_damaged_segment_names_a_time_that_can_be_restored() -> None:
    log = archived(9)
    log.store.objects[segments(log)[5]] += b"x"
    with pytest.raises(SnapshotInvalid, match="checksum") as raised, _suggest_earlier_time():
        keys_at(log, 9_000)
    suggested = str(raised.value).partition("or restore ")[2].split()[0]
    assert len(keys_at(log, parse_time(suggested))) == 4


def test_a_missing_key_object_is_named() -> None:
    with pytest.raises(SnapshotInvalid, match=r"archive\.c1/key is missing"):
        restored(archived(3, keys=keys_of(1)).store, 3_000, None)
