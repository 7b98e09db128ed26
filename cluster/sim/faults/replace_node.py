"""A simulated operator that replaces nodes while other faults are active.

Each possible new member has a spare machine. The operator starts it and, like the command line, calls
`Node.change_members` on the shard's leader until it has replaced a member in the same AZ. Then the operator
updates the cluster's configuration. Some machines keep the old configuration and restart with it.

In the victim AZ, the old member may be lost permanently beforehand, with its disk. Otherwise it is stopped
afterwards, left running, or restarted later as if it were still a member (regression 17).
"""

import random
from dataclasses import replace

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.errors import ConfigError, NotLeader
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.machine.process import Ending, Machine
from azimuth.cluster.types import Az, ShardId

ASK_US = 30_000
STOPPED_AFTER_US = 50_000
BACK_AFTER_US = 700_000


def can_serve(machine: Machine) -> bool:
    """Return whether a newly added node is ready to serve, by the same criteria as the `azimuth` CLI.

    An unfinished slot migration does not count against readiness. The migration may itself be waiting for the
    new node to become primary, so waiting for it could deadlock.
    """
    if machine.history_store is not None and machine.recovering:
        return False
    node = machine.node
    roles = (Serving.PRIMARY, Serving.REPLICA, Serving.JOURNAL)
    return node is not None and node.replica.serving in roles  # type: ignore[attr-defined]  # Azimuth only


def as_described(newcomer: Machine) -> NodeSpec:
    """Return the `NodeSpec` to put in a newly added node's own configuration.

    If the run simulates cluster bootstrap, the spec has `joining` set.
    """
    return replace(newcomer.spec, joining=newcomer.history_store is not None)


class Replacement:
    """The replacement of the member `goes` by the spare machine `comes`."""

    def __init__(self, sim: SimCluster, comes: Machine, goes: Machine, rng: random.Random) -> None:
        self._sim = sim
        self._comes = comes
        self.goes = goes
        self._rng = rng
        self.over = False
        sim.replacing[comes] = goes

    def begin(self, *, lost: bool) -> None:
        sim, comes, goes = self._sim, self._comes, self.goes
        sim.trace.fault(f"{comes.id} replaces {goes.id}{', which is lost' if lost else ''}")
        if lost:
            goes.gone = True
            goes.end(Ending.POWER)
        shard = sim.topology.shard(comes.shard)
        joining = [*shard.nodes, as_described(comes)]
        comes.description = sim.topology.with_nodes(shard.id, joining)
        sim.add_member(comes)
        comes.engine_version = goes.engine_version
        comes.wanted = True
        comes.boot()
        self._ask()

    def _ask(self) -> None:
        if self.over:
            return
        for machine in self._sim.machines_in_order:
            process = machine.process
            if machine.shard == self._comes.shard and process is not None and process.node is not None:
                process.guarded(lambda machine=machine: self._ask_one(machine))  # type: ignore[misc]
        self._sim.world.after(ASK_US, self._ask)

    def _ask_one(self, machine: Machine) -> None:
        if self.over or machine.node is None:
            return
        try:
            change = machine.node.inner.change_members  # type: ignore[attr-defined]  # Azimuth nodes only
            waits_for = change([self._comes.spec], [self.goes.id], can_serve=can_serve(self._comes))
        except (NotLeader, ValueError):
            return
        if not waits_for:
            self._finish()

    def _finish(self) -> None:
        sim, goes = self._sim, self.goes
        self.over = True
        del sim.replacing[self._comes]
        sim.trace.fault(f"{self._comes.id} has replaced {goes.id}")
        shard = sim.topology.shard(goes.shard)
        old = sim.topology
        nodes = [node for node in [*shard.nodes, self._comes.spec] if node.id != goes.id]
        sim.topology = sim.topology.with_nodes(shard.id, nodes)
        self._comes.description = None
        for machine in sim.machines_in_order:
            if machine.description is None and self._rng.random() < 0.3:
                machine.description = old if machine is not self._comes else None
        goes.description = old
        sim.remove_member(goes)
        fate = self._rng.choice(("stopped", "runs", "returns"))
        if goes.gone or fate == "runs":
            return
        sim.world.after(STOPPED_AFTER_US, lambda: self._stop(goes))
        if fate == "returns":
            sim.world.after(BACK_AFTER_US, lambda: self._sim.faults.start([goes]))

    def _stop(self, machine: Machine) -> None:
        machine.wanted = False
        machine.end(Ending.KILLED)


def replace_one(sim: SimCluster, shard: ShardId, az: Az, rng: random.Random) -> Replacement | None:
    """Start replacing the shard's member in the availability zone `az` with a spare machine, and return the
    replacement.

    Returns None if that zone lacks a member or a spare for the shard. Also returns None if the shard is
    already replacing a member.
    """
    if any(comes.shard == shard for comes in sim.replacing):
        return None
    spares = [machine for machine in sim.spares if machine.shard == shard and machine.az == az]
    member = next((node for node in sim.topology.shard(shard).nodes if node.az == az), None)
    if not spares or member is None:
        return None
    comes, goes = spares[0], sim.machines[member.id]
    sim.spares.remove(comes)
    try:
        replacement = Replacement(sim, comes, goes, rng)
        victim = az == sim.config.azs[sim.config.victim]
        replacement.begin(lost=victim and goes.keeps_snapshots and rng.random() < 0.5)
    except ConfigError as error:  # a bug in the simulator
        raise AssertionError(str(error)) from error
    return replacement
