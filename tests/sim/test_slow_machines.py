"""A healthy cluster on slow machines is not taken for one with old disks, wrong clocks or nodes that are cut
off."""

import random
from dataclasses import replace
from functools import partial

import pytest

from azimuth.cluster import native
from azimuth.cluster.scenario.workloads.history import Result
from azimuth.cluster.scenario.workloads.kinds import LISTEN
from azimuth.cluster.sim.client import Listener
from azimuth.cluster.sim.kernel.config import SimConfig, WorkloadConfig
from azimuth.cluster.sim.replica_reader import ReplicaReader
from azimuth.cluster.sim.simulation import Simulation

pytestmark = pytest.mark.ci

SLOWDOWN = 5
TIME_SLICE_US = 4_000
DELAYS = (
    "turn_us", "delay_min_us", "delay_max_us", "client_delay_us", "sync_min_us", "sync_max_us",
    "engine_boot_us", "fork_us", "dump_us",
)  # fmt: skip
REFUSALS = {
    "old_disk", "log_complete", "committed_entries_differ",  # a disk is in doubt
    "clock_skew", "clock_wrong",  # a clock disagrees
    "node_stale", "replica_read_refused", "subscribers_closed",  # a node lacks a confirmation
}  # fmt: skip
HEALTHY = SimConfig(
    seed=1,
    shards=2,
    users=True,
    replica_readers=2,
    workloads=tuple(WorkloadConfig(kind, 4, 24.0, keys=1) for kind in ("counter", "session", "broadcast")),
    snapshot_bytes=2_000,  # nodes compare their disks only if they have snapshots
    stale_after_us=0,  # the lowest limit, of five election timeouts, so that a short run exceeds it
    duration_us=3_500_000,
    leaves_no_doubt=True,
)


def share_processor(sim, machine, rng):
    """Let the node on `machine` run for one time slice, and pause it for those of the other processes."""
    if sim.accepting:
        slice_us = rng.randint(TIME_SLICE_US // 2, TIME_SLICE_US * 3 // 2)
        sim.world.after((SLOWDOWN - 1) * slice_us, sim.faults.pause([machine]))
        sim.world.after(SLOWDOWN * slice_us, partial(share_processor, sim, machine, rng))


class SlowSimulation(Simulation):
    """A run with longer delays and paused processes. All timeouts keep their values."""

    def __init__(self, config):
        super().__init__(replace(config, **{name: SLOWDOWN * getattr(config, name) for name in DELAYS}))

    def _begin_work(self):
        super()._begin_work()
        for machine in self.machines_in_order:
            share_processor(self, machine, random.Random(f"{self.config.seed} {machine.id}"))


@pytest.mark.parametrize("uses_c", [False, True] if native.core else [False])
def test_fivefold_slowdown_causes_no_refusal(uses_c, monkeypatch):
    read_at_replicas, disconnected = [], []
    on_reply, close = ReplicaReader.on_reply, Listener.close

    def record_reply(reader, pending, reply):
        if not reader._connection.machine.node.leads:
            read_at_replicas.append(reply)
        on_reply(reader, pending, reply)

    def record_close(listener):
        disconnected.extend([listener.machine.id] * listener.open)
        close(listener)

    monkeypatch.setattr(ReplicaReader, "on_reply", record_reply)
    monkeypatch.setattr(Listener, "close", record_close)
    sim = SlowSimulation(replace(HEALTHY, native=uses_c))
    outcome = sim.run()

    assert outcome.violations == []
    assert not {old for _, old, _ in sim.trace.serving_changes(outcome.work_began_us)} & {
        "primary",
        "replica",
    }
    assert not {event for event in REFUSALS if outcome.marks.get(event)}
    assert disconnected == [] and not [op for op in outcome.history if op.result is Result.FAIL]
    assert len(read_at_replicas) > 50 and not any(isinstance(it, Exception) for it in read_at_replicas)
    assert any(op.command == LISTEN and op.reply for op in outcome.history)
    assert any(op.workload == "session" and op.command == "SET" for op in outcome.history)
