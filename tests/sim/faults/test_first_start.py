"""Simulated first starts, in which nodes crash and lose disks while their shard forms."""

import pytest

from azimuth.cluster.sim.faults.swarm import draw_base_config
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig
from azimuth.cluster.sim.simulation import Simulation

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("seed", range(4))
def test_shards_form_under_faults_and_every_node_ends_as_a_voter(seed: int) -> None:
    drawn = draw_base_config(seed)
    config = SimConfig(
        seed=seed,
        shards=1 + seed % 2,
        workloads=drawn.workloads[:1],
        duration_us=200_000,
        snapshot_bytes=1_000,
        first_start=True,
    )
    sim = Simulation(config)
    assert not sim.run().violations
    for machine in sim.machines_in_order:
        assert machine.history_store is not None and not machine.recovering


@pytest.mark.parametrize("shards", [1, 2])
def test_shard_without_its_volumes_waits_for_them_and_loses_nothing(shards: int) -> None:
    config = SimConfig(
        seed=shards,
        shards=shards,
        workloads=draw_base_config(1).workloads[:1],
        duration_us=2_000_000,
        snapshot_bytes=4_000,
        first_start=True,
        faults=(PlannedFault(300_000, "unmount_volumes", 0.0, 1_200_000),),
    )
    outcome = Simulation(config).run()
    assert not outcome.violations
    assert outcome.marks["bootstrap_complete"] <= 3 * shards and outcome.marks["waiting_for_first_start"] > 3
