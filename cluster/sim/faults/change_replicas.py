"""A simulated operator that changes a shard's number of replicas.

It mirrors `azimuth replica` (cluster/control/operations/replicas.py) and uses the same planner
(cluster/az/replicas.py). A spare machine gets its zone, and is made journal-only or not, when it is needed.
"""

from dataclasses import replace
from functools import partial
from typing import Literal

from azimuth.cluster.az.replicas import Place, plan_replicas
from azimuth.cluster.az.topology import voters_needed
from azimuth.cluster.errors import NotLeader
from azimuth.cluster.shard.routing.member_change import Change, UnhealthyMembers
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.replace_node import as_described, can_serve
from azimuth.cluster.sim.machine.process import Ending, Machine
from azimuth.cluster.types import ShardId

ASK_US = 30_000
STOPPED_AFTER_US = 50_000
SPARES = 12  # per shard; enough to go from 0 to 5 replicas and back


def scale(sim: SimCluster, shard: ShardId, replicas: int) -> None:
    """Start scaling the shard to `replicas`. If scaling is already in progress, only update its target."""
    is_under_way = shard in sim.scaling_to
    sim.scaling_to[shard] = replicas
    if not is_under_way:
        Scaling(sim, shard).work()


class Scaling:
    def __init__(self, sim: SimCluster, shard: ShardId) -> None:
        self._sim = sim
        self._shard = shard
        self._comes: list[Machine] = []
        self._goes: list[Machine] = []

    def work(self) -> None:
        sim = self._sim
        if sim.faults_are_permanent or not (self._comes or self._goes or self._plan()):
            del sim.scaling_to[self._shard]
            return
        for machine in sim.machines_in_order:
            process = machine.process
            if machine.shard == self._shard and process is not None:
                process.guarded(lambda machine=machine: self._ask(machine))  # type: ignore[misc]
        sim.world.after(ASK_US, self.work)

    def _plan(self) -> bool:
        """Plan the next step of changing a shard's replica count, and return whether the count still needs to
        change.

        Chooses the nodes to add and to remove, and starts the new nodes. Chooses none while the shard has no
        primary.
        """
        sim = self._sim
        nodes, primary = sim.topology.shard(self._shard).nodes, sim.primary_of(self._shard)
        engines = sum(not node.journal_only for node in nodes)
        if engines - 1 == sim.scaling_to[self._shard] and len(nodes) == voters_needed(engines):
            return False
        if primary is not None:
            change: Literal[1, -1] = 1 if sim.scaling_to[self._shard] >= engines else -1
            plan = plan_replicas(nodes, sim.topology.azs, change, primary=primary.id)
            self._comes = [self._newcomer(place) for place in plan.comes]
            self._goes = [sim.machines[node.id] for node in plan.goes]
        return True

    def _newcomer(self, place: Place) -> Machine:
        sim = self._sim
        machine = next(machine for machine in sim.spares if machine.shard == self._shard)
        sim.spares.remove(machine)
        machine.spec = replace(machine.spec, az=place.az, journal_only=place.journal_only)
        machine.az = place.az
        shard = sim.topology.shard(self._shard)
        machine.description = sim.topology.with_nodes(shard.id, [*shard.nodes, as_described(machine)])
        sim.add_member(machine)
        machine.wanted = True
        machine.boot()
        return machine

    def _ask(self, machine: Machine) -> None:
        if machine.node is None or not (self._comes or self._goes):
            return
        changes = machine.node.inner.member_changes  # type: ignore[attr-defined]  # Azimuth nodes only
        came, gone = [comes.spec for comes in self._comes], [goes.id for goes in self._goes]
        try:
            waits_for = changes.advance(Change(came, gone), can_serve=all(map(can_serve, self._comes)))
        except (NotLeader, UnhealthyMembers, ValueError):
            return
        if not waits_for:
            self._update_topology()

    def _update_topology(self) -> None:
        sim, before = self._sim, self._sim.topology
        stay = [node for node in before.shard(self._shard).nodes if sim.machines[node.id] not in self._goes]
        sim.topology = before.with_nodes(self._shard, [*stay, *(comes.spec for comes in self._comes)])
        for comes in self._comes:
            comes.description = None
        for goes in self._goes:
            goes.description = before
            sim.remove_member(goes)
            sim.world.after(STOPPED_AFTER_US, partial(self._stop, goes))
        self._comes, self._goes = [], []

    def _stop(self, machine: Machine) -> None:
        machine.wanted = False
        machine.end(Ending.STOPPED)
