"""Tests of snapshot retention, log compaction and engine rebuilds, on a follower that the test drives as its
leader.

The rules are in `cluster/shard/snapshot/manager.py`. Jobs, transfers and the file store have their own tests.
"""

from dataclasses import replace

import pytest

from azimuth.cluster.errors import WalCorrupt
from azimuth.cluster.node.settlement.retention import RETENTION_US
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard import ledger
from azimuth.cluster.shard.envelope import Envelope
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX, Snapshot, snapshot_name
from azimuth.cluster.types import Index, Term
from tests.shard.snapshot.follower import ENTRIES, LOG_BYTES, RESERVE_BYTES, Follower
from tests.shard.snapshot.harness import files_of, point_of


def rot(follower: Follower, *snapshots: Snapshot) -> None:
    for snapshot in snapshots:
        follower.disk.names[snapshot.name + DATA_SUFFIX].rot(snapshot.size // 2, 1)


def test_two_snapshots_are_kept_and_the_log_starts_after_the_older() -> None:
    follower = Follower()
    made = [follower.snapshot() for _ in range(2)]
    assert follower.storage.first_index == made[0] + 1
    for _ in range(4):
        made.append(follower.snapshot())
        assert [one.index for one in follower.snapshots.kept] == made[-2:]
        assert follower.storage.first_index == made[-2] + 1
        assert follower.disk.list() == files_of(*follower.snapshots.kept)


def test_log_of_recorded_replies_is_compacted_although_the_data_do_not_change(monkeypatch) -> None:
    body = ledger.encode_record(ledger.CommandId(b"key", 1), b"x" * LOG_BYTES)
    record = Envelope(ledger.TAG, body).encode()
    records = [Entry(Index(index), Term(1), EntryKind.RECORD, record) for index in range(6, 12)]
    offset = point_of(ENTRIES, 5).offset
    monkeypatch.setattr("tests.shard.snapshot.follower.ENTRIES", [*ENTRIES[:5], *records])
    follower = Follower()
    follower.tell(5)
    made = [follower.snapshot(entries=2) for _ in range(2)]
    assert follower.storage.first_index <= made[0], "a forwarder may still ask for these records"
    follower.run_for(RETENTION_US + 1_000_000)
    made.append(follower.snapshot(entries=2))
    assert follower.storage.first_index == made[1] + 1
    follower.engines[0].crash("out of memory")
    follower.run_for(1_000_000)
    follower.until(lambda: follower.node.replica.serving is Serving.REPLICA)
    assert follower.node.replica.applied_offset == offset


def test_nothing_is_pruned_before_the_snapshot_mark_is_durable() -> None:
    follower = Follower()
    made = [follower.snapshot() for _ in range(2)]
    follower.holds_marks = True
    made.append(follower.snapshot())
    follower.run_for(1_000_000)
    assert [one.index for one in follower.snapshots.kept] == made
    assert follower.storage.first_index == made[0] + 1
    follower.release_marks()
    follower.until(lambda: follower.storage.first_index == made[1] + 1)
    assert [one.index for one in follower.snapshots.kept] == made[1:]


def test_engine_is_rebuilt_from_the_older_snapshot_if_the_newest_is_damaged() -> None:
    """This must also work without new writes, when no further snapshot job would detect the damage."""
    follower = Follower()
    older, newest = follower.snapshot(), follower.snapshot()
    rot(follower, follower.snapshots.kept[-1])
    follower.engines[0].crash("out of memory")
    follower.until(lambda: follower.snapshots.kept[-1].index == older)
    follower.until(follower.in_step)
    assert "snapshot_quarantined" in follower.log.errors
    assert snapshot_name(newest) + ".json.bad" in follower.disk.list()


def test_engine_is_rebuilt_from_a_complete_log_if_no_snapshot_is_left() -> None:
    follower = Follower()
    follower.snapshot()
    assert follower.storage.first_index == 1
    rot(follower, *follower.snapshots.kept)
    follower.engines[0].crash("out of memory")
    follower.until(lambda: not follower.snapshots.kept)
    follower.until(follower.in_step)
    follower.snapshot()


def test_a_log_that_continues_no_snapshot_is_reported() -> None:
    follower = Follower()
    follower.snapshot(), follower.snapshot()
    rot(follower, *follower.snapshots.kept)
    follower.tell(follower.told + 100)
    follower.until(lambda: not follower.snapshots.kept)
    failures = follower.snapshots.failures
    follower.until(lambda: follower.snapshots.failures > failures + 1)
    assert "snapshot_failed" in follower.log.errors


def test_node_stops_if_nothing_is_left_to_rebuild_its_engine_from() -> None:
    """The node then restarts as a member that lost its disk."""
    follower = Follower()
    follower.snapshot(), follower.snapshot()
    rot(follower, *follower.snapshots.kept)
    follower.engines[0].crash("out of memory")
    with pytest.raises(WalCorrupt, match="no snapshot that is left"):
        follower.run_for(10_000_000)
    assert not follower.snapshots.kept


def loading() -> Follower:
    """Return a follower with one snapshot whose engine is being rebuilt and accepts no feed."""
    follower = Follower()
    follower.snapshot()
    follower.engines[0].busy = True
    follower.engines[0].crash("out of memory")
    follower.until(lambda: follower.node.replica.is_loading)
    return follower


def test_due_snapshot_is_deferred_while_the_engine_loads() -> None:
    follower = loading()
    follower.tell(follower.told + 60)
    follower.run_for(5_000_000)
    assert (follower.snapshots.made, follower.snapshots.job) == (1, None)
    follower.engines[0].go_on()
    follower.until(lambda: follower.snapshots.made == 2)


@pytest.mark.parametrize("short", [False, True], ids=["the log is twice as long", "room is short"])
def test_snapshot_is_not_deferred_if_the_log_doubles_or_disk_space_is_low(short: bool) -> None:
    follower = loading()
    if short:
        room = RESERVE_BYTES + follower.snapshots.kept[-1].size + LOG_BYTES - 1
        follower.disk.capacity_bytes = follower.disk.bytes_used + room
    follower.tell(follower.told + (60 if short else 120))
    follower.until(lambda: follower.snapshots.made == 2)
    assert follower.node.replica.is_loading


def test_snapshot_does_not_start_without_space_beside_the_log_reserve() -> None:
    """The job is retried as soon as there is space, because the log would use it up before the normal
    retry."""
    follower = Follower()
    follower.snapshots._policy = replace(follower.snapshots._policy, retry_us=30_000_000)
    follower.snapshot()
    newest = follower.snapshots.kept[-1]
    follower.disk.capacity_bytes = follower.disk.bytes_used + RESERVE_BYTES + newest.size - 1
    follower.tell(follower.told + 200)
    follower.run_for(5_000_000)
    assert follower.snapshots.kept == [newest]
    assert follower.snapshots.failures == 1
    assert follower.disk.list() == files_of(newest)
    follower.disk.capacity_bytes *= 2
    follower.run_for(2_000_000)
    assert follower.snapshots.made == 2


def test_only_one_snapshot_is_kept_while_disk_space_is_low() -> None:
    follower = Follower()
    made = [follower.snapshot() for _ in range(2)]
    assert follower.storage.first_index == made[0] + 1
    newest = follower.snapshots.kept[-1]
    follower.disk.capacity_bytes = follower.disk.bytes_used + RESERVE_BYTES + newest.size - 1
    follower.tell(follower.told + 200)
    follower.until(lambda: follower.storage.first_index == made[1] + 1)
    follower.until(lambda: follower.snapshots.made == 3)  # pruning freed enough space


def test_running_job_releases_disk_space_that_the_log_needs() -> None:
    follower = Follower()
    follower.snapshot()
    newest = follower.snapshots.kept[-1]
    follower.tell(follower.told + 200)
    follower.until(lambda: any(name.endswith(".tmp") for name in follower.disk.list()))
    follower.disk.capacity_bytes = follower.disk.bytes_used + RESERVE_BYTES - 1
    follower.run_for(90_000)
    assert follower.snapshots.has_free_space()
    assert follower.disk.list() == files_of(newest)


def test_engine_that_stalls_during_compaction_is_rebuilt_from_a_snapshot() -> None:
    follower = Follower()
    follower.tell(100)
    follower.until(follower.in_step)
    engine = follower.engines[0]
    engine.busy = True
    for _ in range(4):
        follower.snapshot(120)  # enough entries even while the engine is being replaced
    assert follower.storage.first_index > 101
    engine.go_on()
    follower.until(follower.in_step)
