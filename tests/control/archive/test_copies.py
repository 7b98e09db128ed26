"""A copy of a cluster that takes the archive over leaves the original's times restorable."""

from copy import copy

import pytest

from azimuth.cluster.control.archive.listing import list_archives
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.shard.archive.writer_records import OWNER_CHANGED, WriterRecord, conflict_record
from tests.shard.archive.support import ShardLog, archived, keys_at, ranges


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
