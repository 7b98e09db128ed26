"""The variations that give runs the inputs of real programs, and lower the product's limits."""

from dataclasses import replace

import pytest

from azimuth.cluster import native
from azimuth.cluster.sim.dialogue_runner import WRONG_REPLY
from azimuth.cluster.sim.faults.swarm import DRAWN, draw_base_config, draw_client_config
from azimuth.cluster.sim.kernel.config import LoweredLimit, PlannedFault, ReferenceLoad, SimConfig
from azimuth.cluster.sim.limits import LIMITS, lowered
from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.sim.simulation import Simulation
from azimuth.cluster.slot_moves import requests
from tests.sim.regressions.stage import MS, SECOND

LOWEST_LIMITS = tuple(LoweredLimit(name, min(values)) for name, values in LIMITS.items())
SLOT_MOVE = SimConfig(
    seed=1,
    shards=2,
    duration_us=SECOND // 2,
    faults=(PlannedFault(200 * MS, "move_slots", 0.9, SECOND),),
    reference_load=ReferenceLoad(keys=20, commands=100, pipeline_commands_max=40, repeats_max=4),
)


def test_seeds_combine_every_limit_and_most_faults_with_the_reference_clients():
    runs = [run for run in map(draw_client_config, range(300)) if run.reference_load]
    assert {limit.name for run in runs for limit in run.limits} >= set(LIMITS)
    faults = {fault.kind for run in runs for fault in run.faults}
    assert {"move_slots", "empty_shard", "replace", "upgrade"} <= faults
    assert set(DRAWN) <= faults
    assert len({(run.router, run.plain) for run in runs}) == 4


def test_some_seeds_have_no_further_inputs():
    def inputs_of(run):
        return run.workloads, run.limits, run.reference_load

    assert (
        sum(inputs_of(draw_client_config(seed)) == inputs_of(draw_base_config(seed)) for seed in range(100))
        > 5
    )


def test_limits_are_restored_after_an_exception():
    before = requests.PIECE_COMMANDS
    with pytest.raises(ZeroDivisionError), lowered(LOWEST_LIMITS):
        assert before > requests.PIECE_COMMANDS
        raise ZeroDivisionError
    assert before == requests.PIECE_COMMANDS


@pytest.mark.ci
@pytest.mark.parametrize("router", [False, True])
def test_replies_equal_the_reference_after_a_slot_move_with_the_lowest_limits(router):
    config = replace(SLOT_MOVE, router=router, native=bool(native.core), limits=LOWEST_LIMITS)
    outcome = Simulation(config).run()
    assert outcome.violations == []
    assert outcome.marks["move_over"] and outcome.marks["reference_reply_checked"] > 60


def test_reference_client_reports_a_key_that_has_lost_its_expiry(monkeypatch):
    def write_without_expiry(self, commands, size, write=requests.Requests.write):
        return write(self, [(*it[:2], b"0", *it[3:]) if it[0] == b"RESTORE" else it for it in commands], size)

    monkeypatch.setattr(requests.Requests, "write", write_without_expiry)
    violations = Simulation(SLOT_MOVE).run().violations
    assert any(one.kind == WRONG_REPLY and "PEXPIRETIME" in one.text for one in violations)


def test_reference_client_reports_a_transaction_that_fails_without_a_cause(monkeypatch):
    monkeypatch.setattr(ModelEngine, "_watch_broken", lambda self, lane: bool(lane.watched))
    load = replace(SLOT_MOVE.reference_load, commands=400)
    violations = Simulation(replace(SLOT_MOVE, shards=1, faults=(), reference_load=load)).run().violations
    assert any("returned null, and nothing had changed" in one.text for one in violations)
