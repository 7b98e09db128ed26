"""The faults of the incident scenarios reach real nodes and their engines."""

import pytest

from azimuth.cluster.live.scenario_run import LiveRun
from azimuth.cluster.scenario.checkers import check_history
from azimuth.cluster.scenario.workloads.history import Result, is_write
from tests.scenario.result.runs import scenario, step

pytestmark = pytest.mark.e2e


def run_live(*steps, **options):
    return LiveRun(scenario(*steps, **options), seed=1).run()


def test_clock_jump_expires_keys_in_valkey():
    jumps = step(500, "clock_jump", "all", jump_ms=3_600_000, repeat=15, every_ms=200)
    record = run_live(jumps, kinds=["session"], ms=4000)
    assert record.result().held, record.result()
    assert check_history(record.history), "keys expired early, which only the jumps explain"


def test_node_detects_its_corrupted_log():
    record = run_live(step(1500, "corrupt", "az-b", for_ms=300), ms=4000)
    assert record.result().held, record.result()
    assert "log_set_aside" in {event.what for event in record.events if event.node == "0001-002"}


def test_node_that_lost_its_disk_recovers_from_a_snapshot_after_compaction():
    record = run_live(step(7000, "lose_disk", "az-b", for_ms=300), ms=9000)
    assert record.result().held, record.result()
    events = {(event.node, event.what) for event in record.events}
    assert {("0001-001", "log_compacted"), ("0001-002", "snapshot_received")} <= events


def test_no_write_is_acknowledged_before_a_slow_sync():
    record = run_live(step(1000, "disk_slow", "all", delay_ms=60), ms=3000)
    assert record.result().held, record.result()
    slow = record.steps[0]
    writes = [op for op in record.worked if is_write(op) and op.result is Result.OK]
    during = [
        op for op in writes if slow.began_us + slow.took_us < op.began_us and op.ended_us < record.ended_us
    ]
    assert during and all(op.ended_us - op.began_us >= 60_000 for op in during)


def test_steps_without_effect_leave_a_live_run_not_verified():
    steps = step(200, "kill", "az-b"), step(600, "pause", "az-b"), step(800, "empty", "shard:0001")
    result = run_live(*steps, ms=3000).result()
    assert [each.status for each in result.steps] == ["done", "no_effect", "no_effect"]
    assert result.verdict == "not_verified"
