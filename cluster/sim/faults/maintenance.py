"""Simulated versions of `azimuth az drain` and `azimuth upgrade` (see cluster/control/operations/)."""

from collections.abc import Sequence

from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.machine.process import Ending, Machine
from azimuth.cluster.sim.model.engine import MODEL_VERSION, NEWER_VERSION
from azimuth.cluster.sim.scenario.effects import Progress

POLL_US = 20_000
DOWN_US = 200_000
UPGRADE_POLL_US = 100_000
REDIRECT_US = 1_000_000  # time for clients to learn of a new primary, as in the real commands


def _leads(sim: SimCluster, machine: Machine) -> bool:
    return machine in (sim.leader_of(machine.shard), sim.primary_of(machine.shard))


def _is_needed(sim: SimCluster, machine: Machine, away: Sequence[Machine]) -> bool:
    """Return whether it is unsafe to stop `machine`, because another member of its shard is down or lagging.

    The machines in `away` are being drained too, and are ignored. A member whose engine is too old still
    votes and stores the log, and cannot catch up before its own upgrade, so it does not count as lagging.
    """
    mates = [mate for mate in sim.machines_in_order if mate.shard == machine.shard]
    nodes = [mate.node for mate in mates if mate is not machine and mate not in away]
    return any(node is None or not (node.settled or getattr(node, "outdated", False)) for node in nodes)


class Drain:
    """A simulated `azimuth az drain`: it moves the primaries off `machines`, gives clients time to follow,
    and stops the machines.

    A machine is stopped only while the shard's members outside `machines` are up to date.
    """

    def __init__(self, sim: SimCluster, machines: Sequence[Machine]) -> None:
        self._sim = sim
        self._machines = machines
        self._left = list(machines)
        self._is_over = False
        self._stop_at_us = sim.world.now
        self._work()

    def progress(self) -> Progress:
        return Progress(not self._left, not self._left or self._is_over)

    def come_back(self) -> None:
        """End the drain, and start all its machines."""
        self._is_over = True
        self._sim.faults.start(self._machines)

    def _work(self) -> None:
        sim = self._sim
        if self._is_over or sim.faults_are_permanent:
            return
        for machine in list(self._left):
            if _is_needed(sim, machine, away=self._machines):
                continue
            if _leads(sim, machine):
                sim.faults.transfer(machine)
                self._stop_at_us = sim.world.now + REDIRECT_US
            elif sim.world.now >= self._stop_at_us:
                self._left.remove(machine)
                machine.wanted = False
                machine.end(Ending.STOPPED)
        if self._left:
            sim.world.after(POLL_US, self._work)


class Upgrade:
    """A simulated `azimuth upgrade`: it restarts `machines` one by one with a newer engine.

    Primaries go last, after a leader transfer. It waits for a machine that a fault keeps down.
    """

    def __init__(self, sim: SimCluster, machines: Sequence[Machine]) -> None:
        self._sim = sim
        self._left = list(machines)
        self._stopped: list[Machine] = []
        self._stop_at_us = sim.world.now
        self._work()

    def progress(self) -> Progress:
        return Progress(bool(self._stopped), not self._left and self._stopped[-1].alive)

    def _work(self) -> None:
        sim = self._sim
        if not self._left or sim.faults_are_permanent:
            return
        machine = min(self._left, key=lambda one: _leads(sim, one))  # the first non-leader
        if machine.alive and not _is_needed(sim, machine, away=()):
            if _leads(sim, machine):
                sim.faults.transfer(machine)
                self._stop_at_us = sim.world.now + REDIRECT_US
            elif sim.world.now >= self._stop_at_us:
                self._restart(machine)
        sim.world.after(POLL_US, self._work)

    def _restart(self, machine: Machine) -> None:
        self._left.remove(machine)
        self._stopped.append(machine)
        machine.engine_version = self._sim.newest_engine = NEWER_VERSION
        machine.wanted = False  # so that the supervisor does not start it early
        machine.end(Ending.STOPPED)
        machine.wanted = True  # a fault that kills it meanwhile resets this
        self._sim.world.after(DOWN_US, lambda: machine.boot() if machine.wanted else None)


def finish_upgrades(sim: SimCluster, machines: Sequence[Machine]) -> None:
    """Make sure that in each shard, at least one of `machines` runs the newest engine version.

    Where none does, all of that shard's `machines` are upgraded. The other shards keep their mixed versions,
    to test that a node with the newer engine can become primary. During a replacement, the rule holds both
    for the voters after it and for those before it.
    """
    for nodes in sim.serving_nodes.values():
        for absent in (sim.replacing.values(), sim.replacing.keys()):
            voters = [machine for machine in machines if machine.id in nodes and machine not in absent]
            if not any(machine.engine_version == sim.newest_engine for machine in voters):
                sim.faults.change_engine(voters, sim.newest_engine)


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
