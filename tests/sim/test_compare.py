"""Running several subjects: comparable outcomes, and runs that continue after a violation."""

from dataclasses import replace

import pytest

from azimuth.cluster.scenario.parser import parse_scenario
from azimuth.cluster.scenario.workloads.history import LOST_WRITE, Violation
from azimuth.cluster.sim.drills import DRILLS, LINE_TITLES, DrillResult, drill_config, run_drill
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig, WorkloadConfig
from azimuth.cluster.sim.kernel.environment import BUG
from azimuth.cluster.sim.simulation import Broken, Simulation
from azimuth.cluster.sim.subjects.async_node import AsyncSubject
from azimuth.cluster.sim.subjects.registry import SUBJECTS
from azimuth.cluster.sim.sweep import run_config, run_seed
from azimuth.cluster.types import ShardId

pytestmark = pytest.mark.nightly

SMALL = SimConfig(
    seed=5,
    shards=1,
    workloads=(WorkloadConfig("list", clients=4, ops_per_second=100.0, keys=2),),
    duration_us=1_200_000,
    op_timeout_us=500_000,
    faults=(
        PlannedFault(300_000, "isolate", 0.05, 800_000, 0.5),
        PlannedFault(450_000, "power_cut", 0.05, 650_000),
    ),
)
SCENARIO = """
title = "Nothing happens"
story = "It is quiet."
duration_ms = 1000
subjects = ["azimuth", "async"]

[[workloads]]
kind = "set"
clients = 2
ops_per_second = 40
keys = 3
"""


def test_same_faults_make_async_lose_writes_and_azimuth_only_unavailable() -> None:
    lossy, ours = (run_config(SMALL, subject=subject) for subject in ("async", "azimuth"))
    assert (lossy.subject, ours.subject) == ("async", "azimuth")
    assert lossy.lost == sum(violation.kind == LOST_WRITE for violation in lossy.violations) >= 1
    assert ours.lost == 0 and ours.violations == []
    assert min(lossy.acked, ours.acked) > 30
    assert ours.unavailable_ms > 0


def test_time_without_requests_is_not_unavailable() -> None:
    rare = WorkloadConfig("list", clients=1, ops_per_second=2.0, keys=1)
    quiet = replace(SMALL, workloads=(rare,), faults=())
    outcome = Simulation(quiet).run()
    assert outcome.acked > 0
    assert outcome.unavailable_ms == 0


def test_a_scenario_is_compared_under_a_seed() -> None:
    scenario = parse_scenario(SCENARIO, "quiet.toml")
    found = [run_seed(3, subject=subject, scenario=scenario) for subject in scenario.subjects]
    assert [(row.subject, row.seed, row.lost) for row in found] == [("azimuth", 3, 0), ("async", 3, 0)]


def test_every_subject_is_made_under_its_own_name() -> None:
    assert list(SUBJECTS) == ["azimuth", "async", "pysyncobj"]
    for name in ("azimuth", "async"):
        assert SUBJECTS[name]().name == name
    with pytest.raises(KeyError):
        run_config(SMALL, subject="redis")


def test_violation_ends_the_run_only_for_azimuth() -> None:
    for name, ends in (("azimuth", True), ("async", False)):
        sim = Simulation(SimConfig(seed=1, shards=1), subject=SUBJECTS[name]())
        sim._boot()
        sim.violate(Violation(BUG, "", "planted"))
        if ends:
            with pytest.raises(Broken):
                sim.go(10_000)
        else:
            assert not sim.go(10_000)
            sim._fail_liveness("planted as well")
        assert sim.violations[0].text == "planted"


def test_a_process_of_another_subject_that_ends_with_a_bug_is_started_again() -> None:
    sim = Simulation(SimConfig(seed=1, shards=1), subject=AsyncSubject())
    sim._boot()
    machine = sim.primary_of(ShardId("0001"))
    assert machine is not None and machine.process is not None

    def fail() -> None:
        raise ValueError("planted")

    machine.process.guarded(fail)
    assert not machine.alive
    sim.go(1_000_000)
    assert machine.alive and machine.incarnations == 2
    assert [violation.kind for violation in sim.violations] == [BUG]


def test_drills_differ_by_seed_and_use_faults_that_exist() -> None:
    for name in DRILLS:
        first = drill_config(name, 1)
        assert first == drill_config(name, 1)
        assert len({drill_config(name, seed).faults for seed in range(5)}) == 5
        assert first.faults and all(fault.kind in swarm.FAULTS for fault in first.faults)
        assert all(fault.at_us + fault.duration_us < first.duration_us for fault in first.faults)


def test_drill_row_has_as_many_columns_as_the_header() -> None:
    line = DrillResult("kill", "async", runs=40, runs_that_lost=2, unavailable_ms=4_000).line()
    assert line.count("|") == LINE_TITLES.count("|")
    assert "2 of 40" in line and "0.1" in line


def test_a_zone_that_dies_slowly_costs_async_acknowledged_writes() -> None:
    result = run_drill("dying", "async", range(1))
    assert (result.runs, result.runs_that_lost, result.runs_with_violations) == (1, 1, 1)
    assert result.lost == result.lost_most > 0
    assert result.acked > 500
