"""A run holds only if something failed, and a file can say what must have failed."""

from dataclasses import replace

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.scenario.result.evaluate import evaluate
from azimuth.cluster.scenario.result.observations import AppFigures
from tests.scenario.result.runs import scenario, simulate, step, unmet

pytestmark = pytest.mark.nightly

APP_LIMITS = {"app_pause_ms_max": 500, "app_errors_max": 2, "app_failovers_min": 1, "app_failovers_max": 2}


def test_run_without_steps_is_not_verified_unless_its_file_allows_that():
    assert unmet(simulate(ms=1000, check_faults=True)) == {"steps": "not_verified"}
    assert unmet(simulate(ms=1000, check_faults=False)) == {}


@pytest.mark.parametrize(
    ("target", "expected"), [("primary:0001", {}), ("replica:0001", {"failovers_min": "not_verified"})]
)
def test_run_with_too_few_failovers_is_not_verified(target, expected):
    # The run outlasts the timeout of the clients, because a killed node's reset can be lost.
    assert unmet(simulate(step(300, "kill", target), ms=2500, failovers_min=1)) == expected


@pytest.mark.parametrize(
    ("action", "target", "hit"),
    [
        ("kill", "primary:key=a", "0002"),
        ("kill", "primary_az:key=x:{b}=y", "0001"),
        ("transfer", "shard:key={a}:1", "0002"),
        ("kill", "primary:app", "0001"),
    ],
)
def test_target_selects_the_shard_of_a_key(action, target, hit):
    (done,) = simulate(step(300, action, target), ms=1000, cluster={"shards": 2}).observations.steps
    assert (done.hit, str(done.step.target)) == ((hit,), target)


@pytest.mark.parametrize(
    ("steps", "expect", "message"),
    [
        ([step(1, "kill", "primary:key=")], {}, "must be followed by a key"),
        ([step(1, "kill", "primary:orders")], {}, "give its id, key=KEY or app"),
        ([step(1, "empty", "shard:0001"), step(2, "kill", "primary:key=a")], {}, "moves keys"),
        ([step(1, "kill", "az-a")], {"check_faults": False}, "for a file without steps"),
        ([], {"app_failovers_min": 2, "app_failovers_max": 1}, "2 is more than app_failovers_max"),
    ],
)
def test_contradictory_file_is_refused(steps, expect, message):
    with pytest.raises(ConfigError, match=message):
        scenario(*steps, **expect)


def test_limits_on_the_program_need_a_program_and_compare_its_figures():
    outcome = simulate(ms=1000, **APP_LIMITS)
    assert unmet(outcome) == dict.fromkeys(APP_LIMITS, "not_verified")

    def unmet_with(*figures):
        result = evaluate(replace(outcome.observations, app_figures=AppFigures(*figures)))
        return {check.name: check.verdict.value for check in result.unmet}

    assert unmet_with(500, 2, 1) == unmet_with(0, 0, 2) == {}
    assert unmet_with(0, 0, 0) == {"app_failovers_min": "not_verified"}
    assert unmet_with(501, 3, 3) == dict.fromkeys(APP_LIMITS.keys() - {"app_failovers_min"}, "broken")
