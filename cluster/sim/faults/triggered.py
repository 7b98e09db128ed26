"""Faults that wait for the worst moment: power that fails while a batch is being written, a leader that dies
while a new disk is filled.

At random times such things happen once in thousands of runs. So these faults check, a few times a
millisecond, whether their moment has come, and do nothing if it does not come before their time is over. The
target is as random as in any other fault. Only plots plan them (profiles.py).
"""

from collections.abc import Callable, Sequence

from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX
from azimuth.cluster.shard.snapshot.store import KEPT
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.kernel.config import PlannedFault
from azimuth.cluster.sim.kernel.disk import PLENTY_BYTES, SimFile
from azimuth.cluster.sim.kernel.environment import INVARIANT
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.machine.process_files import BESIDE
from azimuth.cluster.sim.workloads.history import Violation

LOOK_US = 300
OFF_US = 10_000  # how long a machine stays off after a power cut


def when(sim: SimCluster, fault: PlannedFault, holds: Callable[[], bool], act: Callable[[], object]) -> None:
    """Runs `act` as soon as `holds` is true, unless the fault or the phase of faults ends before that."""
    until = sim.world.now + fault.duration_us

    def look() -> None:
        if not sim.accepting or sim.hostile_for_good or sim.world.now >= until:
            return
        if holds():
            act()
        else:
            sim.world.after(LOOK_US, look)

    look()


