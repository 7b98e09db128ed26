"""Every step reports what it did, and a step that did nothing leaves the run not verified."""

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.scenario.schema import ACTIONS, MOVES_SLOTS, OPERATIONS
from tests.scenario.result.runs import scenario, simulate, step, unmet

pytestmark = pytest.mark.nightly

ONLY_AZIMUTH = ("azimuth",)  # no other subject has a router
KILL_B = step(100, "kill", "az-b")


@pytest.mark.parametrize(
    ("steps", "cluster"),
    [
        ([KILL_B, step(500, "kill", "az-b")], {}),
        ([KILL_B, step(500, "pause", "az-b")], {}),
        ([KILL_B, step(500, "engine_kill", "az-b")], {}),
        ([KILL_B, step(500, "isolate", "az-b", for_ms=200)], {}),
        ([KILL_B, step(500, "disk_slow", "az-b", delay_ms=50)], {}),
        ([KILL_B, step(500, "drain", "az-a")], {}),
        ([KILL_B, step(500, "upgrade", "all")], {}),
        ([KILL_B, step(500, "start", "az-a")], {}),
        ([KILL_B, step(500, "resume", "az-a")], {}),
        ([KILL_B, step(500, "heal")], {}),
        ([KILL_B, step(500, "disk_heal", "az-a")], {}),
        ([step(100, "kill", "az-b", repeat=2, every_ms=200)], {}),
        ([step(500, "slow", "all", delay_ms=50)], {}),
        ([step(500, "transfer", "shard:0001")], {"replicas": 0}),
        ([step(500, "empty", "shard:0001")], {}),
        ([step(500, "replicas", "shard:0001", count=2)], {}),
    ],
    ids=lambda value: value[-1]["action"] if isinstance(value, list) else "",
)
def test_step_without_effect_leaves_the_run_not_verified(steps, cluster):
    outcome = simulate(*steps, ms=1000, cluster=cluster)
    assert outcome.result.steps[-1].status == "no_effect"
    assert (unmet(outcome), outcome.verdict) == ({"steps": "not_verified"}, "not_verified")


OPTIONS = {
    "slow": {"delay_ms": 20},
    "lossy": {"drop_percent": 5},
    "disk_stall": {"stall_ms": 100},
    "disk_slow": {"delay_ms": 20},
    "clock_jump": {"jump_ms": -1000},
    "clock_drift": {"percent": 5},
    "engine_slow": {"delay_ms": 20},
    "transfer": {"target": "shard:0001"},
    "empty": {"target": "shard:0001"},
    "replicas": {"target": "shard:0001", "count": 3},
    "upgrade": {"target": "all"},
    "add_shard": {"target": None},
    "move_slots": {"target": "shard:0002", "slots": "7"},
    "cut": {"target": None, "from": "az-a", "to": "az-b"},
}
NEED_OTHER_OPERATIONS = ("remove_shard", "rebalance", "interrupt")  # the bundled scenarios have them
REPAIRED = {"start": "kill", "resume": "pause", "heal": "isolate", "disk_heal": "disk_full"}


@pytest.mark.parametrize("action", [it for it in ACTIONS if it not in NEED_OTHER_OPERATIONS])
def test_every_action_can_be_done(action):
    steps = [step(300, REPAIRED[action], "az-b")] if action in REPAIRED else []
    steps.append(step(400, action, **{"target": "az-b", **OPTIONS.get(action, {})}))
    is_slow = action in OPERATIONS
    result = simulate(
        *steps, ms=3000 if is_slow else 1000, cluster={"shards": 1 + (action in MOVES_SLOTS)}
    ).result
    assert result.held, result
    assert {each.status for each in result.steps} == {"done"}


@pytest.mark.parametrize(
    ("fault", "first", "last"),
    [
        (step(100, "kill", "all"), [("start", "az-a"), ("start", "az-b")], step(600, "start", "az-c")),
        (step(100, "pause", "all"), [("resume", "az-a"), ("resume", "az-b")], step(600, "resume", "az-c")),
        (step(100, "isolate", "az-a"), [("heal", "az-b")], step(600, "heal", "az-c")),
        (step(100, "cut", **{"from": "az-a", "to": "az-b"}), [], step(600, "heal", "az-b")),
        (step(100, "lossy", "all", drop_percent=5), [("heal", "az-a")], step(600, "heal", "az-b")),
        (
            step(100, "disk_slow", "all", delay_ms=5),
            [("disk_heal", "az-a"), ("disk_heal", "az-b")],
            step(600, "disk_heal", "az-c"),
        ),
        (step(100, "restart", "az-b", down_ms=800), [], step(600, "start", "all")),
        (step(100, "kill", "az-b"), [], step(500, "restart", "all", down_ms=100)),
        (step(100, "pause", "az-b"), [], step(600, "restart", "az-b", down_ms=100)),
        (step(100, "engine_hang", "az-b"), [], step(600, "engine_kill", "az-b")),
        (step(100, "clock_drift", "az-b", percent=5), [], step(600, "clock_drift", "all", percent=0)),
    ],
    ids=lambda value: value["action"] if isinstance(value, dict) else "",
)
def test_fault_is_over_when_its_last_part_is_repaired(fault, first, last):
    run = simulate(fault, *(step(300, *each) for each in first), last, ms=1000, rate=10).observations
    assert run.at_ms(run.steps[0].until_us) == 600
    assert not run.fault_lasts()


