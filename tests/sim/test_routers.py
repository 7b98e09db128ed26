"""Short runs that test one promise of a router or a follower each. tests/mutants/sim_routers.py has the bugs
that each must find.

The faults hit the dialogue of the run's check several times, so that no test depends on a lucky seed.
"""

from collections import Counter

import pytest

from azimuth.cluster import native
from azimuth.cluster.sim.faults.swarm import draw_client_config
from azimuth.cluster.sim.faults.timeouts import scaled_timing
from azimuth.cluster.sim.forwarder_checks import CHECKS
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig, WorkloadConfig
from azimuth.cluster.sim.simulation import Simulation
from tests.sim.regressions.stage import MS, SECOND

pytestmark = pytest.mark.nightly

HAS_C = native.core is not None
FORWARDERS = {
    "follower": {"plain": True, "shards": 1, "native": HAS_C},
    "plain": {"plain": True, "shards": 1, "router": True, "native": HAS_C},
    "sharded": {"shards": 2, "router": True, "native": HAS_C},
    "python": {"shards": 2, "router": True},
}


def through(*forwarders: str):
    return pytest.mark.parametrize("forwarder", forwarders)


def marks_of(forwarder: str, *faults: PlannedFault, **settings) -> Counter[str]:
    """Run the simulator, require that it finds no violation, and return the run's marks."""
    defaults = {"seed": 1, "duration_us": SECOND, "op_timeout_us": 8 * SECOND, "sync_max_us": 10 * MS}
    outcome = Simulation(SimConfig(faults=faults, **defaults | FORWARDERS[forwarder] | settings)).run()
    assert outcome.violations == []
    return Counter(outcome.marks)


def on_all_leaders(kind: str, *times_ms: int) -> list[PlannedFault]:
    return [PlannedFault(at_ms * MS, kind, pick, 0) for at_ms in times_ms for pick in (0.0, 0.9)]


def moves_and_lost_connections() -> list[PlannedFault]:
    """Return faults that move a busy slot back and forth between two shards, and break connections."""
    kinds = ("move_slots", "reset_links", "transfer")
    return [
        PlannedFault(100 * MS + step * 60 * MS, kinds[step % 3], (step + 1) % 2 / 2, 180 * MS)
        for step in range(15)
    ]


def test_seeds_have_every_kind_of_router_with_every_check() -> None:
    runs = [run for run in map(draw_client_config, range(2000)) if run.router]
    sharded = [run for run in runs if not run.plain]
    assert len({(run.plain, run.native, run.load_balancer) for run in runs}) == 8
    assert len({(run.pipeline_order, run.users, run.native) for run in sharded}) == 8
    assert {check for run in sharded for check in run.forwarder_checks} == set(CHECKS)
    assert any(fault.kind == "move_slots" for run in sharded for fault in run.faults)
    assert any(run.op_timeout_us < SECOND for run in runs) and any(run.misrouted_percent for run in sharded)


@through("sharded", "python")
def test_connection_that_reaches_another_node_carries_no_command(forwarder) -> None:
    resets = on_all_leaders("reset_links", *range(400, 1000, 100))
    settings = {"load_balancer": True, "misrouted_percent": 40.0, "forwarder_checks": ("keyless", "split")}
    marks = marks_of(forwarder, *resets, **settings)
    assert marks["connection_misrouted"] > 3 and marks["keyless_checked"]


@through("sharded")
def test_router_serves_again_after_all_nodes_have_lost_power(forwarder) -> None:
    workloads = (WorkloadConfig("register", 1, 20.0, keys=1),)
    settings = {"users": True, "load_balancer": True, "workloads": workloads, "duration_us": 400 * MS}
    marks = marks_of(forwarder, PlannedFault(300 * MS, "power_cut_all", 0, SECOND), **settings)
    assert marks["router_served_again"] and marks["load_balancer_used"]


@through("follower", "plain", "sharded", "python")
def test_write_is_not_sent_after_its_client_has_timed_out(forwarder) -> None:
    pause = PlannedFault(200 * MS, "pause", 0.5001, 600 * MS)  # of a leader, which is not replaced meanwhile
    marks = marks_of(forwarder, pause, forwarder_checks=("abandoned",) * 4, raft=scaled_timing(900))
    assert marks["write_abandoned"] > 1


@through("follower")
def test_write_is_not_sent_after_its_client_has_timed_out_during_a_short_pause(forwarder) -> None:
    pauses = [PlannedFault(at_ms * MS, "pause_followers", 0, 330 * MS) for at_ms in (200, 1_100)]
    settings = {"forwarder_checks": ("abandoned",) * 8, "raft": scaled_timing(900), "duration_us": 2 * SECOND}
    assert marks_of(forwarder, *pauses, **settings)["command_left_in_paused_socket"] > 1


@through("follower", "plain", "sharded", "python")
def test_client_that_a_full_node_refuses_stays_connected(forwarder) -> None:
    faults = PlannedFault(200 * MS, "full_nodes", 0, 500 * MS), PlannedFault(250 * MS, "transfer", 0, 0)
    workloads = tuple(WorkloadConfig(kind, 3, 30.0, keys=2) for kind in ("pipeline", "transaction"))
    assert marks_of(forwarder, *faults, workloads=workloads)["limit_full_node"]


@through("follower", "plain", "python")
def test_blocking_pop_keeps_its_time_left_across_failovers(forwarder) -> None:
    transfers = [PlannedFault(at_ms * MS, "transfer", 0, 0) for at_ms in (350, 700)]
    assert marks_of(forwarder, *transfers, forwarder_checks=("blocking_pop",) * 4)["blocking_pop_resent"]


