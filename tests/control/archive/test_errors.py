"""Errors about a damaged archive name what is missing, and the next step."""

import pytest

from azimuth.cluster.control.archive.choose import choose_plan
from azimuth.cluster.control.archive.restore import _suggest_earlier_time
from azimuth.cluster.control.archive.times import parse_time
from azimuth.cluster.errors import SnapshotInvalid
from tests.shard.archive.support import CLUSTER, keys_at, restored
from tests.shard.archive.test_objects import archived, keys_of, segments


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
