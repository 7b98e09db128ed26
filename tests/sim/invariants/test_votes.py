"""The votes that the checker remembers after a node has lost its disk."""

from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.simulation import Simulation


def test_only_a_nodes_own_vote_in_an_election_that_it_did_not_win_is_forgotten() -> None:
    safety = Simulation(SimConfig(seed=1, shards=1)).safety
    shard, lost, other = safety.shards["0001"], "0001-001", "0001-002"
    kept = {(lost, 1): lost, (lost, 2): other, (other, 3): lost, (other, 4): other}
    shard.votes.update({**kept, (lost, 3): lost})
    shard.leaders[1] = lost
    safety.on_lost(lost)
    assert shard.votes == kept
