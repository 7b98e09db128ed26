"""Run a scenario file in the simulator: map its steps to faults, then check its expectations.

The seed chooses what the file leaves open: random targets, delays and the order of simultaneous events. There
is no separate liveness phase, because the file specifies what heals and when. At the end everything is
healed, the replicas must agree, and every key is read.
"""

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from azimuth import __version__
from azimuth.cluster.az.topology import Topology
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.upgrade import Upgraded, upgrade_nodes
from azimuth.cluster.raft.config import FAILOVER_ROUND_TRIPS
from azimuth.cluster.scenario import schema as files
from azimuth.cluster.scenario.checkers.coverage import TRANSIENT_WORKLOADS, keeps_every_write
from azimuth.cluster.scenario.effects import NEEDS_ENGINE, Applied, NodeState, Undo, nothing
from azimuth.cluster.scenario.operations import Job, StepOperations
from azimuth.cluster.scenario.result.evaluate import preload_check
from azimuth.cluster.scenario.result.observations import Observations
from azimuth.cluster.scenario.result.verdict import StepOutcome
from azimuth.cluster.scenario.snapshots import needs_frequent_snapshots
from azimuth.cluster.scenario.steps import StepRunner, is_minority
from azimuth.cluster.scenario.workloads.history import Op
from azimuth.cluster.scenario.workloads.values import ValueSizes
from azimuth.cluster.shard.snapshot.transfer import CHUNK_BYTES
from azimuth.cluster.sim.faults.router_process import close_links
from azimuth.cluster.sim.kernel.config import SimConfig, WorkloadConfig, is_native
from azimuth.cluster.sim.kernel.trace import Sink
from azimuth.cluster.sim.machine.process import Ending, Machine, Subject
from azimuth.cluster.sim.model.engine import NEWER_VERSION
from azimuth.cluster.sim.observe import observe
from azimuth.cluster.sim.outcome import Outcome
from azimuth.cluster.sim.probes import Probes
from azimuth.cluster.sim.simulation import Simulation
from azimuth.cluster.types import NodeId, ShardId

POLL_US = 5_000
LATE_US_MAX = 60_000_000
PROBE_WRITES_PER_SECOND = 20  # for each shard
PRELOAD_KEYS_MAX = 2_000  # a simulated key costs much more CPU time than a real one
SNAPSHOT_BYTES = 20_000  # a node that lost its disk can recover only if snapshots are enabled


def config_of(scenario: files.Scenario, seed: int) -> SimConfig:
    """Return the run configuration for a scenario and a seed."""
    rng = random.Random(f"scenario {seed}")  # not the name, so that a renamed file repeats its run
    shards = scenario.cluster.shards
    config = SimConfig(
        seed=seed,
        native=is_native(seed),
        shards=shards,
        replicas=scenario.cluster.replicas,
        azs=scenario.cluster.azs,
        regions=scenario.cluster.regions,
        region_delay_us=scenario.cluster.round_trip_ms * 500,
        read_mode=scenario.cluster.read_mode,
        raft=scenario.raft,
        workloads=_workloads_of(scenario),
        duration_us=scenario.duration_ms * 1_000,
        snapshot_bytes=SNAPSHOT_BYTES if needs_frequent_snapshots(scenario) else 0,
        resting_keys=min(scenario.preload_keys, PRELOAD_KEYS_MAX),
        users=scenario.setup.users,
        plain=scenario.setup.plain,
        command_bytes_max=scenario.setup.command_bytes_max,
        delay_max_us=rng.choice((500, 1_000, 3_000)),
        sync_max_us=rng.choice((200, 400, 2_000)),
        turn_us=rng.choice((20, 60, 300)),
        segment_bytes=rng.choice((16 << 10, 64 << 10)),
    )  # fmt: skip
    if (return_after_s := scenario.cluster.primaries_return_after_s) is not None:
        config = replace(config, primaries_return_after_us=return_after_s * 1_000_000)
    # These steps change the slots in cluster.toml, so the shards must log their first owners as real ones do.
    if any(step.action in ("add_shard", "remove_shard") for step in scenario.steps):
        config = replace(config, starts_empty=True, functions=True, snapshot_bytes=SNAPSHOT_BYTES)
    if scenario.preload_keys or any(work.value_bytes for work in scenario.workloads):
        config = replace(config, chunk_bytes=CHUNK_BYTES)  # small chunks suit only snapshots of a few kB
    if (router := scenario.router) is not None:  # no workload has keys in several slots
        config = replace(
            config,
            router=True,
            pipeline_order=router.pipeline_order.value,
            primary_wait_us=router.primary_wait_ms * 1000,
            op_timeout_us=router.client_timeout_ms * 1000,
            relays_broadcasts=False,
            router_zone=router.zone or "",
            read_from=router.read_from.value,
        )
        if config.read_from != "primary":  # simulated replicas answer reads only if they take snapshots
            config = replace(config, snapshot_bytes=SNAPSHOT_BYTES)
    longer_us = FAILOVER_ROUND_TRIPS * scenario.raft.round_trip_us
    return replace(
        config,
        unavailable_wait_us=config.unavailable_wait_us + longer_us,
        op_timeout_us=config.op_timeout_us + longer_us,
    )


