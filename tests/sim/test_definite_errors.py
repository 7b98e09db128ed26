"""The simulator notices a failed write that was committed, even if no client ever reads it."""

import pytest

from azimuth.cluster.scenario.workloads.history import Result
from tests.sim.regressions.stage import Stage

pytestmark = pytest.mark.nightly


def test_failed_write_that_was_committed_and_overwritten_is_reported() -> None:
    stage = Stage("register")

    def script() -> None:
        stage.acked(stage.set()).result = Result.FAIL
        stage.acked(stage.set())

    assert stage.play(script) == ["executed_failure: SET failed, and v1 is committed"]
