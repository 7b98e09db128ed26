"""A simulated cluster: its machines, the checks on them, and the history of its clients.

Clients, planned faults and simulated operators act on a `SimCluster`. `Simulation` adds the phases of a run.
"""

import random
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from azimuth.cluster.az.replicas import Goal
from azimuth.cluster.az.topology import NodeSpec, ShardSpec, links_between_regions
from azimuth.cluster.raft.membership import decode_membership
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.scenario.checkers.sessions import CLOCKS_APART_US
from azimuth.cluster.scenario.workloads.base import Request, Setup, Workload
from azimuth.cluster.scenario.workloads.history import Op, Violation
from azimuth.cluster.scenario.workloads.kinds import find_tags
from azimuth.cluster.scenario.workloads.users import Logins
from azimuth.cluster.shard.routing.members import decode_nodes
from azimuth.cluster.shard.routing.slot_ownership import with_first_owners
from azimuth.cluster.sim.faults.basic import Faults
from azimuth.cluster.sim.invariants.availability import Availability
from azimuth.cluster.sim.invariants.safety import Safety
from azimuth.cluster.sim.invariants.slot_owners import SlotOwners
from azimuth.cluster.sim.kernel.clock import NodeClock
from azimuth.cluster.sim.kernel.conditions import ForAll
from azimuth.cluster.sim.kernel.config import BOOT_CLOCK_START_US_MAX, SimConfig
from azimuth.cluster.sim.kernel.disk import SimDisk
from azimuth.cluster.sim.kernel.environment import Environment
from azimuth.cluster.sim.kernel.network import Link
from azimuth.cluster.sim.kernel.trace import Sink
from azimuth.cluster.sim.machine.process import Machine, Subject, Watcher
from azimuth.cluster.sim.machine.router import ROUTER, RouterProcess
from azimuth.cluster.sim.machine.stored_state import SimHistory
from azimuth.cluster.types import NodeId, ShardId, Subscribers

UNEXPECTED_ERROR = "unexpected_error"


