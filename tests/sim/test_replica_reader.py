"""The simulated clients that read from replicas."""

import pytest

from azimuth.cluster.scenario.workloads.history import Op
from azimuth.cluster.sim.client import Pending
from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.replica_reader import ReplicaReader
from azimuth.cluster.sim.simulation import Simulation
from azimuth.cluster.types import ShardId

pytestmark = pytest.mark.nightly


def test_timeout_on_an_old_connection_does_not_close_the_current_one() -> None:
    """Otherwise one reader would have two connections, and their reads would look stale to the check."""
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
