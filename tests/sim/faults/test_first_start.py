"""Simulated first starts, in which nodes crash and lose disks while their shard forms."""

import pytest

from azimuth.cluster.sim.faults.swarm import draw_base_config
from azimuth.cluster.sim.kernel.config import SimConfig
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