class SimCluster(Environment):
    def __init__(self, config: SimConfig, subject: Subject, sink: Sink | None) -> None:
        super().__init__(config, self._deliver, is_azimuth=subject.name == "azimuth", sink=sink)
        self.subject = subject
        self.machines: dict[NodeId, Machine] = {}
        self.owners = SlotOwners(self, self.machines)
        self.owner = self.owners.owner
        self.safety = Safety(self, self.machines, self.owners) if self.is_azimuth else None
        self.settlement = None if self.safety is None else self.safety.settlement
        self.on_machine_added = Subscribers[[Machine]]()
        self.on_topology_changed = Subscribers[[]]()
        for spec in self.topology.nodes:
            self._add_machine(spec)
        self.machines_in_order = [self.machines[node.id] for node in self.topology.nodes]
        self.router: Machine | None = None  # not among `machines`
        self.faults = Faults(self, self.machines_in_order)
        self.goals: dict[ShardId, Goal] = {}  # the unfinished changes of members that the logs have committed
        self._learners: dict[ShardId, frozenset[NodeId]] = {}  # committed, with or without a goal
        self.removed: set[NodeId | ShardId] = set()
        if self.safety is not None:
            self.safety.on_committed.add(self._follow_members)
        self.shards = [shard.id for shard in self.topology.shards]
        self.all_serve = ForAll(
            lambda: self.shards, lambda it: self.primary_of(it) is not None or it in self.removed
        )
        self.tags = find_tags(self.shards, lambda slot: self.topology.shard_of_slot(slot).id)
        self.answered_by: dict[int, NodeId] = {}  # by operation number
        self.setup = Setup(
            users=config.users and self.is_azimuth,
            plain=config.plain and self.is_azimuth,
            command_bytes_max=config.command_bytes_max if self.is_azimuth else 0,
        )
        self.logins = Logins()
        self._values = 0
        self._values_taken = 0
        self.values_of: list[list[str]] = []  # for each operation, the unique values that were drawn for it
        self.availability = Availability(self, self.primary_id_of)
        self.workloads: dict[str, Workload] = {}
        self.first_ack_after: dict[ShardId, int] = {}
        self.cut_off: set[NodeId] = set()  # the nodes of an isolated minority
        self.log_only_nodes: set[NodeId] = set()
        self.minority_acked = 0  # replies that the minority sent anyway
        self.acks_from = 1 << 62  # only operations begun from this true time on enter `first_ack_after`

    def _make_machine(self, spec: NodeSpec) -> Machine:
        rng = random.Random(f"machine {self.config.seed} {spec.id}")
        drift = int(rng.uniform(-1, 1) * self.config.drift_percent * 10_000)
        start_us = rng.randrange(BOOT_CLOCK_START_US_MAX)
        clock = NodeClock(self.world, start_us=start_us, drift_ppm=drift)
        if not self.config.wall_clocks_apart_us:
            wall_rng = random.Random(f"wall {self.config.seed} {spec.id}")
            # Within the skew that the session checker assumes
            clock.jump_wall(wall_rng.randrange(CLOCKS_APART_US // 2) - start_us)
        sync_min_us, sync_max_us = self._draw_sync_times_us(spec)
        disk = SimDisk(
            self.world,
            rng,
            sync_min_us=sync_min_us,
            sync_max_us=sync_max_us,
            sector_bytes=self.config.sector_bytes,
            names_in_any_order=self.config.names_in_any_order,
        )
        return Machine(self, spec, clock, disk, self.subject, self.safety or Watcher(), self.machines)

    def _draw_sync_times_us(self, spec: NodeSpec) -> tuple[int, int]:
        """Return the shortest and the longest time of a sync on a machine's disk."""
        least_us, most_us = self.config.sync_min_us, self.config.sync_max_us
        if not self.config.uneven_disks:
            return least_us, most_us
        if random.Random(f"disk speed {self.config.seed} {spec.id}").random() < 0.5:
            return least_us, min(2 * least_us, most_us)
        return max(least_us, most_us // 2), most_us

    def start_router(self) -> RouterProcess:
        """Start a router on a further machine, which is not among `machines`."""
        machine = self._make_machine(self.topology.nodes[0])
        machine.id, machine.make_process = ROUTER, RouterProcess
        process = machine.process = RouterProcess(machine)
        return process

    def _deliver(self, sender: NodeId, to: NodeId, message: object) -> None:
        process = self.machines[to].process
        if process is not None and process.node is not None:
            process.guarded(partial(process.node.on_message, sender, message))

    # -- members -------------------------------------------------------------------------------------------

    def _add_machine(self, spec: NodeSpec) -> Machine:
        for other in self.machines.values():
            for pair in (spec.id, other.id), (other.id, spec.id):
                self.network.links.setdefault(pair, Link())
            for pair in links_between_regions(self.config.regions, (spec, other.spec)):
                self.network.links[pair].distance_us = self.config.region_delay_us
        machine = self.machines[spec.id] = self._make_machine(spec)
        self.node_at[f"{spec.host}:{spec.port}"] = spec.id
        if self.safety is not None:
            self.safety.shards[spec.shard].nodes.append(spec.id)
        if machine.keeps_snapshots and (self.config.first_start or self.config.starts_empty):
            machine.history_store = SimHistory()
            machine.wipe()
        self.on_machine_added.notify(machine)
        return machine

    def add_member(self, spec: NodeSpec) -> Machine:
        """Create the machine of a new node, which is a possible target of faults but is not started yet."""
        machine = self._add_machine(replace(spec, joining=False))
        in_zone = (other.engine_version for other in self.machines_in_order if other.az == spec.az)
        machine.engine_version = max(in_zone, default=self.newest_engine)
        self.machines_in_order.append(machine)
        self.machines_in_order.sort(key=lambda one: one.id)
        if not spec.journal_only:
            self.serving_nodes[spec.shard].append(spec.id)
        return machine

    def _remove_member(self, node: NodeId) -> None:
        self.removed.add(node)
        if (machine := self.machines.get(node)) is not None and machine in self.machines_in_order:
            self.machines_in_order.remove(machine)
            if not machine.spec.journal_only:
                self.serving_nodes[machine.shard].remove(node)

    def _follow_members(self, shard: ShardId, entry: Entry) -> None:
        """Update the topology, which lists only voters, if `shard` has committed new members in `entry`."""
        if entry.kind is not EntryKind.MEMBERSHIP or shard in self.removed:
            return
        membership = decode_membership(entry.payload)
        if membership.outgoing or not membership.details:
            return
        members = decode_nodes(membership.details)
        self.goals.pop(shard, None)
        if members.goal is not None and membership.learners:
            self.goals[shard] = members.goal
        before = {node.id for node in self.topology.shard(shard).nodes}.union(self._learners.get(shard, ()))
        for node in sorted(before - membership.members):
            self._remove_member(node)
        self._learners[shard] = membership.learners
        voters = [replace(node, joining=False) for node in members.nodes if node.id in membership.voters]
        self.topology = self.topology.with_nodes(shard, voters)
        self.on_topology_changed.notify()

    def add_shard(self, shard: ShardSpec) -> None:
        """Add a shard without slots, whose machines are not started yet."""
        assert self.safety is not None and self.config.starts_empty, "its nodes must form it themselves"
        self._set_shards(sorted((*self.topology.shards, shard), key=lambda it: it.id))
        self.serving_nodes[shard.id] = []
        self.safety.begin_log(shard)
        for spec in shard.nodes:
            self.add_member(spec).is_stopped = True
        self.on_topology_changed.notify()

    def remove_shard(self, shard: ShardId) -> None:
        """Remove a shard from the topology, because an operator has announced its removal."""
        self.removed.add(shard)
        if shard in self.shards:
            for machine in self.members_of(shard):
                self._remove_member(machine.id)
            self.goals.pop(shard, None)
            del self.serving_nodes[shard]
            self._set_shards([it for it in self.topology.shards if it.id != shard])
        self.on_topology_changed.notify()

    def _set_shards(self, shards: Sequence[ShardSpec]) -> None:
        owners = tuple((it.id, slots) for it in self.first_topology.shards for slots in it.slots)
        self.topology = replace(self.topology, shards=with_first_owners(shards, owners)[0])
        self.shards[:] = [shard.id for shard in shards]

    def start_stopped_members(self) -> None:
        """Start the members that an operator has stopped, as `azimuth up` does."""
        for machine in self.machines_in_order:
            if machine.is_stopped:
                machine.is_stopped = False
                machine.boot()

    def gets_only_log(self, node: NodeId) -> bool:
        """Return whether a fault keeps operators' requests, and gossip about members and slots, from
        `node`."""
        return node in self.log_only_nodes and not self.faults_are_permanent

    def members_of(self, shard: ShardId) -> list[Machine]:
        """Return the machines of the voters and learners of `shard`."""
        return [machine for machine in self.machines_in_order if machine.shard == shard]

    def primaries_of(self, shard: ShardId) -> list[Machine]:
        """Return the running nodes that consider themselves the shard's primary."""
        found = []
        for node_id in self.serving_nodes.get(shard, ()):
            machine = self.machines[node_id]
            process = machine.process
            if (
                process is not None
                and process.node is not None
                and not process.paused
                and process.node.serves
            ):
                found.append(machine)
        return found

    def primary_of(self, shard: ShardId) -> Machine | None:
        """Return the shard's primary, or None if it has none.

        If several nodes claim to be primary, returns the one with the highest replication position.
        """
        found = self.primaries_of(shard)
        if len(found) < 2:
            return found[0] if found else None
        return max(found, key=lambda machine: machine.node.position if machine.node else ())

    def primary_id_of(self, shard: ShardId) -> NodeId | None:
        machine = self.primary_of(shard)
        return None if machine is None else machine.id

    def leader_of(self, shard: ShardId) -> Machine | None:
        for machine in self.members_of(shard):
            if machine.node is not None and machine.node.leads:
                return machine
        return None

    # -- clients -------------------------------------------------------------------------------------------

    def unique(self) -> str:
        self._values += 1
        return f"v{self._values}"

    def may_begin(self) -> bool:
        return (
            self.accepting
            and not self.lulls
            and (self.config.ops_max is None or len(self.history) < self.config.ops_max)
        )

    def begin(self, client: int, workload: str, request: Request, final: bool) -> Op:
        number = len(self.history)
        now = self.world.now
        op = Op(number, client, workload, request.command, request.key, request.argument, now, final=final)
        self.history.append(op)
        self.values_of.append([f"v{value + 1}" for value in range(self._values_taken, self._values)])
        self._values_taken = self._values
        return op

    def workload_of(self, op: Op) -> Workload:
        return self.workloads[op.workload]

    def on_acknowledged(self, op: Op, shard: ShardId) -> None:
        if op.workload == "broadcast":
            return  # any node accepts a broadcast, even without a primary
        self.availability.on_acknowledged(shard)
        if op.began_us >= self.acks_from:
            self.first_ack_after.setdefault(shard, self.world.now)

    def on_unexpected_error(self, op: Op, text: str) -> None:
        self.violate(Violation(UNEXPECTED_ERROR, op.key, f"{op.command} was answered {text}", (op.number,)))
