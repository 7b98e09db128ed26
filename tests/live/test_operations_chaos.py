"""Tests `azimuth chaos --operations`, and that its checks can fail."""

import itertools
import json
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from azimuth.cluster.live.operations_chaos import run
from azimuth.cluster.live.operations_chaos.consistent_cuts import PREFIX, describe_violation
from azimuth.cluster.live.operations_chaos.goals import ClusterState, NoEvidence
from azimuth.cluster.live.operations_chaos.plan import Command, Plan
from azimuth.cluster.live.operations_chaos.run import OperationsRun, Operator, RuleBroken, operations_scenario
from azimuth.cluster.scenario.result.verdict import Verdict
from azimuth.cluster.scenario.schema import Options, Step, Target, Trigger
from tests.support.programs import AZIMUTH

TOPOLOGY = operations_scenario(1, 1000, 1).cluster.topology()
OWNERS = {slot: "0001" if slot < 8192 else "0002" for slot in range(16384)}


def drawn(seed, steps):
    plan = Plan(seed, TOPOLOGY)
    return [plan.draw(TOPOLOGY, OWNERS, {})[0] for _ in range(steps)]


def commands_of(steps):
    return [command for tasks in steps for task in tasks for command in task]


def test_seed_decides_the_commands():
    first, again, other = (
        [(it.words, it.kill_after_s) for it in commands_of(drawn(n, 8))] for n in (1, 1, 2)
    )
    assert first == again != other


def test_eight_steps_have_every_kind_of_task():
    assert {it.words[:2] for it in commands_of(drawn(3, 8))} >= {
        ("slots", "move"), ("slots", "rebalance"), ("shard", "add"), ("replica", "add"),
        ("node", "replace"), ("az", "drain"), ("upgrade", "--all"), ("user", "create"), ("FUNCTION", "LOAD"),
    }  # fmt: skip


def test_some_commands_are_killed_overlap_or_use_an_outdated_directory():
    steps = drawn(1, 40)
    assert {len(tasks) for tasks in steps} == {1, 2}
    for name in ("kill_after_s", "is_outdated", "runs_twice"):
        assert {bool(getattr(it, name)) for it in commands_of(steps)} == {False, True}


def state_with(*slots):
    primaries = (
        SimpleNamespace(shard=f"{number:04}", is_primary=True, confirmed=True, slots=[text])
        for number, text in enumerate(slots, 1)
    )
    return ClusterState(None, dict(enumerate(primaries)))


def test_goals_of_slots_are_checked_against_the_primaries():
    state = state_with("0-8190", "8191-16383")
    assert not state.check_moved(range(8191), "0001")
    assert state.check_moved(range(8192), "0001") and state.check_balanced(["0001", "0002"])
    even = state_with("0-8191", "8192-16383")
    assert not even.check_balanced(["0001", "0002"]) and even.check_balanced(["0001", "0002", "0003"])
    with pytest.raises(NoEvidence):
        state_with("0-8192", "8192-16383").owners()


@pytest.mark.parametrize(
    ("ending", "error"),
    [
        ((0, ""), "reported success, but 1 of the slots are not in shard 0002"),
        ((1, "azimuth: this is a bug: KeyError"), "crashed with code 1"),
        ((-11, ""), "crashed with code -11"),
    ],
)
def test_false_success_or_crash_of_a_command_breaks_the_run(ending, error, tmp_path, monkeypatch):
    operator = Operator(
        SimpleNamespace(launcher=SimpleNamespace(directory=tmp_path / "c")), lambda ended: None
    )
    monkeypatch.setattr(operator, "_run_process", lambda command: ending)
    monkeypatch.setattr(operator, "observe", lambda read: read(state_with("0-16383")))
    with pytest.raises(RuleBroken, match=error):
        operator.work_on([Command(("slots",), lambda it: it.check_moved(range(1), "0002"))], is_healed=False)


def test_snapshot_must_have_the_ordered_writes_without_a_gap_and_only_in_their_shards():
    def violation(numbers, acknowledged, slots="0-16383"):
        return describe_violation({"0001": ([slots], [PREFIX + b"%d" % it for it in numbers])}, acknowledged)

    assert not violation([2, 0, 1], 3) and not violation([], 0)
    assert "has write 2, and lacks write 1" in violation([0, 2], 1)
    assert "lacks write 2" in violation([0, 1], 3)
    assert "of another shard" in violation([0], 0, "0-1")


@pytest.mark.e2e
@pytest.mark.timeout(900)
def test_run_fails_if_the_shards_are_saved_one_after_another(monkeypatch):
    without_cut = (
        "import runpy; from azimuth.cluster.backups.commands import create; create.CUT_VERSION = 1000; "
        f"runpy.run_module('{run.COMMAND[-1]}', run_name='__main__')"
    )
    monkeypatch.setattr(run, "COMMAND", (sys.executable, "-P", "-c", without_cut))
    monkeypatch.setattr(Plan, "draw", lambda plan, *_: ([plan._load_function()], []))
    record = OperationsRun(operations_scenario(0, 1_000, 1_000), seed=0).run()
    (check,) = (it for it in record.extra_checks if it.name == "operations")
    assert check.verdict is Verdict.BROKEN and "which was acknowledged before" in str(check)


@pytest.mark.e2e
@pytest.mark.timeout(1500)
def test_operations_during_faults_reach_their_goals_and_keep_200000_keys():
    """Replace a node beside a slot move there and back, which is killed, with TLS and a stalled disk."""
    words = ["chaos", "--operations", "--minutes", "0.2", "--seed", "17", "--json"]
    done = subprocess.run([*AZIMUTH, *words], capture_output=True, text=True, check=False)
    assert done.stdout, done.stderr
    result = json.loads(done.stdout)
    assert done.returncode == 0, json.dumps(
        [result[it] for it in ("violations", "commands", "logs")], indent=1
    )
    checks = {check["name"]: check for check in result["expectations"]}
    assert checks["operations"]["met"] and checks["preload"]["met"] and "200,000" in checks["preload"]["what"]
    assert checks["feed"]["met"]
    assert any("slots move" in str(it) and it["outcome"] == "done" for it in result["commands"])
    assert any("snapshot create step" in str(it) and it["outcome"] == "done" for it in result["commands"])
    assert "keys rotate" in result["commands"][-1].values(), "the run ends with a backup"


@pytest.mark.e2e
@pytest.mark.timeout(900)
def test_two_voters_whose_zone_has_lost_its_disks_recover_without_a_replacement(monkeypatch):
    fault = Step(1, Trigger(0), "lose_disk", Target("az", "az-a"), Options(), 300)
    monkeypatch.setattr(
        Plan, "draw", lambda plan, *_: ([plan._load_function()], [fault] * (next(steps) == 0))
    )
    steps, scenario = itertools.count(), operations_scenario(0, 1_000, 1_000)
    scenario = replace(scenario, cluster=replace(scenario.cluster, shards=1, replicas=4))
    record = OperationsRun(scenario, seed=0).run()
    assert [it.verdict for it in record.extra_checks if it.name == "operations"] == [Verdict.HELD]
    assert not any("node replace" in str(it) for it in record.commands)