def test_optional_step_may_do_nothing_unless_no_step_has_an_effect():
    idle = step(500, "resume", "az-a", optional=True)
    assert simulate(KILL_B, idle).result.held
    assert unmet(simulate(idle)) == {"steps": "not_verified"}


def test_step_whose_trigger_never_fires_is_not_begun():
    outcome = simulate(step(500, "kill", "all"), step("serving", "kill", "az-a"), acked_min=0)
    assert [each.status for each in outcome.result.steps] == ["done", "not_begun"]
    assert unmet(outcome) == {"steps": "not_verified"}


def test_upgrade_waits_for_a_killed_node_instead_of_starting_it():
    outcome = simulate(step(100, "upgrade", "all"), step("upgrading", "kill", "az-b"), ms=2500)
    assert [each.status for each in outcome.result.steps] == ["unfinished", "done"]


@pytest.mark.parametrize(
    ("operation", "when"),
    [
        (step(200, "upgrade", "all"), "upgrading"),
        (step(200, "empty", "shard:0002"), "slots_moving"),
        (step(200, "replicas", "shard:0001", count=4), "replicas_changing"),
    ],
)
@pytest.mark.parametrize(("after_ms", "status"), [(0, "done"), (4500, "too_late")])
def test_trigger_interrupts_an_operation_or_reports_that_it_came_too_late(operation, when, after_ms, status):
    pause = step(when, "pause", "az-c", after_ms=after_ms, for_ms=50)
    outcome = simulate(
        operation, pause, ms=after_ms + 1500, rate=10, cluster={"shards": 1 + (when == "slots_moving")}
    )
    assert [each.status for each in outcome.result.steps] == ["done", status]
    first, second = outcome.observations.steps
    assert (second.began_us < first.until_us) == outcome.result.held == (status == "done")


def test_step_can_wait_for_the_end_of_an_operation():
    grow, shrink = (
        step(200, "replicas", "shard:0001", count=3),
        step("operations_done", "replicas", "shard:0001", count=2),
    )
    outcome = simulate(grow, shrink, ms=3000, rate=10)
    assert outcome.result.held, outcome.result
    first, second = outcome.observations.steps
    assert first.began_us < first.until_us <= second.began_us


def test_trigger_without_its_operation_is_refused():
    with pytest.raises(ConfigError, match="upgrading needs an earlier step with the action upgrade"):
        scenario(KILL_B, step("upgrading", "kill", "az-a"))


def test_node_detects_its_corrupted_log_and_recovers():
    outcome = simulate(step(800, "corrupt", "primary:0001", for_ms=200), ms=3000)  # longer than a timeout
    assert outcome.result.held
    assert outcome.marks["log_set_aside"] == 1


@pytest.mark.parametrize(
    "steps",
    [
        [step(300, "restart", "router", down_ms=400)],
        [step(300, "kill", "router", for_ms=400)],
        [step(300, "kill", "router"), step(700, "start", "router")],
    ],
)
def test_killed_router_serves_nothing_until_it_is_started(steps):
    outcome = simulate(*steps, ms=2000, subjects=ONLY_AZIMUTH)
    assert outcome.verdict == "ok" and outcome.result.failovers == 0
    assert outcome.result.ops_per_second_during_faults == 0 < outcome.result.acked_since_first_fault


def test_router_that_stays_dead_is_started_for_the_final_reads():
    assert simulate(step(500, "kill", "router"), ms=1000, subjects=ONLY_AZIMUTH, acked_min=0).verdict == "ok"


@pytest.mark.parametrize(
    "steps",
    [[step(100, "kill", "router"), step(500, "kill", "router")], [KILL_B, step(500, "start", "router")]],
)
def test_step_that_does_not_change_the_router_has_no_effect(steps):
    assert simulate(*steps, ms=1000, subjects=ONLY_AZIMUTH).result.steps[-1].status == "no_effect"
