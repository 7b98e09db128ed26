"""A replica with wrong data is rebuilt before it leads, and a script cannot hide a flush."""

from functools import partial
from itertools import takewhile

import pytest

from azimuth.cluster import native
from azimuth.cluster.engine.protocol import REJECTED
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.faults.unlogged_changes import report_mismatch
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig, WorkloadConfig
from azimuth.cluster.sim.simulation import Simulation

pytestmark = pytest.mark.ci

MS, SECOND = 1_000, 1_000_000
ONE, ALL = 0.0, 1.0  # the amounts of the fault "mismatch"
COUNTERS = (WorkloadConfig("counter", 2, 50.0, 1),)


def run(*faults, workloads=COUNTERS, **settings):
    """Run one shard, require that nothing is violated, and return the simulation's outcome and log lines."""
    settings = {"shards": 1, "duration_us": 4 * SECOND, "snapshot_bytes": 1 << 30} | settings
    config, lines = (
        SimConfig(1, native=native.core is not None, faults=faults, workloads=workloads, **settings),
        [],
    )
    outcome = Simulation(config, sink=lambda at_us, actor, text: lines.append((actor, text))).run()
    assert outcome.violations == []
    return outcome, lines


def nodes_with(event, lines):
    return [actor for actor, text in lines if event in text]


@pytest.mark.parametrize("forks", [True, False], ids=["fork", "replay"])
@pytest.mark.parametrize(
    "workloads", [COUNTERS, (WorkloadConfig("counter", 1, 0.01, 1),)], ids=["busy", "idle"]
)
def test_replicas_are_rebuilt_once_from_the_primary_s_snapshot(workloads, forks):
    fault = PlannedFault(500 * MS, "mismatch", 0.0, 3 * SECOND, ALL)
    _, lines = run(fault, workloads=workloads, forks=forks)
    started = sorted(nodes_with("repair_started", lines))
    assert len(set(started)) == len(started) == 2
    assert sorted(nodes_with("snapshot_received", lines)) == started
    assert sorted(nodes_with("repair_finished", lines)) == started


def test_replica_does_not_lead_before_it_is_rebuilt(monkeypatch):
    def report_and_transfer(sim, machines, fault):
        (primary,) = machines
        victim = next(it.id for it in sim.machines_in_order if it is not primary)
        primary.process.after(20 * MS, lambda: primary.node.inner.replica.drain_and_transfer(victim))
        return report_mismatch(sim, machines, fault)

    monkeypatch.setitem(swarm.FAULTS, "mismatch", (swarm.FAULTS["mismatch"][0], report_and_transfer))
    _, lines = run(PlannedFault(500 * MS, "mismatch", 0.0, SECOND, ONE))
    (victim,) = nodes_with("repair_started", lines)
    own = [text for actor, text in lines if actor == victim]
    during = own[["repair_started" in text for text in own].index(True) :]
    during = during[: ["repair_finished" in text for text in during].index(True)]
    assert any("handover_started" in text for text in during), "it has been elected"
    assert not any("new=primary" in text or "new=replica" in text for text in during)


def test_shard_serves_again_if_the_primary_dies_while_all_replicas_wait():
    outcome, lines = run(
        PlannedFault(500 * MS, "mismatch", 0.0, SECOND, ALL),
        PlannedFault(500 * MS, "lose_leader", 0.0, 20 * MS, 0.3),
    )
    assert nodes_with("repair_abandoned", lines)
    assert any(SECOND < op.ended_us < 3 * SECOND and op.result.name == "OK" for op in outcome.history)


@pytest.mark.parametrize("loses_leader", [False, True])
def test_replicas_that_reject_a_write_serve_only_from_the_primary_s_snapshot(monkeypatch, loses_leader):
    def reject(sim, machines, fault):
        for machine in sim.machines_in_order:
            if machine not in machines:
                machine.process.after(0, partial(machine.node.inner.on_died, REJECTED))
        return lambda: None

    monkeypatch.setitem(swarm.FAULTS, "mismatch", (swarm.FAULTS["mismatch"][0], reject))
    faults = [PlannedFault(500 * MS, "mismatch", 0.0, SECOND, ALL)]
    faults += [PlannedFault(500 * MS, "lose_leader", 0.0, 20 * MS, 0.3)] * loses_leader
    _, lines = run(*faults)
    victims = nodes_with("write_rejected", lines)
    assert len(victims) == 2
    for victim in victims:
        own = [text for actor, text in lines if actor == victim]
        since = own[["write_rejected" in text for text in own].index(True) :]
        until_repaired = takewhile(lambda text: "snapshot_received" not in text, since)
        assert not any("new=rebuilding" in text for text in until_repaired)
    assert loses_leader or sorted(nodes_with("repair_finished", lines)) == sorted(victims)


@pytest.mark.parametrize("amount", [0.0, 1.0], ids=["FLUSHDB", "FLUSHALL"])
def test_script_that_takes_a_flush_as_its_argument_is_refused(amount):
    outcome, _ = run(PlannedFault(500 * MS, "flush_in_script", 0.0, 200 * MS, amount), duration_us=SECOND)
    assert outcome.marks["script_call_refused"] == 1
