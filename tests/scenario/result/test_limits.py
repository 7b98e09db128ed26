"""The limits on availability, as clients see it."""

from dataclasses import replace

import pytest

from azimuth.cluster.scenario.checkers import check_history
from azimuth.cluster.scenario.result.evaluate import evaluate
from azimuth.cluster.scenario.schema import Expect
from tests.scenario.result.runs import simulate, step, unmet

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def hung_engine():
    """A run whose shard keeps its primary, but answers nothing for a second."""
    return simulate(step(500, "engine_hang", "primary:0001", for_ms=1000), ms=2000).observations


def verdicts(run, **limits):
    result = evaluate(replace(run, scenario=replace(run.scenario, expect=Expect(**limits))))
    return {check.name: check.verdict for check in result.checks if check.name in limits}


@pytest.mark.parametrize(
    ("name", "met", "missed"),
    [
        ("unavailable_ms_max", 1100, 800),
        ("write_gap_ms_max", 1300, 900),
        ("latency_p99_ms_max", 1100, 500),
        ("ops_per_second_min", 0, 5),
    ],
)
def test_limit_notices_a_primary_that_does_not_answer(hung_engine, name, met, missed):
    assert verdicts(hung_engine, **{name: met}) == {name: "held"}
    assert verdicts(hung_engine, **{name: missed}) == {name: "broken"}


def test_recovery_is_the_time_until_the_throughput_is_back_while_the_fault_lasts():
    assert unmet(simulate(throughput_recovery_ms_max=1)) == {"throughput_recovery_ms_max": "not_verified"}
    killed = simulate(step(1000, "kill", "az-a"), ms=4000, rate=100).observations
    assert verdicts(killed, throughput_recovery_ms_max=2000) == {"throughput_recovery_ms_max": "held"}
    hung = simulate(step(1000, "engine_hang", "primary:0001", for_ms=1500), ms=3000).observations
    assert verdicts(hung, throughput_recovery_ms_max=60_000) == {"throughput_recovery_ms_max": "broken"}


def test_time_limits_grow_with_scaled_timeouts_and_say_so(hung_engine):
    scenario = replace(hung_engine.scenario, expect=Expect(unavailable_ms_max=500))
    result = evaluate(replace(hung_engine, scenario=scenario, timeouts_scaled_by=3))
    assert result.held and any("scaled by 3" in check.what for check in result.checks)


def test_idle_time_is_neither_a_write_gap_nor_an_outage():
    result = simulate(rate=1, ms=3000).result
    assert result.longest_outage_ms < 50 and result.longest_write_gap_ms < 150


@pytest.mark.parametrize("action", ["power_cut", "pause"])
def test_gap_and_outage_end_with_the_failover_although_the_clients_wait_for_lost_nodes(action):
    outcome = simulate(step(300, action, "az-a"), rate=6, ms=2000, cluster={"shards": 4})
    result, without_primary_ms = outcome.result, max(outcome.outages_ms)
    assert without_primary_ms <= result.longest_outage_ms <= without_primary_ms + 80
    assert without_primary_ms <= result.longest_write_gap_ms <= without_primary_ms + 80


def test_primary_that_clients_cannot_reach_has_a_write_gap():
    cut_off = step(300, "isolate", "az-a", clients=True, for_ms=100)
    assert simulate(cut_off, rate=1, ms=1000).result.longest_write_gap_ms >= 100


def test_failovers_are_counted_and_limited():
    outcome = simulate(step(200, "transfer", "shard:0001", repeat=2, every_ms=300), ms=1000, failovers_max=1)
    assert (outcome.result.failovers, unmet(outcome)) == (2, {"failovers_max": "broken"})


@pytest.mark.parametrize("at_ms", [0, 1000])
def test_acked_min_does_not_count_operations_before_the_faults_or_after_healing(at_ms):
    outcome = simulate(step(at_ms, "kill", "all"))
    assert outcome.result.acked_since_first_fault == 0
    assert unmet(outcome)["acked_min"] == "not_verified"


def test_limit_that_nothing_measured_is_not_verified():
    assert unmet(simulate(ops_per_second_min=1)) == {"ops_per_second_min": "not_verified"}
    for target, for_ms in [("majority", 200), ("az-a", 20)]:  # no minority; shorter than a lease
        outcome = simulate(step(300, "isolate", target, for_ms=for_ms), minority_acked_max=0)
        assert unmet(outcome) == {"minority_acked_max": "not_verified"}


def test_drift_of_zero_has_an_effect_only_on_a_clock_that_drifts():
    reset = step(600, "clock_drift", "az-a", percent=0)
    assert unmet(simulate(reset)) == {"steps": "not_verified"}
    assert unmet(simulate(step(300, "clock_drift", "az-a", percent=5), reset)) == {}


def test_slow_disks_delay_every_write():
    slow = step(100, "disk_slow", "all", delay_ms=40)
    assert simulate().result.latency_p99_ms < 40 < simulate(slow).result.latency_p99_ms


@pytest.mark.parametrize("jump_ms", [-2000, 3_600_000])
def test_keys_may_expire_early_or_late_only_if_most_clocks_step(jump_ms):
    def observe(target):
        steps = step(300, "clock_jump", target, jump_ms=jump_ms, repeat=35, every_ms=100)
        return simulate(steps, kinds=["session"], rate=20, ms=4000, seed=2).observations

    assert not check_history(observe("az-a").history), "one wrong clock reaches no key"
    run = observe("all")
    assert evaluate(run).held
    assert check_history(run.history), "the steps reached the keys"
    for done in run.steps:
        done.nodes = ("0001-003",)
    assert check_history(run.history, run.clock_skew_us), "a replica's clock excuses nothing"
