"""A few hundred seeds reach every class of value sizes and the whole range of timeouts."""

from dataclasses import replace

import pytest

from azimuth.cluster.raft.config import ROUND_TRIP_MS_MAX
from azimuth.cluster.sim.faults.swarm import draw_client_config
from azimuth.cluster.sim.faults.timeouts import scaled_timing, with_timing
from azimuth.cluster.sim.faults.value_sizes import SIZE_CLASSES
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig, WorkloadConfig
from azimuth.cluster.sim.simulation import Simulation

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def configs():
    return [draw_client_config(seed) for seed in range(500)]


def test_seeds_write_values_on_both_sides_of_every_limit(configs):
    sizes = {size for config in configs[:300] for work in config.workloads for size in work.sizes.choices}
    assert 0 in sizes
    for limit in (limit for each in SIZE_CLASSES for limit in each.limits_bytes if limit):
        assert any(limit - 200 <= size < limit for size in sizes), limit
        assert any(limit < size <= limit * 1.25 for size in sizes), limit


def test_sized_values_of_a_seed_have_a_small_total(configs):
    totals = [sum(work.sizes.total_bytes_max for work in config.workloads) for config in configs]
    assert max(totals) < 6 << 20
    assert sum(totals) / len(totals) < 300 << 10


def test_seeds_have_the_timeouts_of_the_manual_and_more_extreme_ones(configs):
    timeouts = {(each.raft.election_timeout_min_ms, each.raft.election_timeout_max_ms) for each in configs}
    assert {(60, 120), (150, 300), (450, 900), (1_200, 2_400), (1_500, 3_000), (3_000, 6_000)} <= timeouts
    assert ROUND_TRIP_MS_MAX in {config.raft.round_trip_ms for config in configs}


def test_longer_timeouts_scale_faults_and_waits_but_not_the_number_of_operations():
    config = SimConfig(
        seed=1,
        duration_us=2_000_000,
        workloads=(WorkloadConfig("list", 1, 100.0, 1),),
        faults=(PlannedFault(500_000, "pause", 0.5, 400_000),),
    )
    scaled = with_timing(config, scaled_timing(600))
    assert scaled.faults == (PlannedFault(2_000_000, "pause", 0.5, 1_600_000),)
    assert (scaled.duration_us, scaled.workloads[0].ops_per_second) == (8_000_000, 25.0)
    assert scaled.op_timeout_us == 4 * config.op_timeout_us


def test_many_seeds_pause_all_followers_until_their_leader_steps_down(configs):
    hung = [each for each in configs if each.plot == "hung followers" and each.uses_native_path]
    if not configs[1].has_extension:
        hung = [each for each in configs if each.plot == "hung followers"]
    assert len(hung) >= 8
    config = next(each for each in hung if len(each.faults) == 1 and not each.first_start)
    outcome = Simulation(replace(config, workloads=config.workloads[:1])).run()
    assert outcome.violations == []
    assert outcome.marks["became_leader"] >= 2
