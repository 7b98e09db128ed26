"""The `Platform` of a simulated command: an operator's files, and the simulated machines.

Each operator has a copy of the cluster's directory, which only that operator's commands update. All of them
can start, stop and delete every node, so no file lock protects one from another.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from azimuth.cluster.az.topology import NodeSpec, Topology, even_slot_ranges, placement_risk
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.node.shutdown import leave
from azimuth.cluster.operations.bootstrap import FirstStart
from azimuth.cluster.operations.placement import HostProbe
from azimuth.cluster.operations.platform import Notes, Platform
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.invariants.operations import OperationCheck
from azimuth.cluster.sim.machine.process import Ending, Machine, SimProcess
from azimuth.cluster.sim.operators.process import CommandProcess
from azimuth.cluster.sim.operators.transport import SimTransport
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import NodeId, ShardId

STOP_S: Final = 10.0
LOCK_S: Final = 90.0


@dataclass(slots=True, eq=False)
class Directory:
    """One operator's copy of the cluster's files."""

    name: str
    topology: Topology
    notes: Notes = field(default_factory=dict)
    new_shards: set[ShardId] = field(default_factory=set)  # whose first start is requested
    started: set[NodeId] = field(default_factory=set)  # the nodes that read this cluster.toml
    engine_version: str = ""  # installed by an upgrade
    is_locked: bool = False
    keeps_files: bool = False  # it cannot delete nodes, as if they were on other hosts


@dataclass(frozen=True, slots=True)
class SimOptions:
    plain: bool
    primaries_return_after_s: int
    durability: str = "sync"
    allow_unsafe_placement: bool = False
    needs_users: bool = False
    encryption: str = ""
    modules: Sequence[str] = ()


class _Hosts(HostProbe):
    def __init__(self, sim: SimCluster) -> None:
        self._machines = sim.machines

    def port_checker(self, host: str) -> Callable[[str, int], bool]:
        taken = {it.spec.port for it in self._machines.values() if not it.gone}
        return lambda address, port: port not in taken


class SimPlatform(Platform):
    def __init__(
        self, sim: SimCluster, check: OperationCheck, files: Directory, process: CommandProcess
    ) -> None:
        super().__init__(files.name, process, _Hosts(sim))
        self.files, self.process = files, process
        self.command = ""  # its name, such as "az drain"
        self._sim, self._check = sim, check

    # -- files --

    @property
    def config(self) -> SimOptions:
        sim = self._sim
        returns = bool(sim.config.primaries_return_after_us) and sim.is_azimuth
        is_unsafe = any(placement_risk(sim.config.regions, it.nodes) for it in sim.first_topology.shards)
        return SimOptions(sim.setup.plain, returns, allow_unsafe_placement=is_unsafe)

    def load_topology(self) -> Topology:
        return self.files.topology

    def store_topology(self, topology: Topology) -> None:
        self.process.step()
        self.files.topology = topology
        for node in self.files.started:
            if topology.find(node) is not None and self._sim.config.node_files != "outdated":
                give_file(self._sim.machines[node], topology)

    def load_notes(self) -> Notes:
        return self.files.notes

    def store_notes(self, notes: Notes) -> None:
        self.process.step(is_change=False)
        self.files.notes = notes

    def first_start(self, shard: ShardId) -> FirstStart:
        return FirstStart.REQUESTED if shard in self.files.new_shards else FirstStart.USED

    def request_first_start(self, shard: ShardId) -> None:
        self.process.step(is_change=False)
        self.files.new_shards.add(shard)

    def use_up_first_start(self, shard: ShardId) -> None:
        self.process.step(is_change=False)
        self.files.new_shards.discard(shard)

    def is_supervised(self, node: NodeId) -> bool:
        return False

    def mark_supervised(self, node: NodeId) -> None:
        raise AssertionError("the simulator has no supervised nodes")

    @contextmanager
    def lock(self, on_wait: Progress | None) -> Iterator[None]:
        self.clock.waiter(LOCK_S).until(lambda: not self.files.is_locked, "another command")
        self.files.is_locked = True
        try:
            yield
        finally:
            self.files.is_locked = False

    # -- nodes --

    def admin(self, *, allow_expired_certificate: bool = False) -> SimTransport:
        return SimTransport(self._sim, self._check, self.process, self.topology)

    def running(self) -> list[NodeId]:
        return [node for node, machine in self._sim.machines.items() if machine.alive]

    def unrecorded_nodes(self) -> list[NodeId]:
        return list(self._sim.machines)

    def paused(self) -> set[NodeId]:
        return {node for node, it in self._sim.machines.items() if it.process and it.process.paused}

    def nodes_with_files(self) -> list[NodeId]:
        return sorted(node for node, machine in self._sim.machines.items() if not machine.gone)

    def last_words(self, node: NodeId) -> str:
        return "a fault or another operator has stopped it"

    def start(self, nodes: Sequence[NodeId], *, are_logged: bool = False) -> list[NodeId]:
        self.process.step()
        missing = self.nodes_to_start(nodes, self.running(), are_logged)
        for spec in map(self.node, missing):
            is_listed = self.files.topology.find(spec.id) is not None
            if self._sim.removed & {spec.id, spec.shard} or not (is_listed or spec.id in self._sim.machines):
                continue  # its process ends at once
            self._check.on_start(spec)
            machine = self._machine_for(spec)
            if is_listed:
                give_file(machine, self.files.topology)
                self.files.started.add(spec.id)
            machine.engine_version = max(machine.engine_version, self.files.engine_version)
            self._sim.newest_engine = max(self._sim.newest_engine, machine.engine_version)
            machine.is_stopped = False
            if machine.wanted:  # otherwise it starts at the end of a fault
                machine.boot()
        return missing

    def _machine_for(self, spec: NodeSpec) -> Machine:
        sim = self._sim
        if spec.id in sim.machines:
            return sim.machines[spec.id]
        new = (spec,) if spec.shard in sim.shards else self.topology.shard(spec.shard).nodes
        if taken := {it.port for it in new} & {it.spec.port for it in sim.machines_in_order}:
            raise ConfigError(f"port {min(taken)} is in use")
        if spec.shard in sim.shards:
            return sim.add_member(spec)
        sim.add_shard(self.topology.shard(spec.shard))
        return sim.machines[spec.id]

    def stop(self, nodes: Sequence[NodeId]) -> list[NodeId]:
        stopping = self._mark_stopped(nodes)
        for process in stopping:
            process.resume()
            self._sim.world.after(0, partial(process.guarded, partial(_shut_down, process)))
            self._sim.world.after(int(STOP_S * 1e6), partial(_end, process, Ending.KILLED))
        while any(process.alive for process in stopping):
            self.clock.sleep(0.02)
        return [process.id for process in stopping]

    def kill(self, nodes: Sequence[NodeId]) -> list[NodeId]:
        stopping = self._mark_stopped(nodes)
        for process in stopping:
            _end(process, Ending.KILLED)
        return [process.id for process in stopping]

    def _mark_stopped(self, nodes: Sequence[NodeId]) -> list[SimProcess]:
        """Keep `nodes` from being restarted, and return their processes."""
        self.process.step()
        self.process.before_change(("stop", *nodes))
        machines = [self._sim.machines[node] for node in nodes if node in self._sim.machines]
        self._check.on_stop(
            machines, self.process.began_us, needs_claim=self.command in ("az drain", "upgrade")
        )
        for machine in machines:
            machine.is_stopped = True
        return [machine.process for machine in machines if machine.process is not None]

    def delete_node(self, node: NodeId) -> None:
        self.process.step()
        if (machine := self._sim.machines.get(node)) is not None:
            self._check.on_delete(machine)
            if not self.files.keeps_files:
                machine.gone = True
                machine.end(Ending.KILLED)


def give_file(machine: Machine, topology: Topology) -> None:
    """Make `topology` the cluster.toml of `machine`. In a run with edited files, somebody has divided the
    slots in it evenly among the shards, in reverse order."""
    if machine.sim.config.node_files == "edited":
        pairs = zip(topology.shards, reversed(even_slot_ranges(len(topology.shards))), strict=True)
        topology = replace(topology, shards=tuple(replace(shard, slots=(slots,)) for shard, slots in pairs))
    machine.configured = topology


def _shut_down(process: SimProcess) -> None:
    """React to SIGTERM in `process`."""

    def on_done(_: None) -> None:
        process.world.after(0, partial(_end, process, Ending.STOPPED))

    if isinstance(process.node, AzimuthNode):
        process.run_task(leave(process.node.inner, process.sleep, process, has_active_clients=True), on_done)
    else:
        on_done(None)


def _end(process: SimProcess, ending: Ending) -> None:
    if process.alive:
        process.machine.end(ending)
