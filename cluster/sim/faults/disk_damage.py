"""Faults that take acknowledged writes from a follower's disk at the worst moment.

The follower is the only one that has these writes, and it returns before its leader does. If it voted, a
member that lacks the writes would be elected. Its zone is the one whose disks the run may corrupt.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from azimuth.cluster.node.data_directory.files import WAL_NAME
from azimuth.cluster.node.disk_states import decode
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.faults.triggered import SLOW_POLL_US, when
from azimuth.cluster.sim.kernel.config import PlannedFault
from azimuth.cluster.sim.kernel.disk import SimFile
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.wal.format import RECORD_HEADER_BYTES, segment_name, segment_numbers
from azimuth.cluster.wal.recovery import Recovery

ZEROED_BYTES: Final = 64


def damage_last_batch(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Flip a bit, or zero some bytes, in the last synced batch of a follower among `machines`."""
    undo: list[Undo] = []
    if (victim := _follower(sim, machines)) is not None:
        _strike(sim, victim, fault, partial(_damage, sim, victim, fault.amount), undo)
    return partial(_undo_all, undo)


def restore_old_disk(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Copy the disk of a follower among `machines`, and start the follower on that copy after every other
    member has stored a later state of it. In most runs it is restarted right after the copy."""
    undo: list[Undo] = []
    if (victim := _follower(sim, machines)) is None or not isinstance(victim.node, AzimuthNode):
        return nothing
    copy = {name: bytes(file.current) for name, file in victim.disk.names.items()}
    raft, generation = victim.node.raft, victim.node.inner.disk_states._own.generation
    raft.reclaim_log()
    copied = generation, raft.term, raft.last_index

    def is_remembered(member: Machine) -> bool:
        saved = member.node.inner.disk_states._saved if isinstance(member.node, AzimuthNode) else b""
        return decode(saved)[0].get(victim.id, ()) > copied

    def restore() -> None:
        sim.trace.fault(f"{victim.id} gets an old copy of its disk")
        sim.trace.marks["old_disk_restored"] += 1
        victim.disk.lose()
        with victim.disk.instantly():
            for name, content in sorted(copy.items()):
                victim.disk.add(name, SimFile(victim.disk, content))
        victim.disk.write_back(sim.world.now, sim.world.now)
        if sim.safety is not None:
            sim.safety.on_old_disk(victim.id)

    if fault.amount < 0.7:
        sim.world.after(SLOW_POLL_US, lambda: sim.faults.kill([victim], lose_unsynced=False)())
    others = [member for member in sim.members_of(victim.shard) if member is not victim]
    strike = partial(_strike, sim, victim, fault, restore, undo)
    when(sim, fault, lambda: all(map(is_remembered, others)), strike, SLOW_POLL_US)
    return partial(_undo_all, undo)


def wipe_zone(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Give all `machines` empty disks at once, and start them again. They may be two of five voters."""
    sim.world.after(SLOW_POLL_US, partial(_undo_all, [sim.faults.wipe(machine) for machine in machines]))
    return nothing


def _follower(sim: SimCluster, machines: Sequence[Machine]) -> Machine | None:
    """Return the first of `machines` that follows a primary, and has an intact disk."""
    for machine in machines:
        is_intact = machine.keeps_snapshots and not (machine.recovering or machine.disk.damaged)
        if is_intact and machine.node is not None and sim.primary_of(machine.shard) not in (None, machine):
            return machine
    return None


def _strike(
    sim: SimCluster, victim: Machine, fault: PlannedFault, harm: Callable[[], None], undo: list[Undo]
) -> None:
    """Let a bare majority with `victim` commit an entry, and cut its power. Then call `harm`, and start only
    `victim`. Adds the repairs of the other members to `undo`."""
    leader = sim.primary_of(victim.shard)
    if leader is None or leader is victim or not isinstance(node := leader.node, AzimuthNode):
        return
    others = [member for member in sim.members_of(victim.shard) if member not in (victim, leader)]
    behind, rest = others[: (len(others) + 1) // 2], others[(len(others) + 1) // 2 :]
    node.raft.reclaim_log()
    known_index = node.raft.last_index
    undo.append(sim.faults.isolate(behind))

    def cut_power() -> None:
        _undo_all(undo)
        undo.append(sim.faults.kill([leader, *rest], lose_unsynced=True))
        start = sim.faults.kill([victim], lose_unsynced=True)
        harm()
        start()

    when(sim, fault, lambda: node.raft.commit_index > known_index, cut_power)


def _damage(sim: SimCluster, victim: Machine, amount: float) -> None:
    directory = victim.data.open_directory(WAL_NAME)
    recovery = Recovery(directory, victim.startup_settings.identity, None, victim.keys)
    found = recovery.run(segment_numbers(directory))
    file, size = directory.open(segment_name(found.segment)), found.end - found.batch
    start = found.batch + int(amount * 1_000_003) % size
    sim.trace.fault(f"{victim.id}: its last batch is damaged at {start}")
    sim.trace.marks["last_batch_damaged"] += 1
    victim.disk.damages += 1
    if amount < 0.5:
        victim.disk.flips += 1
        file.rot(start, int(amount * 1_000) % 8)
    else:  # a first header remains, because a batch that vanishes without a trace is an old disk
        start = max(start, found.batch + RECORD_HEADER_BYTES)
        file.damaged_ranges.append((start, start + ZEROED_BYTES))
        for content in (file.durable, file.current):
            content[start : start + ZEROED_BYTES] = bytes(len(content[start : start + ZEROED_BYTES]))


def _undo_all(undo: list[Undo]) -> None:
    while undo:
        undo.pop(0)()