def tear(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """The power fails while the disk of one of these is in the middle of something: a batch of the log, the
    first one of a segment, or several changes of names."""

    def is_busy(machine: Machine) -> bool:
        if fault.amount < 0.3:
            return machine.disk.unsynced_names() > 2
        return machine.disk.is_writing(".wal", below=256 if fault.amount < 0.7 else 1 << 40)

    def strike() -> None:
        undo = sim.faults.kill(machines, lose_unsynced=True)
        sim.world.after(OFF_US, undo)

    when(sim, fault, lambda: any(is_busy(machine) for machine in machines if machine.alive), strike)
    return nothing


def rot_log(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """A bit flips in the segment in use, with more than one batch behind it; then the process is killed, and
    has to notice."""

    def segment(machine: Machine) -> str:
        names = [name for name, file in machine.disk.names.items() if name.endswith(".wal") and _holds(file)]
        return max(names, default="")

    def ready() -> list[Machine]:
        return [one for one in machines if one.node is not None and segment(one)]

    def strike() -> None:
        machine = ready()[0]
        where = machine.disk.rot_file(segment(machine))
        sim.trace.fault(f"{machine.id}: a bit flips in {where}")
        sim.world.after(OFF_US, sim.faults.kill([machine], lose_unsynced=False))

    when(sim, fault, lambda: bool(ready()), strike)
    return nothing


def _holds(file: SimFile) -> bool:
    return file.data_end() > 1_000


def lose_snapshots(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Bits flip in all the snapshots that a node keeps; then its engine dies, and needs one."""

    def data_files(machine: Machine) -> list[str]:
        return [name for name in sorted(machine.disk.names) if name.endswith(DATA_SUFFIX)]

    def ready() -> list[Machine]:
        return [one for one in machines if one.node is not None and len(data_files(one)) >= KEPT]

    def strike() -> None:
        machine = ready()[0]
        for name in data_files(machine):
            sim.trace.fault(f"{machine.id}: a bit flips in {machine.disk.rot_file(name)}")
        sim.faults.kill_engine(machine)

    when(sim, fault, lambda: bool(ready()), strike)
    return nothing


def crowd(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """A foreign file leaves a leader's disk room for one more segment of the log, and hardly anything
    besides. Until the log has taken that, no other file may."""
    if not machines or not machines[0].keeps_snapshots:
        return nothing
    machine, segment_bytes = machines[0], sim.config.segment_bytes
    disk = machine.disk

    def log_bytes() -> int:
        return sum(file.size() for name, file in disk.names.items() if not name.startswith(BESIDE))

    def is_quiet() -> bool:
        """A snapshot under way gives back what it takes, but a moment later."""
        snapshots = None if machine.node is None else machine.node.inner.snapshots  # type: ignore[attr-defined]
        quiet = snapshots is not None and snapshots.job is None and snapshots.receiver.snapshot is None
        return quiet and disk.capacity_bytes == PLENTY_BYTES

    def begin() -> None:
        process, before = machine.process, log_bytes()
        disk.capacity_bytes = disk.bytes_used + segment_bytes + 200

        def is_over() -> bool:
            leads = machine.process is process and machine.node is not None and machine.node.leads
            loads = leads and machine.node is not None and machine.node.installing  # that may take it
            return not leads or loads or disk.full or log_bytes() != before

        def look() -> None:
            if is_over() or not sim.accepting:
                disk.capacity_bytes = PLENTY_BYTES
            elif disk.free_bytes < segment_bytes:
                text = f"{machine.id}: a snapshot took the room that the log needs next"
                sim.violate(Violation(INVARIANT, machine.id, text))
            else:
                sim.world.after(LOOK_US, look)

        look()

    when(sim, fault, is_quiet, begin)
    return nothing


def overtake(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """While a follower that was away gets a snapshot, another leads, whose disk had no room for snapshots of
    its own. So its log still has everything the follower lacks, and may be faster."""
    if not machines or not machines[0].keeps_snapshots:
        return nothing
    leader, late = machines
    others = [one for one in sim.machines_in_order if one.shard == late.shard and one not in machines]
    for other in others:
        other.disk.capacity_bytes = other.disk.bytes_used + 2 * sim.config.segment_bytes - 1
    start = sim.faults.kill([late], lose_unsynced=False)

    def hand_over() -> None:
        sim.faults.transfer(leader)

    def come_back() -> None:
        start()
        when(sim, fault, lambda: late.node is not None and late.node.installing, hand_over)

    def end() -> None:
        for other in others:
            other.disk.capacity_bytes = PLENTY_BYTES

    sim.world.after(fault.duration_us // 2, come_back)
    return end


def forget(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """One of these loses its disk just when what it knew matters most: the others are a leader and a member
    that lacks what the leader has committed, or a member that was replaced and does not know it."""
    for lost in machines:
        others = [one for one in sim.machines_in_order if one.shard == lost.shard and one is not lost]
        leaders = [one for one in others if one.node is not None and one.node.leads]
        if lost.keeps_snapshots and leaders:
            others.remove(leaders[0])
            story = _lacking if fault.amount < 0.6 else _replaced
            return story(sim, fault, lost, leaders[0], others)
    return nothing


def _lose_disk(sim: SimCluster, machine: Machine) -> None:
    start = sim.faults.wipe(machine)
    sim.world.after(1_000, start)


def _lacking(
    sim: SimCluster, fault: PlannedFault, lost: Machine, leader: Machine, others: Sequence[Machine]
) -> Undo:
    """The others hear nothing of the leader for a while; the disk is lost, and while it is filled again the
    leader dies."""
    undo = [sim.faults.cut([leader], others), sim.faults.cut(others, [leader])]

    def follows() -> bool:
        return lost.node is not None and lost.node.raft.leader is not None  # type: ignore[attr-defined]

    def lose() -> None:
        _lose_disk(sim, lost)
        when(sim, fault, follows, lambda: sim.world.after(die_after_us, die))

    def die() -> None:
        undo.append(sim.faults.kill([leader], lose_unsynced=False))

    die_after_us = int(fault.pick * 30_000)
    sim.world.after(300_000, lose)
    return lambda: _undo_all(undo)


def _replaced(
    sim: SimCluster, fault: PlannedFault, lost: Machine, leader: Machine, others: Sequence[Machine]
) -> Undo:
    """A leader is cut off, and others commit without it. Before it knows, it is back, and of those others one
    has lost its disk and the rest are down."""
    undo = [sim.faults.isolate([leader])]

    def strike() -> None:
        undo.pop()()
        undo.append(sim.faults.kill(others, lose_unsynced=False))
        _lose_disk(sim, lost)

    when(sim, fault, lambda: any(one.node is not None and one.node.established for one in others), strike)
    return lambda: _undo_all(undo)


def _undo_all(undo: Sequence[Undo]) -> None:
    for each in undo:
        each()
