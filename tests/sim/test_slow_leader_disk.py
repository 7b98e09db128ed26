"""A leader commits with its followers' disks while its own is slow, on both data paths."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.raft.storage import SnapshotMark
from tests.sim.regressions.stage import MS, SECOND, Stage

pytestmark = pytest.mark.nightly

NEEDS_C = pytest.mark.skipif(native.core is None, reason="the native path is not built")


def commit_ahead_of_the_disk(stage):
    """Slow down the primary's disk, get three writes acknowledged, and return the primary."""
    primary = stage.primary()
    stage.acked(stage.rpush(primary))
    stage.go(SECOND)
    raft = stage.raft(primary)
    stable_index = raft.stable_index
    stage.sim.faults.disk_slow([primary], 150 * MS)
    for _ in range(3):
        stage.acked(stage.rpush(primary))
    primary.process.guarded(stage.node(primary).inner.refresh)
    assert (raft.stable_index, raft.commit_index) == (stable_index, stable_index + 3)
    assert (raft.reclaim is not None) == stage.sim.config.native
    return primary


@pytest.mark.parametrize("is_native", [False, pytest.param(True, marks=NEEDS_C)])
def test_writes_acknowledged_before_the_leaders_sync_survive_a_power_cut_of_all_nodes(is_native):
    stage = Stage("list", native=is_native)

    def script():
        primary = commit_ahead_of_the_disk(stage)
        stage.spoil_disks()
        stage.kill(primary, *stage.others(primary), power=True)

    assert stage.play(script) == []


@NEEDS_C
def test_snapshot_is_recorded_behind_the_unwritten_entries_that_it_covers(monkeypatch):
    stage = Stage("list", native=True, snapshot_bytes=1 << 30)

    def script():
        primary = commit_ahead_of_the_disk(stage)
        raft, calls = stage.raft(primary), []
        persist = primary.process.persist
        monkeypatch.setattr(primary.process, "persist", lambda *args: (calls.append("log"), persist(*args)))
        monkeypatch.setattr(primary.process, "mark_snapshot", lambda *args: calls.append("snapshot"))
        stage.node(primary).inner.mark_snapshot(SnapshotMark(raft.commit_index, raft.term), print)
        stage.go(MS)
        assert calls == ["log", "snapshot"]

    assert stage.play(script) == []
