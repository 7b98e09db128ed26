"""A realistic first start: every disk is empty, and the voters form their shard on request.

In other runs the simulator forms the shards itself, by starting their nodes as voters. Here nodes start late,
crash, and lose their disks while the shard forms, and new members join without a log. Only the nodes of the
victim zone lose disks, so every shard must still form without help. Later in such a run, all nodes of a shard
may start without their volumes, and must not form it again.
"""

import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from azimuth.cluster.operations.first_start import Step, next_step
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import ShardId

SHARE = 0.15  # of the runs that keep snapshots
LATE_US_MAX = 300_000
FAULTS_MAX = 8
DOWN_US_MAX = 300_000
POLL_US = 10_000


def draw_first_start(config: SimConfig) -> SimConfig:
    """Decide from the seed whether this run tests cluster bootstrap, and return `config` with `first_start`
    set if so.

    In such a run, the nodes bootstrap their shards themselves while faults are injected. Only runs with
    snapshots are eligible, because a node that loses its disk needs a snapshot to recover.
    """
    is_drawn = random.Random(f"first start {config.seed}").random() < SHARE
    return replace(config, first_start=True) if is_drawn and config.snapshot_bytes else config


def request_first_start(sim: SimCluster, shard: ShardId, *, is_requested: bool = True) -> None:
    """Act like `azimuth up` for `shard`, until that has a leader. `is_requested` is False once the request
    is used up."""
    nodes = [sim.machines[spec.id].node for spec in sim.topology.shard(shard).nodes]
    voters = [node.inner.bootstrap if isinstance(node, AzimuthNode) else None for node in nodes]
    step = next_step([None if it is None else it.phase for it in voters], is_requested=is_requested)
    for voter in filter(None, voters) if step in (Step.PREPARE, Step.START) else ():
        voter.request_first_start(may_start=step is Step.START)
    is_requested &= step in (Step.WAIT, Step.PREPARE)
    if sim.leader_of(shard) is None:
        sim.world.after(POLL_US, partial(request_first_start, sim, shard, is_requested=is_requested))


def schedule_first_start(sim: SimCluster) -> int:
    """Schedule each node's first start at a random time, plus power cuts and disk losses while the shards
    bootstrap.

    Returns the microseconds after which all these faults have ended.
    """
    rng = random.Random(f"first start faults {sim.config.seed}")
    for machine in sim.machines_in_order:
        sim.world.after(rng.randrange(LATE_US_MAX), partial(sim.faults.start, [machine]))
    forming_us = LATE_US_MAX + 8_000 * sim.config.raft.heartbeat_ms
    victim_az = sim.config.azs[sim.config.victim % len(sim.config.azs)]
    for _ in range(rng.randint(0, FAULTS_MAX)):
        machine = rng.choice(sim.machines_in_order)
        loses_disk = machine.az == victim_az and rng.random() < 0.7
        fault = partial(_crash, sim, machine, rng.randrange(DOWN_US_MAX), loses_disk=loses_disk)
        sim.world.after(rng.randrange(forming_us), fault)
    return forming_us + DOWN_US_MAX


def start_without_volumes(sim: SimCluster, shard: ShardId, duration_us: int) -> Undo:
    """Restart all nodes of `shard` on empty disks with a repeated `azimuth up`, and on their own disks after
    `duration_us`. Does nothing unless the nodes have formed the shard themselves."""
    machines = [it for it in sim.machines.values() if it.shard == shard and not it.gone]
    if any(it.history_store is None for it in machines):
        return nothing
    start = sim.faults.kill(machines, lose_unsynced=True)
    mounts = [_unmount(sim, machine) for machine in machines]
    start()
    request_first_start(sim, shard, is_requested=False)

    def mount_all() -> None:
        sim.trace.fault(f"shard {shard} has its volumes again")
        sim.faults.kill(machines, lose_unsynced=True)
        for mount in mounts:
            mount()
        start()

    sim.world.after(duration_us, mount_all)  # also if the faults have become permanent meanwhile
    return nothing


def _unmount(sim: SimCluster, machine: Machine) -> Callable[[], None]:
    """Give the stopped `machine` an empty disk, and return a function that gives it its own disk back."""
    assert sim.safety is not None
    restore_record, mount_disk = sim.safety.remember_disk(machine.id), machine.disk.unmount()
    small_files = machine.layout, machine.history_store
    machine.wipe()

    def mount() -> None:
        mount_disk()
        restore_record()
        machine.layout, machine.history_store = small_files

    return mount


def _crash(sim: SimCluster, machine: Machine, down_us: int, *, loses_disk: bool) -> None:
    sim.trace.fault(f"{'wipe' if loses_disk else 'power'} {machine.id} at the first start")
    restart = sim.faults.wipe(machine) if loses_disk else sim.faults.kill([machine], lose_unsynced=True)
    sim.world.after(down_us, restart)
