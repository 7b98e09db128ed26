"""Triggered faults, which wait for the worst moment, such as a power cut while a batch is being written.

With random timing such cases occur once in thousands of runs. These faults poll their condition a few times
per millisecond, and do nothing if their duration ends first. Their targets are as random as those of other
faults. Only fault profiles and variations use them (profiles.py, further_faults.py).
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX
from azimuth.cluster.shard.snapshot.store import KEPT
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.kernel.config import PlannedFault
from azimuth.cluster.sim.kernel.disk import PLENTY_BYTES, SimFile
from azimuth.cluster.sim.kernel.environment import INVARIANT
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.machine.process_engine import SimEngine
from azimuth.cluster.sim.machine.process_files import BESIDE
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import Offset

POLL_US = 300
SLOW_POLL_US = 20_000
OFF_US = 10_000  # how long a machine stays off after a power cut
STARTUP_SYNCS = 8  # about as many as a start needs to replace a corrupt log
BUSY = b"-BUSY Valkey is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.\r\n"


def when(
    sim: SimCluster,
    fault: PlannedFault,
    holds: Callable[[], bool],
    act: Callable[[], object],
    poll_us: int = POLL_US,
) -> None:
    """Poll `holds()` and call `act` once, as soon as it returns true.

    Gives up when the duration of `fault` has passed or the run stops injecting faults.
    """
    until = sim.world.now + fault.duration_us

    def poll() -> None:
        if not sim.accepting or sim.faults_are_permanent or sim.world.now >= until:
            return
        if holds():
            act()
        else:
            sim.world.after(poll_us, poll)

    poll()


def tear(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Briefly cut the power of all `machines` as soon as one of them is in the middle of a disk write.

    `fault.amount` selects the kind of write to wait for: several unsynced directory changes, the first batch
    of a WAL segment, or any WAL batch.
    """

    def is_busy(machine: Machine) -> bool:
        if fault.amount < 0.3:
            return machine.disk.unsynced_names() > 2
        return machine.disk.is_writing(".wal", below=256 if fault.amount < 0.7 else 1 << 40)

    def strike() -> None:
        undo = sim.faults.kill(machines, lose_unsynced=True)
        sim.world.after(OFF_US, undo)

    when(sim, fault, lambda: any(is_busy(machine) for machine in machines if machine.alive), strike)
    return nothing