def _workloads_of(scenario: files.Scenario) -> tuple[WorkloadConfig, ...]:
    """Return the file's workloads. If they check writes, but only such that are overwritten or consumed, add
    `chain` clients whose writes reveal every loss, as a live run always has."""
    shards, kinds = scenario.cluster.shards, {work.kind for work in scenario.workloads}
    workloads = [
        WorkloadConfig(
            work.kind,
            work.clients,
            work.ops_per_second,
            max(1, work.keys // shards),
            sizes=ValueSizes(work.value_bytes),
        )
        for work in scenario.workloads
    ]
    if scenario.expect.check_loss and kinds & TRANSIENT_WORKLOADS and not any(map(keeps_every_write, kinds)):
        workloads.append(WorkloadConfig("chain", shards, PROBE_WRITES_PER_SECOND * shards, 1))
    return tuple(workloads)


class ScenarioSimulation(Simulation):
    def __init__(
        self, scenario: files.Scenario, seed: int, *, subject: Subject | None = None, sink: Sink | None = None
    ) -> None:
        super().__init__(config_of(scenario, seed), subject=subject, sink=sink)
        if scenario.azimuth_features and not self.is_azimuth:
            feature = scenario.azimuth_features[0]
            raise ConfigError(f"{scenario.name}: only the subject azimuth can run a file with {feature}")
        self.scenario = scenario
        self._probes = Probes(self)
        self._steps = StepRunner(SimScene(self, self._probes), scenario.steps, scenario.cluster)
        self._step_outcomes: list[StepOutcome] = []

    def on_acknowledged(self, op: Op, shard: ShardId) -> None:
        super().on_acknowledged(op, shard)
        self._probes.on_acknowledged(op, shard)

    def _safety_phase(self) -> None:
        self.trace.phase(f"scenario {self.scenario.name}")
        self._steps.start()
        self._probes.start()
        super()._safety_phase()
        self._step_outcomes = self._steps.outcomes()  # before healing lets an operation go on
        if self.router is not None:
            self.faults.start([self.router])  # for the final reads

    def _await_late_steps(self) -> None:
        """If an operation is under way, continue as a live run does, until the steps are over or a command
        fails."""
        steps, end_us = self._steps, self.world.now + LATE_US_MAX
        if any(it.is_running and it.is_fault for it in steps.done):
            while (
                self.world.now < end_us
                and not steps.is_over()
                and not any(it.is_running and it.error for it in steps.done)
            ):
                self.go(POLL_US)

    def _liveness_phase(self) -> None:
        """Do nothing. A scenario run skips the usual repair of faults and liveness check, because its own
        steps decide which faults end."""

    def _observe(self) -> Observations:
        run = observe(self, self.scenario, self._work_began, self._work_ended or self.world.now)
        run.steps, run.step_outcomes = self._steps.done, self._step_outcomes or self._steps.outcomes()
        run.probe_writes_us = {shard: probe.acked_us for shard, probe in self._probes.writers.items()}
        run.probe_reads_us = {shard: probe.acked_us for shard, probe in self._probes.readers.items()}
        if self.config.resting_keys and self._replicas_compared:  # otherwise the run has ended early
            differences = "; ".join(self.owners.resting.differences(self.machines_in_order))
            run.extra_checks.append(preload_check(run, self.config.resting_keys, differences))
        return run


class SimScene:
    """The simulator's implementation of `Scene`, the cluster on which scenario steps act."""

    def __init__(self, sim: Simulation, probes: Probes) -> None:
        self._sim = sim
        self._probes = probes
        self._operations = StepOperations(SimCommands(sim))
        self.chance = sim.fault_rng
        self.is_azimuth = sim.is_azimuth

    @property
    def topology(self) -> Topology:
        return self._sim.topology

    @property
    def is_open(self) -> bool:
        return self._sim.accepting

    def now_us(self) -> int:
        return self._sim.world.now

    def after(self, delay_us: int, callback: Callable[[], None]) -> None:
        self._probes.expect_step(delay_us)
        self._sim.world.after(delay_us, callback)

    def watch(self, look: Callable[[], None]) -> None:
        self._sim.world.after(POLL_US, look)

    def serving(self) -> bool:
        return self._sim.all_serve()

    def caught_up(self) -> bool:
        return all(
            process.node is not None and process.node.settled
            for machine in self._sim.machines_in_order
            if (process := machine.process) is not None and not process.paused
        )

    def primaries_of(self, shard: ShardId) -> list[NodeId]:
        return [machine.id for machine in self._sim.primaries_of(shard)]

    def primary_of(self, shard: ShardId) -> NodeId | None:
        return self._sim.primary_id_of(shard)

    def leader_of(self, shard: ShardId) -> NodeId | None:
        machine = self._sim.leader_of(shard)
        return None if machine is None else machine.id

    def note(self, step: files.Step, nodes: Sequence[NodeId]) -> None:
        if step.action == "transfer":
            self._sim.trace.fault(f"transfer {step.target.name if step.target else ''}")
        else:
            self._sim.trace.fault(f"{step.action} {' '.join(nodes)} (line {step.line})")

    def node_states(self) -> Mapping[NodeId, NodeState]:
        return {
            machine.id: _state_of(machine, self._operations.drained)
            for machine in self._sim.machines_in_order
        }

    def await_turn(self, step: files.Step, nodes: Sequence[NodeId]) -> None:
        """Do nothing, because a simulated action takes no time."""

    def act(self, step: files.Step, nodes: Sequence[NodeId]) -> Applied:
        if step.is_on_router:
            return Applied(_act_on_router(self._sim, step))
        machines = self._machines(nodes)
        if refusal := _refusal(self._sim, machines, step):
            return Applied(refusal=refusal)
        if step.action in files.OPERATOR_ACTIONS:
            return self._operations.begin(step, nodes, self.topology)
        return Applied(ACTIONS[step.action](self._sim, machines, step))

    def cut(self, step: files.Step, senders: Sequence[NodeId], receivers: Sequence[NodeId]) -> Undo:
        return self._sim.faults.cut(self._machines(senders), self._machines(receivers))

    def transfer(self, step: files.Step, primary: NodeId) -> bool:
        return self._sim.faults.request_transfer(self._sim.machines[primary])

    def _machines(self, nodes: Sequence[NodeId]) -> list[Machine]:
        return [self._sim.machines[node] for node in nodes]


# -- actions -----------------------------------------------------------------------------------------------


def _state_of(machine: Machine, drained: set[NodeId]) -> NodeState:
    if machine.process is not None:
        return "paused" if machine.process.paused else "running"
    return (
        "restarting" if machine.wanted and not (machine.is_stopped and machine.id in drained) else "stopped"
    )


def _refusal(sim: Simulation, machines: Sequence[Machine], step: files.Step) -> str:
    """Return why the simulator cannot apply `step` to `machines`, or "" if it can."""
    match step.action:
        case _ if step.action in (*files.MOVES_SLOTS, *files.CHANGES_NODES, "corrupt") and not sim.is_azimuth:
            return f"{sim.subject.name} does not support it"
        case "add_shard" if not all(machine.keeps_snapshots for machine in machines):
            return "the simulator supports it only with shards of at least three nodes"
        case "lose_disk" | "corrupt" if not all(machine.keeps_snapshots for machine in machines):
            return "the simulator supports it only in Azimuth's shards of at least three nodes"
        case "corrupt" if not any(_log_file(machine) for machine in machines):
            return "its nodes had no log"
        case _ if step.action in NEEDS_ENGINE and all(one.spec.journal_only for one in machines):
            return "its nodes have no engine"
    return ""


def _act_on_router(sim: Simulation, step: files.Step) -> Undo:
    assert sim.router is not None, "such a step implies a router"
    router, process = sim.router, sim.router.process
    if step.action != "start":
        router.wanted = False
        router.end(Ending.STOPPED)  # unlike a node's clients, those on its own host always get a reset
        close_links(sim, process)
    return ACTIONS[step.action](sim, [router], step)


def _disk_stall(sim: Simulation, machines: Sequence[Machine], step: files.Step) -> Undo:
    sim.faults.disk_stall(machines, step.options.stall_ms * 1000)
    return nothing  # it ends by itself


def _log_file(machine: Machine) -> str:
    """Return the name of the machine's log segment with the most data, or "" if none has data."""
    sizes = [(machine.disk.names[name].data_end(), name) for name in machine.log_paths()]
    size, name = max(sizes, default=(0, ""))
    return name if size else ""


def _corrupt(sim: Simulation, machines: Sequence[Machine], step: files.Step) -> Undo:
    start = sim.faults.kill(machines, lose_unsynced=False)
    for machine in machines:
        if name := _log_file(machine):
            sim.trace.fault(f"{machine.id}: a bit flips in {machine.disk.rot_file(name)}")
    return start


def _clock_jump(sim: Simulation, machines: Sequence[Machine], step: files.Step) -> Undo:
    jump = sim.faults.jump_clock if step.options.jump_ms > 0 else sim.faults.jump_wall
    jump(machines, step.options.jump_ms * 1000)
    return nothing


def _isolate(sim: Simulation, machines: Sequence[Machine], step: files.Step) -> Undo:
    repair = sim.faults.isolate(machines, step.options.direction, clients=step.options.clients)
    inside = {machine.id for machine in machines}
    if not is_minority(sim.topology, inside, {machine.az for machine in machines}):
        return repair
    is_over = False

    def watch() -> None:
        if not is_over:
            sim.cut_off.update(inside)

    def end() -> None:
        nonlocal is_over
        is_over = True
        sim.cut_off.difference_update(inside)
        repair()

    sim.world.after(minority_after_us(sim, machines), watch)

    return end


def minority_after_us(sim: Simulation, machines: Sequence[Machine]) -> int:
    """Return how many microseconds `machines` may keep replying to clients after being partitioned from the
    majority.

    This is the time until their leader leases expire, plus a margin for network delay.
    """
    leases_us = (machine.clock.true_delay(sim.config.raft.lease_ms * 1000) for machine in machines)
    return max(leases_us, default=0) + 2 * sim.config.delay_max_us


def _resume(sim: Simulation, machines: Sequence[Machine], step: files.Step) -> Undo:
    for machine in machines:
        if machine.process is not None:
            machine.process.resume()
    return nothing


def _start(sim: Simulation, machines: Sequence[Machine], step: files.Step) -> Undo:
    for machine in machines:  # also those that a command has stopped
        machine.is_stopped = False
    sim.faults.start(machines)
    return nothing


def _heal(sim: Simulation, machines: Sequence[Machine], step: files.Step) -> Undo:
    inside = {machine.id for machine in machines}
    sim.network.heal_links_of(inside)
    sim.client_cut -= inside
    sim.cut_off.difference_update(inside)
    return nothing


def _disk_heal(sim: Simulation, machines: Sequence[Machine], step: files.Step) -> Undo:
    for machine in machines:
        machine.free_disk()
    return nothing


def _engines(act: Callable[[Simulation, Machine, files.Step], object]) -> Act:
    def each(sim: Simulation, machines: Sequence[Machine], step: files.Step) -> Undo:
        for machine in machines:
            act(sim, machine, step)

        def wake() -> None:
            for machine in machines:
                if machine.process is not None:
                    machine.process.wake_engine()

        return wake

    return each


def _hang(sim: Simulation, machine: Machine, step: files.Step) -> object:
    return sim.faults.hang_engine(machine, 60_000_000)


def _each(act: Callable[[Simulation, Machine, files.Step], Undo]) -> Act:
    """Turn an action on one machine into an action on all machines of a target."""

    def act_on_all(sim: Simulation, machines: Sequence[Machine], step: files.Step) -> Undo:
        undos = [act(sim, machine, step) for machine in machines]

        def undo_all() -> None:
            for undo in undos:
                undo()

        return undo_all

    return act_on_all


Act = Callable[[Simulation, Sequence[Machine], files.Step], Undo]
ACTIONS: dict[str, Act] = {
    "kill": lambda sim, on, step: sim.faults.kill(on, lose_unsynced=step.options.lose_unsynced),
    "power_cut": lambda sim, on, step: sim.faults.kill(on, lose_unsynced=True),
    "start": _start,
    "restart": lambda sim, on, step: sim.faults.kill(on, lose_unsynced=False),
    "pause": lambda sim, on, step: sim.faults.pause(on),
    "resume": _resume,
    "isolate": _isolate,
    "slow": lambda sim, on, step: sim.faults.slow(on, step.options.delay_ms * 1000),
    "lossy": lambda sim, on, step: sim.faults.lossy(
        on, step.options.drop_percent, step.options.duplicate_percent
    ),
    "heal": _heal,
    "disk_full": lambda sim, on, step: sim.faults.disk_full(on),
    "disk_stall": _disk_stall,
    "disk_slow": lambda sim, on, step: sim.faults.disk_slow(on, step.options.delay_ms * 1000),
    "corrupt": _corrupt,
    "disk_heal": _disk_heal,
    "lose_disk": _each(lambda sim, machine, step: sim.faults.wipe(machine)),
    "clock_jump": _clock_jump,
    "clock_drift": lambda sim, on, step: sim.faults.drift_clock(on, step.options.percent),
    "engine_kill": _engines(lambda sim, machine, step: sim.faults.kill_engine(machine)),
    "engine_hang": _engines(_hang),
    "engine_slow": _each(
        lambda sim, machine, step: sim.faults.slow_engine(machine, step.options.delay_ms * 1000)
    ),
}


# -- operations, which take time ---------------------------------------------------------------------------


class SimCommands:
    """The simulator's implementation of `CommandRunner`."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim

    def run(self, name: str, operation: Callable[[Platform], object]) -> Job:
        return self._sim.operators.run(name, operation)

    def upgrade(self, platform: Platform, on_progress: Callable[[str], None]) -> None:
        self._sim.operators.directory.engine_version = NEWER_VERSION
        upgrade_nodes(platform, Upgraded(__version__, NEWER_VERSION), on_progress, all_nodes=True)

    def allow_start(self, nodes: Sequence[NodeId]) -> None:
        self._sim.faults.start([it for it in self._sim.machines_in_order if it.id in nodes])


def run_scenario(
    scenario: files.Scenario, seed: int, *, subject: Subject | None = None, sink: Sink | None = None
) -> Outcome:
    return ScenarioSimulation(scenario, seed, subject=subject, sink=sink).run()
