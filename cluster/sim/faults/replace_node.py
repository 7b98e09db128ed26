"""A simulated operator that replaces nodes while other faults are active.

Each possible new member has a spare machine. The operator starts it and, like the command line, calls
`MemberChanges.advance` on the leader until it has replaced a member in the same AZ. Then the operator
updates the cluster's configuration. Some machines keep the old configuration and restart with it.
One change may also replace several members, whose successors are then learners at the same time.

In the victim AZ, the old member may be lost permanently beforehand, with its disk. Otherwise it is stopped
afterwards, left running, or restarted later as if it were still a member (regression 17).
"""

import random
from collections.abc import Mapping, Sequence
from dataclasses import replace

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.errors import ConfigError, NotLeader
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.member_change import Change, UnhealthyMembers
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.kernel.config import PlannedFault
from azimuth.cluster.sim.machine.process import Ending, Machine
from azimuth.cluster.types import ShardId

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
    """Return the `NodeSpec` to put in a newly added node's own configuration, as the CLI does."""
    return replace(newcomer.spec, joining=True)


class Replacement:
    """A membership change of a shard, in which each spare machine in `pairs` replaces an old member.

    The new members stay learners for at least `learning_us`, as if their engines loaded a large data set.
    """

    def __init__(
        self, sim: SimCluster, pairs: Mapping[Machine, Machine], rng: random.Random, learning_us: int = 0
    ) -> None:
        self._sim = sim
        self._pairs = pairs
        self._shard = next(iter(pairs)).shard
        self._rng = rng
        self._ready_us = sim.world.now + learning_us
        self.over = False
        sim.replacing.update(pairs)

    def begin(self, *, lost: Machine | None = None) -> None:
        """Start the new members. The old member `lost` first fails permanently."""
        sim = self._sim
        joining = [*sim.topology.shard(self._shard).nodes, *map(as_described, self._pairs)]
        for comes, goes in self._pairs.items():
            sim.trace.fault(f"{comes.id} replaces {goes.id}{', which is lost' if goes is lost else ''}")
            if goes is lost:
                goes.gone = True
                goes.end(Ending.POWER)
            comes.description = sim.topology.with_nodes(self._shard, joining)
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
            if machine.shard == self._shard and process is not None and process.node is not None:
                process.guarded(lambda machine=machine: self._ask_one(machine))  # type: ignore[misc]
        self._sim.world.after(ASK_US, self._ask)

    def _ask_one(self, machine: Machine) -> None:
        if self.over or machine.node is None:
            return
        comes, goes = [one.spec for one in self._pairs], [one.id for one in self._pairs.values()]
        is_ready = self._sim.world.now >= self._ready_us and all(map(can_serve, self._pairs))
        try:
            changes = machine.node.inner.member_changes  # type: ignore[attr-defined]  # Azimuth nodes only
            waits_for = changes.advance(Change(comes, goes), can_serve=is_ready)
        except (NotLeader, UnhealthyMembers, ValueError):
            return
        if not waits_for:
            self._finish()

    def _finish(self) -> None:
        sim, old = self._sim, self._sim.topology
        self.over = True
        for comes, goes in self._pairs.items():
            del sim.replacing[comes]
            sim.trace.fault(f"{comes.id} has replaced {goes.id}")
            comes.description = None
        stay = [
            node for node in old.shard(self._shard).nodes if sim.machines[node.id] not in self._pairs.values()
        ]
        sim.topology = old.with_nodes(self._shard, [*stay, *(comes.spec for comes in self._pairs)])
        for machine in sim.machines_in_order:
            if machine.description is None and self._rng.random() < 0.3:
                machine.description = None if machine in self._pairs else old
        for goes in self._pairs.values():
            goes.description = old
            self._retire(goes)

    def _retire(self, goes: Machine) -> None:
        """Remove a replaced member, and stop it, leave it running, or stop it and start it again."""
        sim = self._sim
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


def replace_members(
    sim: SimCluster, shard: ShardId, count: int, rng: random.Random, learning_us: int = 0
) -> None:
    """Start replacing up to `count` members of a shard with its next spare machines, one in each zone.

    Does nothing if the shard has no spare, or is already replacing a member.
    """
    if any(comes.shard == shard for comes in sim.replacing):
        return
    pairs: dict[Machine, Machine] = {}
    members = [sim.machines[node.id] for node in sim.topology.shard(shard).nodes]
    for comes in [machine for machine in sim.spares if machine.shard == shard][:count]:
        goes = next((machine for machine in members if machine.az == comes.az), None)
        if goes is None or goes in pairs.values():
            break  # the spares must join in the order of their ids
        pairs[comes] = goes
        sim.spares.remove(comes)
    if not pairs:
        return
    victim = next((goes for goes in pairs.values() if goes.az == sim.config.azs[sim.config.victim]), None)
    is_lost = victim is not None and victim.keeps_snapshots and rng.random() < 0.5
    try:
        Replacement(sim, pairs, rng, learning_us).begin(lost=victim if is_lost else None)
    except ConfigError as error:  # a bug in the simulator
        raise AssertionError(str(error)) from error


def replace_several(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Start replacing two or three members in the shard of `machines` at once. The new members stay learners
    for the fault's duration. A replacement cannot be undone."""
    rng = random.Random(f"replace several {sim.config.seed} {fault.amount}")
    replace_members(sim, machines[0].shard, 2 if fault.amount < 0.6 else 3, rng, fault.duration_us)
    return nothing