def long_script(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Make a primary's engine answer BUSY from its next write until the fault's duration has passed.

    Valkey does so if it starts another client's long script between two reads from a connection. It then
    refuses the ROLE behind the write, so the node has a reply without an offset.
    """
    engine = None if machines[0].node is None else machines[0].node.engine
    if not isinstance(engine, SimEngine) or not engine.is_primary:
        return nothing
    service, until = engine.service, sim.world.now + fault.duration_us

    def is_over() -> bool:
        is_healed = not sim.accepting or sim.faults_are_permanent
        return is_healed or sim.world.now >= until or engine.service != service

    def poll() -> None:
        if is_over():
            engine.busy_reply = b""
        else:
            sim.world.after(POLL_US, poll)

    def begin(end: Offset, effects: bytes) -> None:
        if not engine.busy_reply and not is_over():
            sim.trace.marks["long_script"] += 1
            engine.busy_reply = BUSY
            poll()

    engine.on_executed.add(begin)
    return nothing


def rot_log(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Flip a bit in an active WAL segment that holds several batches, then kill the process.

    Recovery must detect the corruption. If `fault.amount` is below 0.5, the power fails during the restart,
    at a time that the amount selects.
    """

    def segment(machine: Machine) -> str:
        names = [name for name in machine.log_paths() if _holds(machine.disk.names[name])]
        return max(names, default="")

    def ready() -> list[Machine]:
        return [one for one in machines if one.node is not None and segment(one)]

    def strike() -> None:
        machine = ready()[0]
        where = machine.disk.rot_file(segment(machine))
        sim.trace.fault(f"{machine.id}: a bit flips in {where}")
        sim.world.after(OFF_US, sim.faults.kill([machine], lose_unsynced=False))
        if fault.amount < 0.5:
            sync_us = (2 * sim.config.sync_min_us + sim.config.sync_max_us) // 3
            sim.world.after(
                OFF_US + int(2 * fault.amount * STARTUP_SYNCS * sync_us), partial(cut_power, machine)
            )

    def cut_power(machine: Machine) -> None:
        if machine.alive and machine.node is None and not sim.faults_are_permanent:
            sim.trace.fault(f"power {machine.id} while it opens its data directory")
            sim.world.after(OFF_US, sim.faults.kill([machine], lose_unsynced=True))

    when(sim, fault, lambda: bool(ready()), strike)
    return nothing


def _holds(file: SimFile) -> bool:
    """Return whether a WAL segment has records behind its first kilobyte. This is polled, so it reads only a
    few bytes."""
    return any(file.read(1_000, 256))


def lose_snapshots(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Flip a bit in every snapshot of one node, then kill its engine so that it needs a snapshot."""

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
    """Limit the free space on a leader's disk to just over one WAL segment, to test that the WAL has
    priority.

    Reports a violation if another file, such as a snapshot, uses up that space first.
    """
    if not machines or not machines[0].keeps_snapshots:
        return nothing
    machine, segment_bytes = machines[0], sim.config.segment_bytes
    disk = machine.disk

    def log_bytes() -> int:
        return sum(file.size() for name, file in disk.names.items() if not name.startswith(BESIDE))

    def is_quiet() -> bool:
        """Return whether the disk has no space limit and the node is neither writing nor receiving a
        snapshot."""
        snapshots = None if machine.node is None else machine.node.inner.snapshots  # type: ignore[attr-defined]
        quiet = snapshots is not None and snapshots.job is None and snapshots.receiver.snapshot is None
        return quiet and disk.capacity_bytes == PLENTY_BYTES

    def begin() -> None:
        process, before = machine.process, log_bytes()
        disk.capacity_bytes = disk.bytes_used + segment_bytes + 200

        def is_over() -> bool:
            leads = machine.process is process and machine.node is not None and machine.node.leads
            loads = leads and machine.node is not None and machine.node.installing  # may use the space
            return not leads or loads or disk.full or log_bytes() != before

        def poll() -> None:
            if is_over() or not sim.accepting:
                disk.capacity_bytes = PLENTY_BYTES
            elif disk.free_bytes < segment_bytes:
                text = f"{machine.id}: a snapshot took the room that the log needs next"
                sim.violate(Violation(INVARIANT, machine.id, text))
            else:
                sim.world.after(POLL_US, poll)

        poll()

    when(sim, fault, is_quiet, begin)
    return nothing


def overtake(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Make a follower receive its missing log entries while it is still installing a snapshot.

    `machines` is (leader, follower). The follower is kept down until it needs a snapshot. While it receives
    the snapshot, leadership moves to another member. That member still has the missing entries, because this
    fault leaves it too little disk space to take snapshots and compact its log.
    """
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
    """Wipe a follower's disk at a moment when losing its log and vote is most dangerous.

    The follower is one of `machines`. The random number `fault.amount` selects one of two situations:

    * The follower and the leader are the only nodes with the latest committed entries, and the leader then
      dies.
    * A deposed leader returns and still believes that it leads.
    """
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
    """Inject a disk loss on the follower `lost` while it is the only follower with the latest committed
    entries.

    First partitions the other followers (`others`) from the leader. Then wipes the disk of `lost`, and kills
    the leader while `lost` is recovering.
    """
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
    """Inject a disk loss on the follower `lost` just as a deposed leader returns.

    First isolates `leader` until one of the other followers (`others`) is elected and has committed an entry.
    Then reconnects the old leader, kills `others` and wipes the disk of `lost`.
    """
    undo = [sim.faults.isolate([leader])]

    def strike() -> None:
        undo.pop()()
        undo.append(sim.faults.kill(others, lose_unsynced=False))
        _lose_disk(sim, lost)

    when(sim, fault, lambda: any(one.node is not None and one.node.established for one in others), strike)
    return lambda: _undo_all(undo)


def _undo_all(undo: list[Undo]) -> None:
    """Run and remove the functions in `undo`, so that each runs only once."""
    while undo:
        undo.pop(0)()


def forget_lost_vote(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Let the first of `machines` vote for the loser of an election, and then wipe its disk.

    The primary hands over to a member that is cut off together with the voter as soon as it is a candidate.
    The primary then hands over to another member, which wins the same term. That needs five voters.
    """
    lost, safety = machines[0], sim.safety
    primary = sim.primary_of(lost.shard)
    if safety is None or primary is None or primary is lost or not lost.keeps_snapshots:
        return nothing
    process, node = primary.process, primary.node
    others = [sim.machines[one] for one in sim.serving_nodes[lost.shard] if one not in (lost.id, primary.id)]
    if process is None or not isinstance(node, AzimuthNode) or len(others) < 2:
        return nothing
    loser, winner, term = others[0], others[1], node.raft.term
    undo: list[Undo] = []

    def has_campaigned() -> bool:
        return isinstance(loser.node, AzimuthNode) and loser.node.raft.term > term

    def isolate() -> None:
        undo.append(sim.faults.isolate([loser, lost]))
        hand_over = partial(process.guarded, partial(node.transfer, winner.id))
        when(sim, fault, lambda: node.replica.draining_to is None, hand_over, SLOW_POLL_US)
        when(sim, fault, lambda: safety.has_voted_for_loser(lost), lose, SLOW_POLL_US)

    def lose() -> None:
        _lose_disk(sim, lost)
        _undo_all(undo)

    process.guarded(partial(node.transfer, loser.id))
    handover = replace(fault, duration_us=sim.config.raft.election_timeout_max_ms * 1000)
    when(sim, handover, has_campaigned, isolate, sim.config.sync_min_us)  # before its request is sent
    return lambda: _undo_all(undo)


def crash_engines(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Kill the engines of `machines` at once, so that each waits for its restart. One that is booting is left
    alone, because its end would be reported only after the boot."""
    for machine in machines:
        if isinstance(machine.node, AzimuthNode) and machine.node.replica.serving is not Serving.BOOTING:
            sim.faults.kill_engine(machine)
    return nothing
