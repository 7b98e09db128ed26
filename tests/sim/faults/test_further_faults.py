"""Each fault of the variations reaches the state that it exists for, and the product survives it."""

from collections import Counter

import pytest

from azimuth.cluster import native
from azimuth.cluster.scenario.workloads.history import Result
from azimuth.cluster.sim.faults.swarm import draw_client_config
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig, WorkloadConfig
from azimuth.cluster.sim.simulation import Simulation
from tests.sim.regressions.stage import MS, SECOND

pytestmark = pytest.mark.nightly

FIRST_LEADER = 0.5  # the `pick` of a fault that targets a zone or a node


def run(*faults, sink=None, **settings):
    """Run one shard with `faults`, require that nothing is violated, and return the outcome."""
    defaults = {"duration_us": SECOND, "workloads": (WorkloadConfig("counter", 2, 100.0, 1, depth=4),)}
    config = SimConfig(1, shards=1, native=native.core is not None, faults=faults, **defaults | settings)
    outcome = Simulation(config, sink=sink).run()
    assert outcome.violations == []
    return outcome


def longest_wait_us(outcome) -> int:
    return max(op.ended_us - op.began_us for op in outcome.history if op.result is Result.OK)


def test_node_is_killed_between_rare_disk_calls_and_then_loses_power():
    fault = PlannedFault(0, "kill_between_calls", 0.4, 3 * SECOND)
    outcome = run(
        fault, duration_us=3 * SECOND, segment_bytes=4 << 10, snapshot_bytes=1_000, names_in_any_order=True
    )
    texts = [text for _, text in outcome.faults]
    for words in ("between rename in /wal/", "in /snapshots/", "after a kill"):
        assert any(words in text for text in texts), words


@pytest.mark.parametrize(("amount", "count"), [(0.0, 2), (0.9, 3)])
def test_several_learners_replace_their_members_in_one_change(amount, count):
    lines = []
    outcome = run(
        PlannedFault(0, "replace_several", 0.0, 300 * MS, amount),
        sink=lambda at_us, actor, text: lines.append(text),
        spare_azs=("az-c", "az-a", "az-b"),
        uneven_disks=True,
        sync_max_us=5 * MS,
    )
    newcomers = [f"0001-00{4 + number}" for number in range(count)]
    assert any(f"learners={newcomers}" in line for line in lines)
    assert [node.id for node in outcome.topology.nodes][-count:] == newcomers
    assert len(outcome.topology.nodes) == 3


def test_uneven_disks_are_fast_or_slow():
    sim = Simulation(SimConfig(1, uneven_disks=True, sync_max_us=20 * MS))
    ranges = {(machine.disk.sync_min_us, machine.disk.sync_max_us) for machine in sim.machines_in_order}
    assert ranges == {(60, 120), (10 * MS, 20 * MS)}


def test_late_acknowledgements_delay_commits():
    assert (
        longest_wait_us(run(PlannedFault(100 * MS, "late_responses", FIRST_LEADER, 500 * MS, 0.2))) > 20 * MS
    )


def test_forwarded_writes_run_once_if_their_replies_arrive_after_a_failover():
    late = PlannedFault(200 * MS, "late_replies", FIRST_LEADER, 500 * MS)
    outcome = run(late, PlannedFault(300 * MS, "transfer", 0.0, 0), plain=True, router=True)
    assert outcome.marks["replies_delayed"] and outcome.marks["became_leader"] > 1
    assert outcome.in_doubt == 0


@pytest.mark.parametrize("kind", ["pause_router", "starve_router"])
def test_stopped_router_delays_its_clients_and_loses_no_reply(kind):
    outcome = run(PlannedFault(200 * MS, kind, 0.0, 500 * MS), router=True)
    assert longest_wait_us(outcome) > 15 * MS
    assert outcome.in_doubt == outcome.failed == 0


@pytest.mark.parametrize("amount", [0.0, 1.0], ids=["power cut", "kill"])
def test_restarted_router_finds_the_cluster_again(amount):
    outcome = run(PlannedFault(200 * MS, "restart_router", 0.0, 100 * MS, amount), router=True, users=True)
    assert outcome.marks["cluster_found"] == 2
    assert outcome.marks["router_served_again"] == 1


def test_router_that_has_missed_the_replacement_of_all_nodes_finds_them_without_a_restart():
    faults = PlannedFault(0, "pause_router", 0.0, 900 * MS), PlannedFault(MS, "replace_several", 0.0, MS, 1.0)
    outcome = run(*faults, router=True, spare_azs=SimConfig(1).azs)
    assert outcome.marks["cluster_found"] == 1
    assert outcome.marks["router_served_again"] == 1


def test_every_further_fault_is_in_several_of_200_seeds():
    configs = [draw_client_config(seed) for seed in range(200)]
    seeds = Counter(kind for config in configs for kind in {fault.kind for fault in config.faults})
    for kind in ("kill_between_calls", "replace_several", "late_responses", "late_replies", "pause_router",
                 "starve_router", "restart_router", "full_nodes", "far_clock",
                 "far_leader_clock", "mismatch", "flush_in_script"):  # fmt: skip
        assert seeds[kind] >= 3, kind
    assert sum(config.uneven_disks for config in configs) >= 20
