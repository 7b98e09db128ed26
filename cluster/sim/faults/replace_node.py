"""An operator who replaces nodes while everything else goes wrong.

A machine of its own stands ready for each node that may come. It is started, its shard's leader is asked to
take it in place of another one in the same AZ (`Node.change_members`), and asked again until that is so, as
the command line does. Then the cluster's description is written anew; some machines keep the old one, and
start with it again.

The leaving node may be lost for good before, with its disk: only in the AZ whose disks may be lost. Otherwise
it is stopped afterwards, or left running, or comes back later as if nothing had happened (regression 17).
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
    """As the command line asks it. To wait until it is `settled` would be too much: only a primary ends a
    move of slots, and the newcomer may be the only one that can become it."""
    if machine.history_store is not None and machine.recovering:
        return False
    node = machine.node
    roles = (Serving.PRIMARY, Serving.REPLICA, Serving.JOURNAL)
    return node is not None and node.replica.serving in roles  # type: ignore[attr-defined]  # an Azimuth node's


def as_described(newcomer: Machine) -> NodeSpec:
    """Return a new member's entry in its own description. With a first start it joins as a real node does."""
    return replace(newcomer.spec, joining=newcomer.history_store is not None)


class Replacement:
    """One node for another."""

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
        sim.enlist(comes)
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
            change = machine.node.inner.change_members  # type: ignore[attr-defined]  # an Azimuth node's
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
        sim.discharge(goes)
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
    """Begin to replace the shard's node in that AZ, if a machine stands ready and nothing else is under
    way."""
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
    except ConfigError as error:  # our plan is wrong
        raise AssertionError(str(error)) from error
    return replacement