@through("plain", "sharded")
def test_script_outlives_a_restart_of_all_nodes(forwarder) -> None:
    power_cut = PlannedFault(300 * MS, "power_cut_all", 0, 10 * MS)
    marks = marks_of(forwarder, power_cut, forwarder_checks=("script",) * 3, duration_us=1_500 * MS)
    assert marks["script_checked"] > 10


@through("plain", "sharded")
def test_watch_holds_across_failovers(forwarder) -> None:
    transfers = on_all_leaders("transfer", 250, 500, 750)
    assert marks_of(forwarder, *transfers, forwarder_checks=("watch",) * 4)["watch_checked"] > 3


@through("sharded")
def test_each_part_of_a_split_command_runs_once(forwarder) -> None:
    marks = marks_of(forwarder, *moves_and_lost_connections(), forwarder_checks=("split",) * 8)
    assert marks["split_checked"] > 5 and marks["settlement_recorded"] and marks["move_over"] > 1


@through("sharded")
def test_split_write_that_one_shard_refuses_is_in_doubt(forwarder) -> None:
    busy = PlannedFault(200 * MS, "long_script", 0.9, SECOND)
    assert marks_of(forwarder, busy, forwarder_checks=("split",) * 3)["split_in_doubt"] > 1


@through("sharded", "python")
def test_mset_is_committed_whole_or_refused_by_default(forwarder) -> None:
    settings = {"forwarder_checks": ("split",) * 4, "cross_slot": "auto"}
    marks = marks_of(forwarder, *moves_and_lost_connections(), **settings)
    assert marks["mset_refused"] > 5 and marks["split_checked"] > 2


@through("follower", "plain", "sharded")
def test_write_in_doubt_is_answered_on_the_open_connection(forwarder) -> None:
    outage = PlannedFault(300 * MS, "pause_followers", 0.2, SECOND)
    workloads = (WorkloadConfig("counter", 6, 100.0, keys=2),)
    marks = marks_of(forwarder, outage, workloads=workloads, primary_wait_us=300 * MS, duration_us=1_500 * MS)
    assert marks["answered_in_doubt"]


@through("sharded", "python")
def test_redirected_command_is_not_overtaken(forwarder) -> None:
    moves = [PlannedFault(step * 150 * MS, "move_slots", step % 2 / 2, 150 * MS) for step in range(1, 7)]
    for seed in range(1, 4):
        assert marks_of(forwarder, *moves, seed=seed, forwarder_checks=("order",) * 3, workloads=())[
            "move_over"
        ]


@through("sharded", "python")
@pytest.mark.parametrize("order", ["total", "slot"])
def test_pipeline_is_committed_in_its_order(order, forwarder) -> None:
    settings = {"forwarder_checks": ("order",) * 3, "pipeline_order": order}
    marks = marks_of(forwarder, *moves_and_lost_connections(), **settings)
    assert marks["order_checked"] > 20 and marks["move_over"] > 1
    assert order == "total" or marks["other_slot_committed_first"] > 5


@through("plain", "sharded")
@pytest.mark.parametrize("check", ["cache", "broadcast_cache"])
def test_cache_that_ignores_null_invalidations_does_not_stay_stale(forwarder: str, check: str) -> None:
    marks = marks_of(forwarder, *moves_and_lost_connections(), forwarder_checks=(check,) * 3)
    assert marks["cache_null_ignored"] and marks["cached_key_changed"] > 10
    assert not marks["invalidations_incomplete"]


@through("plain", "sharded")
def test_client_list_shows_each_client_once(forwarder) -> None:
    transfers = on_all_leaders("transfer", 500)
    assert marks_of(forwarder, *transfers, forwarder_checks=("listed",) * 2)["listed_checked"] > 10


@through("plain", "sharded")
def test_starved_router_does_not_blame_a_healthy_cluster(forwarder) -> None:
    stops = [PlannedFault(at_ms * MS, "pause_router", 0, 300 * MS) for at_ms in range(500, 2_000, 320)]
    settings = {"forwarder_checks": ("split", "order"), "primary_wait_us": SECOND, "duration_us": 2_500 * MS}
    assert marks_of(forwarder, *stops, **settings)["paused_router_checked"] > 100


@through("follower", "plain", "sharded")
def test_login_outlasts_changes_of_its_password(forwarder) -> None:
    changes = PlannedFault(0, "change_passwords", 0.0, SECOND)
    failovers = on_all_leaders("transfer", 500) + on_all_leaders("reset_links", 700, 800)
    workloads = (WorkloadConfig("counter", 3, 20.0, keys=2),)
    settings = {"users": True, "avoids_primary": forwarder == "follower", "workloads": workloads}
    marks = marks_of(forwarder, changes, *failovers, **settings)
    assert marks["password_changed"] >= 2


@through("follower", "plain", "sharded", "python")
def test_every_link_follows_the_state_of_its_connection(forwarder) -> None:
    transfers = on_all_leaders("transfer", 300, 600)
    assert marks_of(forwarder, *transfers, forwarder_checks=("record",) * 3)["record_checked"] > 20


@through("sharded", "python")
def test_pipeline_waits_once_for_a_shard_without_a_primary(forwarder) -> None:
    no_quorum = PlannedFault(50 * MS, "pause_followers", 0.0, 1_400 * MS)
    settings = {"forwarder_checks": ("outage",) * 2, "primary_wait_us": 200 * MS, "duration_us": 1_500 * MS}
    assert marks_of(forwarder, no_quorum, **settings)["outage_checked"] > 5
