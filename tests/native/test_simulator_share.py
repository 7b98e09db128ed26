"""Most of the simulator's random runs execute their commands in C, including transactions, scripts and
blocking commands."""

from dataclasses import replace

import pytest

from azimuth.cluster import native
from azimuth.cluster.scenario.workloads.base import Request
from azimuth.cluster.sim.faults.swarm import draw_base_config, draw_client_config
from azimuth.cluster.sim.kernel.config import WorkloadConfig
from azimuth.cluster.sim.simulation import Simulation

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")


def runs_commands_in_c(config):
    return config.uses_native_path and config.read_mode == "lease"


@pytest.mark.ci
def test_about_three_quarters_of_the_seeds_run_commands_in_c():
    configs = [draw_client_config(seed) for seed in range(1_000)]
    assert 0.7 <= sum(map(runs_commands_in_c, configs)) / len(configs) <= 0.8


@pytest.mark.parametrize("kind", ["transaction", "script", "queue"])
def test_workload_of_a_native_seed_runs_in_c(kind, monkeypatch):
    drawn = next(
        each for each in map(draw_base_config, range(100)) if runs_commands_in_c(each) and not each.plot
    )
    workloads = (WorkloadConfig(kind, clients=2, ops_per_second=200.0, keys=2),)
    config = replace(
        drawn, workloads=workloads, faults=(), first_start=False, restless=0.0, replica_readers=0
    )
    sent, encode = [], Request.data.fget
    monkeypatch.setattr(Request, "data", property(lambda self: sent.extend(self.commands) or encode(self)))
    simulation = Simulation(replace(config, duration_us=1_000_000))
    assert simulation.run().violations == []
    paths = [
        machine.node.inner.clients.native_path for machine in simulation.machines_in_order if machine.node
    ]
    in_c = sum(path.core.counters()[0] for path in paths if path is not None)
    assert in_c > 0.9 * len(sent) > 50
