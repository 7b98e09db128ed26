"""A healed quorum must serve within three election timeouts, whatever faults the other nodes have."""

from azimuth.cluster.sim.invariants.deadlines import serve_deadline_us
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig, WorkloadConfig
from azimuth.cluster.sim.simulation import Simulation

TIMEOUT_US = SimConfig(seed=1).raft.election_timeout_max_ms * 1000


def test_serve_deadline_is_about_three_election_timeouts_despite_loss_or_journal_only_nodes() -> None:
    for config in (SimConfig(seed=1), SimConfig(seed=1, drop_percent=5.0), SimConfig(seed=1, replicas=1)):
        sim = Simulation(config)
        rest = sim.machines_in_order[:1]
        sim.faults.lossy(rest, 30.0, 0.0)
        sim.faults.slow(rest, 200_000)
        assert 3 * TIMEOUT_US < serve_deadline_us(sim.config) < 3.2 * TIMEOUT_US


def test_triggered_fault_does_not_fire_in_the_liveness_phase() -> None:
    """The only writes of this run are those of the liveness probe, and the power cut waits for a write."""
    config = SimConfig(
        seed=1,
        shards=1,
        sync_min_us=2_000,
        sync_max_us=5_000,
        duration_us=200_000,
        ops_max=0,
        workloads=(WorkloadConfig("register", clients=1, ops_per_second=1.0, keys=1),),
        faults=(PlannedFault(199_000, "tear", pick=0.1, duration_us=400_000, amount=0.8),),
    )
    sim = Simulation(config)
    assert sim.run().violations == []
    assert [machine.incarnations for machine in sim.machines_in_order] == [1, 1, 1]
