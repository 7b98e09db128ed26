"""Clients that read from replicas, as the simulator plays them."""

from azimuth.cluster.sim.client import Pending
from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.replica_reader import ReplicaReader
from azimuth.cluster.sim.simulation import Simulation
from azimuth.cluster.sim.workloads.history import Op
from azimuth.cluster.types import ShardId


def test_a_reply_that_a_former_connection_lost_does_not_end_the_present_one() -> None:
    """Two connections at a time were one reader to the checks: what one had seen, the other did not show."""
    reader = ReplicaReader(Simulation(SimConfig(seed=1)), 0)
    reader.start()
    former = reader._connection
    assert former is not None
    reader.on_closed(former)
    reader.start()
    present = reader._connection
    assert present is not None and present is not former
    reader._give_up(former, Pending(Op(-1, 0, "counter", "GET", "c", None, 0), ShardId("0001"), b"", 1))
    assert reader._connection is present and present.open
