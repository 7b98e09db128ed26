"""Simulated versions of `azimuth az drain` and `azimuth upgrade` (see cluster/control/operations/)."""

from collections.abc import Sequence

from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo
from azimuth.cluster.sim.machine.process import Ending, Machine
from azimuth.cluster.sim.model.engine import MODEL_VERSION, NEWER_VERSION

POLL_US = 20_000
DOWN_US = 200_000
UPGRADE_POLL_US = 100_000
REDIRECT_US = 1_000_000  # time for clients to learn of a new primary, as in the real commands


def _leads(sim: SimCluster, machine: Machine) -> bool:
    return machine in (sim.leader_of(machine.shard), sim.primary_of(machine.shard))


def _is_needed(sim: SimCluster, machine: Machine, away: Sequence[Machine]) -> bool:
    """Return whether it is unsafe to stop `machine`, because another member of its shard is down or lagging.

    The machines in `away` are being drained too, and are ignored.
    """
    mates = [mate for mate in sim.machines_in_order if mate.shard == machine.shard]
    nodes = [mate.node for mate in mates if mate is not machine and mate not in away]
    return any(node is None or not node.settled for node in nodes)


def drain(sim: SimCluster, machines: Sequence[Machine]) -> Undo:
    """Simulate `azimuth az drain`: move the primaries off `machines`, give clients time to follow, and stop
    the machines.

    A machine is stopped only while the shard's members outside `machines` are up to date. Returns a function
    that starts all the machines again.
    """
    left, is_over, stop_at_us = list(machines), False, sim.world.now

    def work() -> None:
        nonlocal stop_at_us
        if is_over or sim.faults_are_permanent:
            return
        for machine in list(left):
            if _is_needed(sim, machine, away=machines):
                continue
            if _leads(sim, machine):
                sim.faults.transfer(machine)
                stop_at_us = sim.world.now + REDIRECT_US
            elif sim.world.now >= stop_at_us:
                left.remove(machine)
                machine.wanted = False
                machine.end(Ending.STOPPED)
        if left:
            sim.world.after(POLL_US, work)

    def come_back() -> None:
        nonlocal is_over
        is_over = True
        sim.faults.start(machines)

    work()
    return come_back


def upgrade(sim: SimCluster, machines: Sequence[Machine]) -> Undo:
    """Restart the machines one by one with a newer engine. Primaries go last, after a leader transfer."""
    left, stop_at_us = list(machines), sim.world.now

    def work() -> None:
        nonlocal stop_at_us
        if not left or sim.faults_are_permanent:
            return
        machine = min(left, key=lambda one: _leads(sim, one))  # the first non-leader
        if not _is_needed(sim, machine, away=()):
            if _leads(sim, machine):
                sim.faults.transfer(machine)
                stop_at_us = sim.world.now + REDIRECT_US
            elif sim.world.now >= stop_at_us:
                left.remove(machine)
                machine.engine_version = sim.newest_engine = NEWER_VERSION
                machine.wanted = False
                machine.end(Ending.STOPPED)
                sim.world.after(DOWN_US, lambda machine=machine: sim.faults.start([machine]))  # type: ignore[misc]
        sim.world.after(POLL_US, work)

    work()
    return lambda: None


def finish_upgrades(sim: SimCluster, machines: Sequence[Machine]) -> None:
    """Make sure that in each shard, at least one of `machines` runs the newest engine version.

    Where none does, all of that shard's `machines` are upgraded. The other shards keep their mixed versions,
    to test that a node with the newer engine can become primary.
    """
    leave = {goes.id for goes in sim.replacing.values()}
    for nodes in sim.serving_nodes.values():
        mine = [machine for machine in machines if machine.id in nodes and machine.id not in leave]
        if not any(machine.engine_version == sim.newest_engine for machine in mine):
            sim.faults.change_engine(mine, sim.newest_engine)


def upgrade_outdated(sim: SimCluster) -> None:
    """Periodically upgrade each node whose engine is too old to apply the data that it has received.

    The other nodes keep their older engines, and must still end up with the same data.
    """
    if sim.newest_engine == MODEL_VERSION:
        return
    outdated = [
        machine
        for machine in sim.machines_in_order
        if machine.node is not None and machine.node.outdated  # type: ignore[attr-defined]  # Azimuth only
    ]
    sim.faults.change_engine(outdated, sim.newest_engine)
    sim.world.after(UPGRADE_POLL_US, lambda: upgrade_outdated(sim))
