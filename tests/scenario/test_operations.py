"""Tests the rules of the steps that run operations, and their effects in the simulator."""

from dataclasses import replace

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.report.node_states import faults_of, states_of
from azimuth.cluster.live.simulated import report_of
from azimuth.cluster.scenario import operations
from azimuth.cluster.scenario.workloads.history import Result
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.scenario_run import ScenarioSimulation
from tests.scenario.result.runs import scenario, simulate, step

ADD = step(100, "add_shard")


def run(*steps, shards=2, ms=3000):
    sim = ScenarioSimulation(
        replace(scenario(*steps, ms=ms, rate=10, cluster={"shards": shards}), preload_keys=40), 1
    )
    return sim, sim.run()


@pytest.mark.parametrize(
    ("steps", "error"),
    [
        ([step(1, "kill", "primary:0002"), ADD], "there is no shard"),
        ([step(1, "add_shard", "shard:0002")], "add_shard takes no target"),
        ([step(1, "add_shard", repeat=2, every_ms=100)], "one step for each shard"),
        ([step(1, "remove_shard", "shard:0001")], "cannot be removed"),
        ([step(1, "move_slots", "shard:0001")], "slots is missing"),
        ([step(1, "move_slots", "shard:0001", slots=" ")], "must name slots"),
        ([step(1, "move_slots", "shard:0001", slots="0-16384")], "test.toml:.*16384"),
        ([step(1, "interrupt", for_ms=5)], "needs an earlier step"),
        ([ADD, step(200, "interrupt")], "needs for_ms"),
        ([ADD, step(200, "rebalance"), step(300, "kill", "primary:key=a")], "moves keys"),
    ],
)
def test_impossible_operation_is_refused(steps, error):
    with pytest.raises(ConfigError, match=error):
        scenario(*steps)


@pytest.mark.ci
def test_added_shard_gets_the_named_slots_and_appears_in_the_report():
    move = step("operations_done", "move_slots", "shard:0002", slots="0-99 200")
    sim, outcome = run(ADD, move, shards=1)
    assert outcome.result.held, outcome.result
    assert [sim.owner(slot) for slot in (0, 99, 100, 200)] == ["0002", "0002", "0001", "0002"]
    assert sim.owners.resting.slots and "preload" in {check.name for check in outcome.result.checks}
    added, moved = faults_of(report := report_of(outcome))
    assert (added.name, moved.name) == ("add_shard shard 0002", "move_slots 0-99 200 to shard 0002")
    assert added.from_ms <= states_of(report)["0002-001"][0].from_ms < added.until_ms <= moved.from_ms


@pytest.mark.nightly
@pytest.mark.parametrize(
    "operation",
    [
        ADD,
        step(100, "empty", "shard:0002"),
        step(100, "move_slots", "shard:0002", slots="0-3000"),
        step(100, "replace", "primary:0001"),
        step(100, "replicas", "shard:0001", count=3),
        step(100, "upgrade", "all"),
    ],
    ids=lambda it: it["action"],
)
def test_interrupted_operation_ends_only_after_it_is_repeated(operation):
    _, outcome = run(operation, step("operation_running", "interrupt", for_ms=2000), ms=8000)
    assert outcome.result.held, outcome.result
    first, interruption = outcome.observations.steps
    assert first.until_us > interruption.until_us


@pytest.mark.nightly
def test_shards_that_are_emptied_at_once_can_both_be_removed():
    shards = ("shard:0002", "shard:0003")
    steps = [step(100, "empty", it) for it in shards] + [
        step("operations_done", "remove_shard", it) for it in shards
    ]
    sim, outcome = run(
        *steps, step("operations_done", "kill", "primary:0002", optional=True), shards=3, ms=5000
    )
    assert outcome.result.held, outcome.result
    assert sim.shards == ["0001"] and outcome.result.steps[-1].detail == "its target has no node"
    assert states_of(report_of(outcome))["0002-001"][-1].until_ms < 5000


@pytest.mark.nightly
def test_shards_that_are_added_at_once_both_exist():
    sim, outcome = run(ADD, ADD, shards=1, ms=6000)
    assert outcome.result.held and sim.shards == ["0001", "0002", "0003"], outcome.result


@pytest.mark.nightly
def test_refused_operation_leaves_the_run_not_verified_and_reports_the_reason():
    _, outcome = run(step(100, "remove_shard", "shard:0002"), ms=1000)
    assert outcome.verdict == "not_verified"
    assert "slots" in outcome.result.steps[0].detail


@pytest.mark.nightly
@pytest.mark.parametrize("operation", [step(300, "drain", "az-a"), step(300, "upgrade", "all")])
def test_asynchronous_replication_can_be_drained_and_upgraded(operation):
    (outcome,) = simulate(operation, subject="async", ms=3000).result.steps
    assert outcome.status == "done", outcome


@pytest.mark.ci
@pytest.mark.parametrize(
    ("action", "target", "undo"), [("drain", "az-c", "undrain"), ("empty", "shard:0002", "move_slots")]
)
def test_operation_whose_undo_fails_is_unfinished(monkeypatch, action, target, undo):
    def refuse(*arguments, **options):
        raise ConfigError("refused")

    monkeypatch.setattr(operations, undo, refuse)
    (outcome,) = run(step(10, action, target, for_ms=500), ms=1500)[1].result.steps
    assert (outcome.status, outcome.detail) == ("unfinished", "it could not be undone: refused")


@pytest.mark.ci
def test_emptying_begins_a_move_although_its_checks_outlast_the_step(monkeypatch):
    def rebalance_late(platform, *arguments, rebalance=operations.rebalance_slots, **options):
        platform.clock.sleep(0.3)
        rebalance(platform, *arguments, **options)

    monkeypatch.setattr(operations, "rebalance_slots", rebalance_late)
    (outcome,) = run(step(10, "empty", "shard:0002", for_ms=200), ms=1500)[1].result.steps
    assert outcome.status == "done", outcome


def test_connection_that_a_stopping_node_refuses_leaves_no_operation_in_doubt(monkeypatch):
    refused = []

    def refuse_at_first(process, *arguments, connect=SimProcess.connect):
        process.is_listening = len(refused) == 10
        if not process.is_listening:
            refused.append(process.id)
        return connect(process, *arguments)

    monkeypatch.setattr(SimProcess, "connect", refuse_at_first)
    sim, _ = run(shards=1, ms=1000)
    assert refused and all(op.result is not Result.DOUBT for op in sim.history)


@pytest.mark.ci
def test_replica_count_is_lowered_although_the_last_replica_of_a_zone_left_while_it_was_dead():
    steps = step(100, "kill", "0001-003"), step(2000, "replicas", "shard:0001", count=2)
    sim = ScenarioSimulation(scenario(*steps, ms=6000, rate=10, cluster={"shards": 1, "replicas": 4}), 1)
    result = sim.run().result
    assert result.held, result
