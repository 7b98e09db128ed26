"""The final comparison of replicas waits for commits that are under way, and still reports divergence."""

import pytest

from azimuth.cluster.scenario.workloads.base import command
from azimuth.cluster.scenario.workloads.history import Result
from azimuth.cluster.types import Offset
from tests.sim.regressions.stage import MS, SHARD, Stage

pytestmark = pytest.mark.nightly


def test_comparison_waits_for_an_expiry_that_a_slow_disk_has_not_committed() -> None:
    stage = Stage("effects")

    def script() -> None:
        primary, key = stage.primary(), stage.key("effects")
        request = command(SHARD, "SET", key, None, "SET", key, "v1", "PX", "1000")
        assert stage.done(stage.begin("effects", request, primary, None)).result is Result.OK
        engine = stage.node(primary).engine
        stage.sim.faults.disk_stall(stage.sim.machines_in_order, 2_500 * MS)
        stage.until(lambda: not engine.keys(), "the key expires")
        assert stage.sim._settled(), "all logs agree, although the primary's engine is ahead"
        stage.sim._compare_digests()

    assert stage.play(script) == []


def test_engine_that_stays_at_another_offset_is_reported() -> None:
    stage = Stage("register")

    def script() -> None:
        stage.acked(stage.set())
        stage.settle()
        stage.go(100 * MS)
        engine = stage.node(stage.others(stage.primary())[0]).engine
        engine._offset = Offset(engine._offset - 1)

    assert stage.play(script) == ["diverged: the engines never reached the same offset"]
