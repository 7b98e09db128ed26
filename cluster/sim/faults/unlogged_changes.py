"""Faults in which an engine holds, or a script asks for, a change that the log must not lack."""

from collections.abc import Sequence
from functools import partial

from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.direct_connection import DirectConnection
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.kernel.config import PlannedFault
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.sim.model.scripts import CALL_BY_NAME
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode


def report_mismatch(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Let a primary order the repair of one replica or of all, as the consistency check does.

    The replica's data stay right, because the invariants compare every snapshot with the log.
    """
    for machine in machines:
        if machine.process is not None and isinstance(machine.node, AzimuthNode):
            node = machine.node.inner
            replicas = [it.id for it in node.shard.nodes if it.id != machine.id and not it.journal_only]
            sim.trace.fault(f"{machine.id} finds a mismatch")
            ordered = replicas[:1] if fault.amount < 0.7 else replicas
            machine.process.after(0, partial(node.repairs.order, ordered))
            machine.process.after(fault.duration_us, partial(node.repairs.keep_orders, ()))
    return nothing


def flush_in_script(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Send a primary a script that takes FLUSHALL or FLUSHDB as an argument. If that call ran, the workloads
    would miss their acknowledged writes."""

    def send(machine: Machine) -> None:
        if (process := machine.process) is not None:
            connection = DirectConnection(process, on_replies)
            connection.send(
                pack([b"EVAL", CALL_BY_NAME, b"0", (b"FLUSHALL", b"flushdb")[fault.amount < 0.5]])
            )
            process.after(fault.duration_us, connection.shut)

    def on_replies(replies: list[object]) -> None:
        sim.trace.marks["script_call_refused"] += sum("refused in scripts" in str(reply) for reply in replies)

    for machine in machines:
        if machine.process is not None and isinstance(machine.node, AzimuthNode):
            sim.trace.fault(f"a script on {machine.id} calls a flush by its argument")
            machine.process.after(0, partial(send, machine))
    return nothing
