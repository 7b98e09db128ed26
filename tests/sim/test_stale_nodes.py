"""Runs in which nodes are cut off for longer than they may serve. tests/mutants/stale_nodes.py has the bugs
that each must find."""

import random

import pytest

from azimuth.cluster import native
from azimuth.cluster.sim.faults.prologues import add_stale_nodes
from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.simulation import Simulation

pytestmark = pytest.mark.nightly


def run(seed: int, **fields) -> tuple[str, int]:
    """Run the variation alone, and return the kind of its fault and the number of refused reads."""
    config = add_stale_nodes(random.Random(seed), SimConfig(seed, duration_us=100_000, **fields))
    outcome = Simulation(config).run()
    assert outcome.violations == []
    return config.faults[0].kind, outcome.marks.get("replica_read_refused", 0)


@pytest.mark.parametrize("uses_c", [False, True] if native.core else [False])
def test_cut_off_replica_stops_answering(uses_c):
    assert any(refused for _, refused in (run(seed, shards=1, native=uses_c) for seed in range(6)))


def test_cut_off_shard_stops_answering():
    runs = (run(seed, shards=2, users=True) for seed in range(1, 7))
    assert any(kind == "isolate_shard" and refused for kind, refused in runs)
