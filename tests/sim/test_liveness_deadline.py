"""The liveness deadline starts again only for an election that a node behind a lossy link has taken."""

import pytest

from azimuth.cluster.sim.kernel.config import SimConfig, WorkloadConfig
from azimuth.cluster.sim.simulation import WASTED_ELECTIONS_MAX, Simulation

pytestmark = pytest.mark.nightly


def restarts_of_the_deadline(monkeypatch, *, lossy):
    """Run a shard that never counts as serving, while its leader is elected again before each deadline."""
    lines = []
    config = SimConfig(seed=1, shards=1, duration_us=1, workloads=(WorkloadConfig("register", 1, 10.0, 1),))
    sim = Simulation(config, sink=lambda *line: lines.append(line[2]))
    serves = sim._every_shard_serves
    monkeypatch.setattr(sim, "_every_shard_serves", lambda: serves() and not sim.faults_are_permanent)
    monkeypatch.setattr(sim, "_heal", lambda machines: None)  # the lossy links stay, in any healed zones
    go = sim.go

    def move_leadership_and_go(duration_us, stop=None):
        if stop is sim._every_shard_serves and sim.faults_are_permanent:
            for link in sim.network.links.values():
                link.drop_percent = 0.001 * lossy
            (leader,) = sim.primaries_of(sim.topology.shards[0].id)
            leader.process.guarded(lambda: leader.node.inner.transfer(None))
        return go(duration_us, stop)

    monkeypatch.setattr(sim, "go", move_leadership_and_go)
    assert [violation.kind for violation in sim.run().violations] == ["liveness"]
    return sum("the deadline starts again" in line for line in lines)


def test_deadline_starts_again_a_bounded_number_of_times_after_votes_over_lossy_links(monkeypatch):
    assert restarts_of_the_deadline(monkeypatch, lossy=True) == WASTED_ELECTIONS_MAX


def test_elections_over_sound_links_do_not_extend_the_deadline(monkeypatch):
    assert restarts_of_the_deadline(monkeypatch, lossy=False) == 0
