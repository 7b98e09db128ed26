"""The violations that a scenario file can allow."""

from dataclasses import replace

from azimuth.cluster.sim.scenario.expectations import LIVENESS, Shown, allowed
from azimuth.cluster.sim.scenario.schema import Expect, Scenario
from azimuth.cluster.sim.workloads.history import CYCLE, LOST_WRITE, NOT_LINEARIZABLE


def test_disabled_expectations_allow_their_violation_kinds() -> None:
    scenario = Scenario("made_up", "A title", "A story.", 4000, workloads=(), steps=(), expect=Expect())
    shown = Shown(acked=1, lost=0, stale_reads=0)
    assert allowed(scenario, shown) == set()
    lenient = replace(scenario, expect=Expect(linearizable=False, serves=False))
    found = allowed(lenient, shown)
    assert {CYCLE, NOT_LINEARIZABLE, LIVENESS} <= found and LOST_WRITE not in found
