"""The simulator gives the same replies and logs on the native path and on the Python path.

The two paths batch commands and entries at different times, so these runs avoid any dependence on timing:
each operation starts after the previous one has ended, and machines fail between operations.
"""

import random

import pytest

from azimuth.cluster.native import core
from azimuth.cluster.scenario.workloads.history import Result
from azimuth.cluster.scenario.workloads.kinds import KINDS
from azimuth.cluster.sim.faults.swarm import draw_client_config
from azimuth.cluster.sim.kernel.config import SimConfig, WorkloadConfig
from azimuth.cluster.sim.machine.process import Ending
from azimuth.cluster.sim.simulation import Simulation
from tests.native.rebuild import json_of
from tests.support.seeds import seeds

pytestmark = pytest.mark.skipif(core is None, reason="the native path is not built")

TIMED = {"effects", "session", "stream", "message", "broadcast"}  # their replies contain a time or a node
ROUNDS, OPERATIONS = 4, 60
TIMEOUT_US, CALM_US = 60_000_000, 500_000


class InSteps(Simulation):
    def __init__(self, seed, native):
        workloads = tuple(WorkloadConfig(kind, 1, 1.0, 3) for kind in KINDS if kind not in TIMED)
        super().__init__(
            SimConfig(
                seed,
                native=native,
                shards=1,
                workloads=workloads,
                snapshot_bytes=4_000,
                forks=False,  # a fork adds a SELECT to the stream, at a position that depends on timing
                encrypted=seed % 2 == 1,
            )
        )
        self.steps = random.Random(seed)
        self.handed_off = 0  # operations that ended while the primary's log was handed off

    def lines(self):
        self._boot()
        self.accepting = True
        for _ in range(ROUNDS):
            for _ in range(OPERATIONS):
                yield self._operate()
            yield self._break()

    def _operate(self):
        driver = self.steps.choice(self.drivers)
        request = driver._workload.draw()
        while True:
            op = driver.issue(request)
            assert self.go(TIMEOUT_US, lambda: not driver.busy)
            if op.result is not Result.FAIL or request.commands[0][0] == "EVALSHA":  # NOSCRIPT persists
                break
        node = self.primary_of(request.shard).node.inner
        self.handed_off += node.raft.reclaim is not None
        return f"{op.command} {op.key} {op.argument}: {op.result.value} {op.reply}"

    def _break(self):
        """Crash the primary or all machines, and return each member's stream offset and checksum after
        recovery."""
        ending = self.steps.choice([Ending.KILLED, Ending.POWER])
        primary = self.primary_of(self.topology.shards[0].id)
        for machine in self.steps.choice([[primary], self.machines_in_order]):
            connections = [connection for connection, _ in machine.process.sessions]
            machine.end(ending)
            for connection in connections:
                connection.on_process_ended(reset=True)
        self.go(CALM_US)
        assert self.go(TIMEOUT_US, self._settled)
        streams = [machine.node.replica.stream for machine in self.machines_in_order]
        return f"{ending.value}: {[(stream.offset, stream.crc) for stream in streams]}"


@pytest.mark.parametrize("seed", seeds(1, 40))
def test_the_same_steps_give_the_same_replies_and_logs(seed):
    plain, native = InSteps(seed, native=False), InSteps(seed, native=True)
    assert list(plain.lines()) == list(native.lines())
    assert plain.handed_off == 0
    assert native.handed_off > ROUNDS * OPERATIONS / 4


@pytest.mark.process
def test_a_run_reports_the_path_that_it_used():
    assert draw_client_config(3).native
    command = ("azimuth.cli.main", "sim", "run", "--seed", 3, "--json")
    assert [json_of(*command, native=choice)["path"] for choice in ("0", "1")] == [
        "python",
        "native",
    ]
