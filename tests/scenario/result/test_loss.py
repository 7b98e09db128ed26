"""A known loss is found and counted, and "0 lost" is claimed only with evidence."""

import pytest

from azimuth.cluster.scenario.checkers.coverage import (
    TRANSIENT_WORKLOADS,
    UNREAD_WORKLOADS,
    coverage_of,
    keeps_every_write,
)
from azimuth.cluster.scenario.result.evaluate import evaluate
from azimuth.cluster.scenario.schema import WORKLOADS
from azimuth.cluster.scenario.workloads.history import Op, Result
from tests.scenario.result.runs import simulate, step, unmet

pytestmark = pytest.mark.nightly

# The asynchronous subject keeps nothing on disk, so this erases all its data.
ERASE_AT_THE_END = step(1000, "power_cut", "all")
CLAIMS = ("lost", "stale_reads", "linearizable")
KEEP_EVERY_WRITE = sorted(filter(keeps_every_write, WORKLOADS))


@pytest.mark.parametrize("kind", WORKLOADS)
def test_loss_of_all_data_is_found_or_the_run_is_not_verified(kind):
    outcome = simulate(ERASE_AT_THE_END, ms=1200, kinds=[kind], subject="async", seed=3)
    result = outcome.result
    assert unmet(outcome)["lost"] == ("not_verified" if kind in UNREAD_WORKLOADS else "broken")
    assert not result.held and not outcome.ok
    if kind in KEEP_EVERY_WRITE:
        assert result.lost == result.checked_writes == result.acked_writes > 10


@pytest.mark.parametrize("kind", WORKLOADS)
@pytest.mark.parametrize("fault", [("power_cut", "all"), ("isolate", "primary:0001")], ids=lambda it: it[0])
def test_loss_is_found_or_the_run_is_not_verified_when_clients_write_on(kind, fault):
    tolerant = {"stale_reads": 1000, "linearizable": False}
    outcome = simulate(step(500, *fault, for_ms=800), ms=2500, kinds=[kind], subject="async", **tolerant)
    assert unmet(outcome)["lost"] == ("not_verified" if kind in UNREAD_WORKLOADS else "broken")


@pytest.mark.parametrize("kind", sorted(TRANSIENT_WORKLOADS))
def test_values_that_are_overwritten_or_consumed_do_not_suffice_as_evidence(kind):
    # Long enough for clients that wait for the dead node until their timeout.
    run = simulate(step(500, "kill", "az-a", for_ms=200), ms=2200, kinds=[kind]).observations
    assert evaluate(run).held
    assert {op.workload for op in run.history if run.is_probe(op) and not op.final} >= {"chain"}
    run.history = [op for op in run.history if op.workload == kind]
    assert [check.name for check in evaluate(run).unmet] == ["lost"]


@pytest.mark.parametrize("kind", ["set", "list", "counter", "leaderboard", "stream", "transaction"])
def test_lost_writes_are_counted_exactly_when_clients_write_on(kind):
    erase = step(1000, "power_cut", "all", for_ms=100)
    outcome = simulate(erase, ms=3000, kinds=[kind], rate=400, subject="async")
    acked = coverage_of(outcome.history, ()).acked
    erased = sum(op.ended_us < outcome.work_began_us + 1_050_000 for op in acked)
    assert 200 < erased < len(acked), "more than 100 a key are erased, and later writes survive"
    assert outcome.result.lost == erased


@pytest.mark.parametrize("kind", ["list", "register"])
def test_run_that_reads_nothing_back_is_not_verified(kind):
    run = simulate(
        step(500, "lose_disk", "az-a", for_ms=100), kinds=[kind], serves=False, acked_min=0
    ).observations
    assert evaluate(run).held
    run.history = [op for op in run.history if not op.final]
    result = evaluate(run)
    assert (result.verdict, result.checked_writes) == ("not_verified", 0)
    assert "could not be read back" in str(result) and "0 lost" not in str(result)


def test_replicas_that_were_never_compared_are_not_verified():
    run = simulate().observations
    run.replicas_compared = False
    assert [check.name for check in evaluate(run).unmet] == ["replicas_agree"]


def test_scenario_may_waive_the_evidence_and_then_claims_nothing_about_loss():
    assert unmet(simulate(kinds=["effects"])) == dict.fromkeys(CLAIMS, "not_verified")
    result = simulate(kinds=["effects"], check_loss=False).result
    assert result.held
    assert "lost" not in str(result) and not any(check.name in CLAIMS for check in result.checks)


def test_writes_after_the_faults_are_no_evidence():
    outcome = simulate(step(0, "kill", "all", for_ms=200), ms=2500)
    assert outcome.result.checked_writes > 0
    assert unmet(outcome) == {"lost": "not_verified"}


def test_overwritten_register_value_is_checked_only_if_it_was_read():
    commands = [
        ("SET", "a", None),
        ("SET", "b", None),
        ("GET", None, "b"),
        ("SET", "c", None),
        ("GET", None, "c"),
    ]
    history = [
        Op(n, 0, "register", command, "k", argument, 10 * n, 10 * n + 5, Result.OK, reply, final=n == 4)
        for n, (command, argument, reply) in enumerate(commands)
    ]
    coverage = coverage_of(history, ())
    assert (len(coverage.acked), [op.argument for op in coverage.checked]) == (3, ["b", "c"])
