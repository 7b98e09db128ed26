"""The small simulated cluster on which tests run operator commands."""

from dataclasses import replace

from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.simulation import Simulation

SMALL = SimConfig(
    1, shards=1, replicas=1, starts_empty=True, snapshot_bytes=20_000, resting_keys=6, functions=True
)


def booted(**changes):
    sim = Simulation(replace(SMALL, **changes))
    sim._boot()
    return sim
