"""Maintenance, as an operator's commands do it: `azimuth az drain` (cluster/control/operations/drain.py) and
`azimuth upgrade` (control/operations/upgrade.py there)."""

from collections.abc import Sequence

from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo
from azimuth.cluster.sim.machine.process import Ending, Machine
from azimuth.cluster.sim.model.engine import MODEL_VERSION, NEWER_VERSION

POLL_US = 20_000
DOWN_US = 200_000
UPGRADE_POLL_US = 100_000
FAREWELL_US = 1_000_000  # as there


def _leads(sim: SimCluster, machine: Machine) -> bool:
    return machine in (sim.leader_of(machine.shard), sim.primary_of(machine.shard))


def _is_needed(sim: SimCluster, machine: Machine, away: Sequence[Machine]) -> bool:
    """Its shard does not stand without it and those that are `away`."""
    mates = [mate for mate in sim.machines_in_order if mate.shard == machine.shard]
    nodes = [mate.node for mate in mates if mate is not machine and mate not in away]
    return any(node is None or not node.settled for node in nodes)


def drain(sim: SimCluster, machines: Sequence[Machine]) -> Undo:
    """Primaries leave, clients hear of it, and then each machine stops whose shard stands without the zone.
    Undone: all start."""
    left, is_over, stop_at_us = list(machines), False, sim.world.now

    def work() -> None:
        nonlocal stop_at_us
        if is_over or sim.hostile_for_good:
            return
        for machine in list(left):
            if _is_needed(sim, machine, away=machines):
                continue
            if _leads(sim, machine):
                sim.faults.transfer(machine)
                stop_at_us = sim.world.now + FAREWELL_US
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
    """One after the other they stop and start with a newer engine, primaries last, once they have handed
    over."""
    left, stop_at_us = list(machines), sim.world.now

    def work() -> None:
        nonlocal stop_at_us
        if not left or sim.hostile_for_good:
            return
        machine = min(left, key=lambda one: _leads(sim, one))  # the first that does not
        if not _is_needed(sim, machine, away=()):
            if _leads(sim, machine):
                sim.faults.transfer(machine)
                stop_at_us = sim.world.now + FAREWELL_US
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
    """Where these have only engines that are too old to serve, they get the newest. Elsewhere the older stay,
    and have to leave it to the newer."""
    leave = {goes.id for goes in sim.replacing.values()}
    for nodes in sim.serving_nodes.values():
        mine = [machine for machine in machines if machine.id in nodes and machine.id not in leave]
        if not any(machine.engine_version == sim.newest_engine for machine in mine):
            sim.faults.change_engine(mine, sim.newest_engine)


def upgrade_outdated(sim: SimCluster) -> None:
    """From now on each node that meets what is too new for its engine gets the newest. The others keep
    theirs, and must hold the same data."""
    if sim.newest_engine == MODEL_VERSION:
        return
    outdated = [
        machine
        for machine in sim.machines_in_order
        if machine.node is not None and machine.node.outdated  # type: ignore[attr-defined]  # Azimuth's
    ]
    sim.faults.change_engine(outdated, sim.newest_engine)
    sim.world.after(UPGRADE_POLL_US, lambda: upgrade_outdated(sim))
