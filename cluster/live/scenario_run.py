"""Runs a scenario file with real nodes, real Valkey and real clients, and applies the simulator's checkers to
the clients' history.

`cluster/scenario/steps.py` defines what a file means; this module implements its `Scene` in real time.
Each action has its own thread (timers.py), so a slow one, such as the start of a zone, delays only later
actions on the same nodes. The record stores when each really began. A further thread polls the status of all
nodes, because a paused node blocks the caller.

If the steps are not over at the file's duration, as on a slow machine, the run is extended up to a limit: a
step that never began would have tested nothing.

The phases of a run: start the cluster, start the clients, wait for a first acknowledgement in each client
process, run the steps for `duration_ms`, stop the clients, heal everything, wait until every shard serves and
all nodes have caught up, read every key back, check the history, compare the replicas' digests, and look for
nodes that have crashed.

However a run ends, even by Ctrl-C or SIGKILL, its processes, namespaces, mounts and files are removed.
"""

import random
import shutil
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Protocol

from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.control.local.processes import uninterrupted
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError, ConfigError, LaunchError
from azimuth.cluster.live.clients.oplog import answered_by, now_us, read_log
from azimuth.cluster.live.clients.workers import FINAL_TIMEOUT_S, Workers
from azimuth.cluster.live.faults.lost_disk import corrupt_log, erase_data
from azimuth.cluster.live.harness.cluster import LINK_ACTIONS, FaultTools, LiveCluster, Undo, fault_tools_for
from azimuth.cluster.live.harness.result import Record
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.live.preload import PreloadedKeys
from azimuth.cluster.live.timers import ConcurrentTimers, Timers
from azimuth.cluster.operations.cluster_status import (
    commit_offsets,
    has_reached_offset,
    primaries_by_shard,
    primary_of,
)
from azimuth.cluster.operations.failover import fail_over
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.scenario.checkers import check_digests, check_history
from azimuth.cluster.scenario.effects import NEEDS_ENGINE, Applied, NodeState
from azimuth.cluster.scenario.operations import StepOperations
from azimuth.cluster.scenario.result.evaluate import preload_check
from azimuth.cluster.scenario.schema import APP_ZONE, OPERATOR_ACTIONS, Scenario, Step
from azimuth.cluster.scenario.steps import StepRunner
from azimuth.cluster.scenario.workloads.history import DIVERGED, LIVENESS, Violation
from azimuth.cluster.sim.kernel.environment import BUG
from azimuth.cluster.system.config import Durability
from azimuth.cluster.types import NodeId, ShardId, Subscribers

POLL_S = 0.1  # interval for polling conditions and nodes
SUPERVISE_S = 0.3
ENGINE_AWAKE_US = 30_000  # between two stalls of a slow engine
FIRST_ACK_TIMEOUT_S = 60.0
SERVE_TIMEOUT_S = 60.0
DIGEST_TIMEOUT_S = 60.0
RESTART_PAUSE_S = 1.0  # minimum time between two restarts of a node that keeps exiting
GOALS_US_MAX = 2_000_000  # commit offsets from a poll older than this are ignored
LATE_US_MAX = 60_000_000  # how long the run waits for late steps on a busy machine
INTERRUPT_TIMEOUT_S = 10.0  # how long an interrupted run waits for the actions in progress
REDIRECT_S = 3.0  # how long a step waits for the program to find a primary that was moved for it
RETRY_US = 1_000_000  # for a client to find the new primary after its timeout


@dataclass(slots=True)
class View:
    """The progress of a scenario run, as shown in the terminal while it runs. Another thread may read it at
    any moment."""

    phase: str = "starting the cluster"
    fraction: float = 0.0  # of duration_ms
    acked: int = 0
    failed: int = 0
    in_doubt: int = 0
    events: list[tuple[float, str]] = field(default_factory=list)  # (seconds since the start, message)


class Application(Protocol):
    """A user's program that runs on the cluster beside the scenario's workloads."""

    def prepare(self, cluster: LiveCluster) -> None:
        """Configure `cluster` before its nodes start."""

    def start(self, cluster: LiveCluster, on_phase: Callable[[str], None]) -> object:
        """Start the program, and wait for its first commands. The workloads and steps begin afterwards."""

    def has_deleted_keys(self) -> bool:
        """Return whether the program has sent a command such as FLUSHALL, as tests do at their start."""

    def busiest_shard(self) -> ShardId | None:
        """Return the shard that the program has used most, or None if it has used none."""

    def answering_shards(self, since_us: int) -> set[ShardId]:
        """Return the shards that have answered the program since the time `since_us`."""

    def finish(self, cluster: LiveCluster, record: Record, on_phase: Callable[[str], None]) -> None:
        """Wait for the program's exit on the healed cluster, and add its checks and JSON to `record`.

        The workloads' keys and the nodes' logs have been read by then.
        """

    def close(self) -> None:
        """End the program if it still runs. Called however the run ends."""


class StatusWatch(threading.Thread):
    """A thread that polls the status of every node and keeps the latest replies."""

    def __init__(self, cluster: LiveCluster, poll_s: float = POLL_S) -> None:
        super().__init__(name="status", daemon=True)
        self._poll_s = poll_s
        self._cluster = cluster
        self._over = threading.Event()
        self.poll: tuple[int, dict[NodeId, NodeStatus]] = 0, {}  # when the latest poll began, and its replies
        self.last_primaries: dict[ShardId, NodeStatus] = {}  # also from earlier polls

    @property
    def answers(self) -> dict[NodeId, NodeStatus]:
        return self.poll[1]

    def run(self) -> None:
        with self._cluster.launcher.admin() as admin:
            while not self._over.is_set():
                self.poll = now_us(), self._cluster.statuses(admin)
                self.last_primaries |= primaries_by_shard(self.answers.values())
                self._over.wait(self._poll_s)

    def end(self) -> None:
        self._over.set()
        self.join()


class LiveScene:
    """The adapter through which a scenario's steps act on a cluster of real processes, in real time. It
    implements the simulator's `Scene` interface (cluster/scenario/steps.py)."""

    def __init__(
        self, cluster: LiveCluster, watch: StatusWatch, chance: random.Random, timers: Timers | None = None
    ) -> None:
        self.timers = timers or Timers()
        self.acted_us = 0  # when the last action ended
        self.chance = chance
        self.is_azimuth = cluster.durability == "journal"
        self.is_open = False
        self._cluster = cluster
        self._watch = watch
        self._operations = StepOperations(cluster.commands)
        self._is_caught_up = False
        self._goals: dict[ShardId, int] = {}
        self._goals_us = 0
        self.on_step = Subscribers[[Step, Sequence[NodeId]]]()

    @property
    def topology(self) -> Topology:
        """The cluster's current topology, which changes when replicas are added or removed."""
        return self._cluster.topology

    def now_us(self) -> int:
        return now_us()

    def after(self, delay_us: int, callback: Callable[[], None]) -> None:
        self.timers.after(delay_us, callback)

    def watch(self, check: Callable[[], None]) -> None:
        self.after(int(POLL_S * 1e6), check)

    def run_until(self, end_us: int) -> None:
        """Run scheduled callbacks as they become due, until the time `end_us`."""
        self.timers.run_until(end_us)

    # -- cluster state -------------------------------------------------------------------------------------

    @property
    def polled_us(self) -> int:
        """When the latest poll of the nodes began."""
        return self._watch.poll[0]

    def serving(self) -> bool:
        return all(self.primaries_of(shard.id) for shard in self.topology.shards)

    def caught_up(self) -> bool:
        """Return whether all running, unpaused nodes have caught up with their primaries.

        The caller must poll this method. The nodes must have reached the commit offsets of an earlier status
        poll. Current offsets would not work, because replicas always lag while clients write. Returns False
        until there are two recent polls, of which the second began after the last action.
        """
        polled_us, answers = self._watch.poll
        if polled_us < self.acted_us:
            return False
        if polled_us != self._goals_us:
            goals = self._goals if polled_us - self._goals_us <= GOALS_US_MAX * slowness() else {}
            self._goals_us, self._goals = polled_us, commit_offsets(answers.values())
            paused = self._cluster.launcher.paused()
            members = {node.id for node in self.topology.nodes} - paused
            alive = [node for node in self._cluster.launcher.running() if node in members]
            self._is_caught_up = len(goals) == len(self._goals) == len(self.topology.shards) and all(
                has_reached_offset(answers.get(node), goals) for node in alive
            )
        return self._is_caught_up

    def primaries_of(self, shard: ShardId) -> list[NodeId]:
        answers = self._watch.answers
        found = [a for a in answers.values() if a.shard == shard and a.is_primary]
        return [a.node for a in sorted(found, key=lambda a: -a.term)]

    def primary_of(self, shard: ShardId) -> NodeId | None:
        """Return the shard's primary, or None. On a busy machine a primary can miss a poll, so the last one
        counts while it runs and has not answered otherwise."""
        answers, last = self._watch.answers, self._watch.last_primaries.get(shard)
        if (primary := primary_of(it for it in answers.values() if it.shard == shard)) is not None:
            return primary.node
        if last is not None and last.node not in answers and self.node_states().get(last.node) == "running":
            return last.node
        return None

    def leader_of(self, shard: ShardId) -> NodeId | None:
        answers = self._watch.answers
        leads = (a for a in answers.values() if a.shard == shard and a.is_leader)
        return next((a.node for a in leads), None)

    # -- actions -------------------------------------------------------------------------------------------

    def node_states(self) -> dict[NodeId, NodeState]:
        cluster = self._cluster
        down = cluster.down | self._operations.drained
        states: dict[NodeId, NodeState] = {
            node.id: "stopped" if node.id in down else "restarting" for node in self.topology.nodes
        }
        states.update(dict.fromkeys(cluster.launcher.running(), "running"))
        states.update(dict.fromkeys(cluster.launcher.paused(), "paused"))
        return states

    def note(self, step: Step, nodes: Sequence[NodeId]) -> None:
        # A `heal` without a target applies to all links, so it lists no nodes.
        self.on_step.notify(step, nodes if step.target is not None or step.action == "cut" else ())

    def await_turn(self, step: Step, nodes: Sequence[NodeId]) -> None:
        self.timers.reserve(resources_of(step, nodes))

    def _perform[T](self, action: Callable[[], T]) -> T:
        """Call `action`, which may block, while the timers go on."""
        with self.timers.blocking():
            result = action()
        self.acted_us = now_us()
        return result

    def act(self, step: Step, nodes: Sequence[NodeId]) -> Applied:
        if step.action in OPERATOR_ACTIONS:
            self.acted_us = now_us()
            return self._operations.begin(step, nodes, self.topology)
        # Concurrent actions must not change the random choices of later steps.
        chance = (
            random.Random(self.chance.random()) if step.action in ("corrupt", "engine_slow") else self.chance
        )
        applied = self._perform(partial(self._act, step, nodes, chance))
        return replace(applied, undo=partial(self._perform, applied.undo))

    def _act(self, step: Step, nodes: Sequence[NodeId], chance: random.Random) -> Applied:
        cluster = self._cluster
        match step.action:
            case "lossy" if not step.options.drop_percent:
                return Applied(refusal="TCP delivers no duplicates; only the simulator does")
            case _ if step.action in NEEDS_ENGINE and not self._has_engine(nodes):
                return Applied(refusal="its nodes have no engine")
            case "restart":
                return Applied(cluster.kill(nodes, lose_unsynced=False))
            case "lose_disk":
                return Applied(self._lose_disks(nodes))
            case "corrupt":
                start = cluster.kill(nodes, lose_unsynced=False)
                cluster.corrupted.update(nodes)
                flipped = []
                for node in nodes:
                    with cluster.launcher.disk_locked(node) as directory:
                        flipped.append(corrupt_log(directory, chance))
                return Applied(start, refusal="" if any(flipped) else "its nodes had no log")
            case "engine_slow":
                return Applied(self._slow_engines(nodes, step.options.delay_ms * 1000, chance))
        return Applied(cluster.act(step, nodes))

    def _has_engine(self, nodes: Sequence[NodeId]) -> bool:
        return any(node.id in nodes and not node.journal_only for node in self.topology.nodes)

    def _lose_disks(self, nodes: Sequence[NodeId]) -> Undo:
        start = self._cluster.kill(nodes, lose_unsynced=False)
        for node in nodes:
            with self._cluster.launcher.disk_locked(node) as directory:
                erase_data(directory)
        return start

    def _slow_engines(self, nodes: Sequence[NodeId], stall_us_max: int, chance: random.Random) -> Undo:
        """Slow down the Valkey (engine) processes of `nodes` by pausing them repeatedly.

        Each pause lasts a random time below `stall_us_max`. Returns a function that ends the fault. The fault
        also ends with the run.
        """
        is_slow = True

        def stall() -> None:
            if is_slow and self.is_open:
                stall_us = chance.randrange(stall_us_max)
                with self.timers.blocking():
                    wake = self._cluster.hang_engines(nodes)
                self.after(stall_us, wake)
                self.after(stall_us + ENGINE_AWAKE_US, stall)

        def end() -> None:
            nonlocal is_slow
            is_slow = False

        self.after(0, stall)
        return end

    def cut(self, step: Step, senders: Sequence[NodeId], receivers: Sequence[NodeId]) -> Undo:
        return partial(self._perform, self._perform(partial(self._cluster.cut, senders, receivers)))

    def transfer(self, step: Step, primary: NodeId) -> bool:
        return self._perform(partial(self._cluster.transfer, primary))


def resources_of(step: Step, nodes: Sequence[NodeId]) -> list[str]:
    """Return what `step` changes: the links, or the disks, clocks or processes of `nodes`. Actions on the
    same resource happen in order."""
    if step.action in LINK_ACTIONS or step.action == "heal":
        return ["links", *(nodes if step.options.silent else ())]  # a silent fault first waits for a write
    if step.action.startswith(("disk_", "clock_")):
        return [f"disk and clock of {node}" for node in nodes]
    is_operation = step.action in OPERATOR_ACTIONS and step.action != "drain"
    return [] if is_operation else [*nodes]  # an operation has its own thread


class LiveRun:
    """One run of a fault scenario on a temporary cluster of real processes. `run` keeps the progress in
    `view` up to date."""

    status_poll_s = POLL_S

    def __init__(
        self, scenario: Scenario, *, seed: int, durability: Durability = "journal", netns: bool = False,
        keep: Path | None = None, ports: Sequence[int] = (), application: Application | None = None,
    ) -> None:  # fmt: skip
        """Prepare a run of `scenario`. If `keep` is given, the nodes' logs and the clients' operation logs
        are copied to that directory at the end. `ports` are the candidates for the cluster's first client
        port."""
        self._gathers = application is not None and any(APP_ZONE in step.targets for step in scenario.steps)
        if (
            self._gathers
            and scenario.cluster.primaries_return_after_s is None
            and not scenario.cluster.regions
        ):
            # The nodes would spread the primaries over the zones again.
            scenario = replace(scenario, cluster=replace(scenario.cluster, primaries_return_after_s=0))
        self.scenario = scenario
        self.seed = seed
        self.durability = durability
        self._keep = keep
        self._ports = ports
        self._application = application
        self.tools = self._fault_tools(netns)
        if application is not None:  # its data may be large, and its latencies are measured
            self.tools = replace(self.tools, frequent_snapshots=False)
        self.view = View()
        self.on_change = Subscribers[[View]]()
        self._began = time.monotonic()
        self._restarted: dict[NodeId, float] = {}
        self._timers = ConcurrentTimers()
        self._preloaded: PreloadedKeys | None = None
        self._steps: StepRunner | None = None
        self._events_lock = threading.Lock()

    def _fault_tools(self, netns: bool) -> FaultTools:
        return fault_tools_for(self.scenario, durability=self.durability, netns=netns)

    def run(self) -> Record:
        """Run the scenario, clean up, and return the recorded faults, operations and violations. Raises
        AzimuthError if the run cannot finish."""
        temporary = TemporaryClusters()
        work = temporary.directory
        cluster = LiveCluster(
            self.scenario, work / "c", durability=self.durability, tools=self.tools, seed=self.seed,
            ports=self._ports,
        )  # fmt: skip
        workers = Workers(work, cluster)
        watch: StatusWatch | None = None
        try:
            for words in self.tools.words():
                self._add_event(words)
            timeouts = cluster.timeouts if self.durability == "journal" else None
            if timeouts is not None:
                self._add_event(timeouts.describe())
            if self._application is not None:
                self._application.prepare(cluster)
            cluster.up(self._set_phase)
            self._add_event(f"{len(cluster.topology.nodes)} nodes serve")
            record = Record(
                scenario=self.scenario,
                seed=self.seed,
                topology=cluster.topology,
                subject="azimuth" if self.durability == "journal" else "async",
                known=cluster.known,
                is_real_time=True,
                means=self.tools.words(),
                started=datetime.now(UTC).isoformat(timespec="seconds"),
                timeouts=timeouts,
                client_timeout_us=workers.op_timeout_ms * 1000 + RETRY_US,
                timeouts_scaled_by=cluster.timeouts.scaled_by,
            )
            watch = StatusWatch(cluster, self.status_poll_s)
            watch.start()
            self._run_phases(cluster, workers, watch, record)
            return record
        finally:
            with uninterrupted(), ExitStack() as undo:  # every cleanup step runs, even if another fails
                undo.callback(temporary.close)
                undo.callback(self._keep_logs, cluster, workers)
                undo.callback(cluster.close)
                undo.callback(workers.close)
                if self._application is not None:
                    undo.callback(self._application.close)
                if watch is not None:
                    undo.callback(watch.end)
                undo.callback(self._timers.close, INTERRUPT_TIMEOUT_S)

    def _keep_logs(self, cluster: LiveCluster, workers: Workers) -> None:
        if self._keep is None:
            return
        shutil.rmtree(self._keep, ignore_errors=True)  # left by an earlier run
        self._keep.mkdir(parents=True)
        for path in workers.logs:
            if path.exists():
                shutil.copy(path, self._keep / f"{path.name}.msgpack")
        for node, text in cluster.node_logs.items():
            (self._keep / f"{node}.log").write_bytes(text)
        if workers.router is not None:
            (self._keep / "router.log").write_text(workers.router.output, encoding="utf-8")

    # -- the phases ------------------------------------------------------------------------------------

    def _run_phases(self, cluster: LiveCluster, workers: Workers, watch: StatusWatch, record: Record) -> None:
        scenario = self.scenario
        if scenario.preload_keys:
            self._set_phase(f"loading {scenario.preload_keys:,} keys")
            self._preloaded = PreloadedKeys(
                scenario.preload_keys, cluster.primaries_by_slot, cluster.security
            )
            self._preloaded.load()
            self._add_event(f"{scenario.preload_keys:,} keys are loaded")
        if self._gathers:
            engines = [node for node in cluster.topology.nodes if not node.journal_only]
            self._promote(cluster, [node for node in engines if node.az == engines[0].az])
        if self._application is not None:
            self._application.start(cluster, self._set_phase)
            if self._preloaded is not None and self._application.has_deleted_keys():
                self._preloaded.load()
        self._before_clients(cluster)
        workers.start()
        self._set_phase("waiting for the clients")
        workers.wait_first_acks(FIRST_ACK_TIMEOUT_S * slowness())
        scene = LiveScene(cluster, watch, random.Random(f"live {scenario.name} {self.seed}"), self._timers)
        scene.on_step.add(self._add_step_event)
        record.offset_us = int(time.time() * 1e6) - now_us()
        record.began_us = now_us()
        end_us = record.began_us + scenario.duration_ms * 1000
        scene.is_open = True
        scene.after(0, lambda: self._tick(scene, cluster, workers, end_us))
        self._run_steps(scene, cluster, record, end_us)
        late_us = int(LATE_US_MAX * slowness())
        scene.is_open = False
        if not self._timers.close(late_us / 1e6):
            raise LaunchError(f"a step was still being applied {2 * late_us // 10**6} s after the run's end")
        self._timers.check()
        record.ended_us = now_us()
        if self._steps is not None:
            record.step_outcomes = self._steps.outcomes()
        self._set_phase("ending the clients")
        workers.stop()
        self._count(workers)
        self._heal(cluster, scene, record)
        self._set_phase("reading everything back")
        unread = workers.read_back()
        record.history, record.shard_of = read_log(workers.logs)
        nodes = {f"{node.host}:{node.port}": node.id for node in record.nodes()}
        record.answered_by = {op: nodes[by] for op, by in answered_by(workers.logs).items() if by in nodes}
        record.minority_acked = record.count_minority_acks()
        record.read_node_logs({node: cluster.launcher.readable_log(node) for node in [*cluster.known]})
        changed_keys = self._compare_keys()
        if self._application is not None:
            self._application.finish(cluster, record, self._set_phase)
        if scenario.preload_keys:
            record.extra_checks.append(preload_check(record, scenario.preload_keys, changed_keys))
        if unread and not record.why_unverifiable:  # the program may have given a key another type
            text = f"{unread} keys could not be read back in {FINAL_TIMEOUT_S * slowness():.0f} s"
            record.violations.append(Violation(LIVENESS, "", text))
        self._set_phase("judging")
        self._compare_digests(cluster, record)
        if not record.why_unverifiable:
            record.violations += check_history(record.history, record.clock_skew_us)
        record.violations += [Violation(BUG, node, f"{node} {text}") for node, text in cluster.bugs()]
        if workers.router is not None:
            record.violations += [Violation(BUG, "", f"the router {text}") for text in workers.router.bugs()]
        record.violations += [Violation(BUG, "", text) for text in cluster.commands.crashes]
        record.removed_us = cluster.removed_us
        record.versions = versions(watch.answers)

    def _before_clients(self, cluster: LiveCluster) -> None:
        """Do nothing. A subclass can read the preloaded keys here, while nobody writes."""

    def _run_steps(self, scene: LiveScene, cluster: LiveCluster, record: Record, end_us: int) -> None:
        """Run the scenario's steps until `end_us`, and longer if they are not over by then."""
        app_shard = (lambda: None) if self._application is None else self._application.busiest_shard
        gather = partial(self._gather_primaries, scene, cluster, record)
        self._steps = steps = StepRunner(scene, self.scenario.steps, self.scenario.cluster, app_shard, gather)
        record.steps = steps.done
        scene.after(0, lambda: self._poll_recovery(scene, steps, record))
        steps.start()
        self._set_phase("running")
        scene.run_until(end_us)
        while (not steps.is_over() or cluster.works) and now_us() < end_us + LATE_US_MAX * slowness():
            self._set_phase("waiting for the last steps")
            scene.run_until(now_us() + int(POLL_S * 1e6))

    def _promote(self, cluster: LiveCluster, nodes: Sequence[NodeSpec]) -> None:
        """Make `nodes` primaries. A shard that cannot move keeps its primary, and the result shows that."""
        with cluster.launcher.admin() as admin:
            admin.learn(cluster.topology.nodes)
            for node in {node.shard: node for node in reversed(nodes)}.values():
                with suppress(LaunchError, ConfigError):
                    fail_over(cluster.launcher.reloaded(), admin, node.shard, lambda text: None, to=node.id)

    def _gather_primaries(self, scene: LiveScene, cluster: LiveCluster, record: Record) -> None:
        """Move the primaries that have left the zone of the program's busiest shard back into it, and let the
        program find them. Later steps wait meanwhile, so that they keep their order."""
        app, topology = self._application, cluster.topology
        if app is None:
            return
        home = topology.find(scene.primary_of(APP_ZONE.shard_in(topology, app.busiest_shard())))
        faulty = {node for it in record.faults if it.lasts and it.until_us is None for node in it.nodes}
        usable = [it for it in topology.nodes if home and it.az == home.az and it.id not in faulty]
        current = {
            it.shard: topology.find(scene.primary_of(it.shard)) for it in usable if not it.journal_only
        }
        moving = [
            it for it in usable if not it.journal_only and (now := current[it.shard]) and now.az != it.az
        ]
        if not moving:
            return
        self._add_event(f"moving the primaries of {', '.join(it.shard for it in moving)} to {moving[0].az}")
        self._promote(cluster, moving)
        moved_us, used = now_us(), app.answering_shards(0) & {it.shard for it in moving}
        for _ in Waiter(REDIRECT_S * slowness(), poll_s=POLL_S, clock=time).polls():
            if scene.polled_us > moved_us and used <= app.answering_shards(moved_us):
                break

    def _compare_keys(self) -> str:
        """Describe the preloaded keys that have changed or cannot be read. Returns "" if there are none."""
        try:
            return "" if self._preloaded is None else self._preloaded.describe_differences()
        except AzimuthError as error:
            return str(error)

    def _tick(self, scene: LiveScene, cluster: LiveCluster, workers: Workers, end_us: int) -> None:
        """Update the progress display and restart nodes that have exited on their own. The call reschedules
        itself until the scenario's steps are over."""
        self._count(workers)
        self.view.fraction = min(1.0, 1 - (end_us - now_us()) / 1e3 / self.scenario.duration_ms)
        self.on_change.notify(self.view)
        for node in cluster.topology.nodes:
            cluster.launcher.keep_log(node.id)
        self._supervise(cluster, self._timers)
        if scene.is_open:
            scene.after(int(SUPERVISE_S * 1e6), lambda: self._tick(scene, cluster, workers, end_us))

    def _poll_recovery(self, scene: LiveScene, steps: StepRunner, record: Record) -> None:
        """Record the cluster's recovery time if it has recovered from the scenario's faults. Otherwise
        schedule another check.

        The cluster has recovered when all faults have ended, every shard serves, and all nodes have caught
        up. Clients may still be running at that time.
        """
        over = record.last_fault_us()
        healed = over is not None and not steps.missing() and not record.fault_lasts()
        if over is not None and healed and scene.serving() and scene.caught_up():
            record.recovery_ms = (now_us() - over) // 1000
            return
        scene.watch(lambda: self._poll_recovery(scene, steps, record))

    def _supervise(self, cluster: LiveCluster, timers: Timers) -> None:
        """Restart nodes that exited without being killed by a step, as a process supervisor would."""
        ended = cluster.ended()
        cluster.record_exits()
        for node in ended:
            last = self._restarted.get(node, 0.0)
            has_step = node in cluster.down or timers.is_reserved(node)
            if time.monotonic() - last >= RESTART_PAUSE_S and not has_step:
                self._restarted[node] = time.monotonic()
                try:
                    timers.reserve([node])
                    with timers.blocking():
                        is_restarted = cluster.restart(node)
                    if is_restarted:
                        self._add_event(f"{node} exited and was restarted")
                except (LaunchError, ConfigError) as error:  # for example a full disk; retry later
                    if not cluster.works:
                        self._add_event(f"{node}: {error}")

    def _heal(self, cluster: LiveCluster, scene: LiveScene, record: Record) -> None:
        self._set_phase("healing everything")
        cluster.commands.kill_all()  # their steps are unfinished, and the final checks need fixed members
        cluster.heal_everything()
        began = scene.acted_us = now_us()
        for done in record.steps:
            if done.until_us is None and done.lasts:
                done.until_us = began
        serves_us: int | None = None
        for _ in Waiter(SERVE_TIMEOUT_S * slowness(), poll_s=POLL_S, clock=time).polls():
            self._supervise(cluster, Timers())
            if serves_us is None and scene.serving():
                serves_us = now_us()
            if serves_us is not None and scene.caught_up():
                if record.recovery_ms is None:
                    record.recovery_ms = (now_us() - (record.last_fault_us() or began)) // 1000
                return
        what = "nodes did not catch up" if serves_us is not None else "not every shard serves"
        text = f"{what} {SERVE_TIMEOUT_S * slowness():.0f} s after everything was healed"
        record.violations.append(Violation(LIVENESS, "", text))

    def _compare_digests(self, cluster: LiveCluster, record: Record) -> None:
        for shard in cluster.topology.shards:
            nodes = [node.id for node in shard.nodes if not (node.journal_only or node.joining)]
            for _ in Waiter(DIGEST_TIMEOUT_S * slowness(), poll_s=POLL_S, clock=time).polls():
                found = cluster.admin.digests(nodes)
                if len(found) == len(nodes) and len({reply.offset for reply in found.values()}) == 1:
                    break
            else:
                text = f"{len(found)} of {len(nodes)} replicas answered, at no common offset"
                record.violations.append(Violation(DIVERGED, shard.id, text))
            digests = {str(node): (reply.offset, reply.digest) for node, reply in found.items()}
            record.digests[shard.id] = {node: digest for node, (_, digest) in sorted(digests.items())}
            record.violations += check_digests(shard.id, digests)
        record.replicas_compared = True

    # -- progress ------------------------------------------------------------------------------------------

    def _count(self, workers: Workers) -> None:
        totals = workers.totals()
        self.view.acked, self.view.failed = totals["acked"], totals["failed"]
        self.view.in_doubt = totals["in_doubt"]

    def _add_event(self, text: str) -> None:
        with self._events_lock:
            self.view.events = [*self.view.events, (time.monotonic() - self._began, text)]
            self.on_change.notify(self.view)

    def _add_step_event(self, step: Step, nodes: Sequence[NodeId]) -> None:
        is_on_shard = (
            step.action in OPERATOR_ACTIONS and step.target is not None and step.target.kind == "shard"
        )
        self._add_event(f"{step.action} {step.target if is_on_shard else ' '.join(nodes)}".rstrip())

    def _set_phase(self, text: str) -> None:
        self.view.phase = text
        self.on_change.notify(self.view)


def versions(answers: dict[NodeId, NodeStatus]) -> dict[str, str]:
    from importlib.metadata import version

    from azimuth import __version__

    engines = sorted({answer.engine_version for answer in answers.values() if answer.engine_version})
    return {"azimuth": __version__, "engine": ", ".join(engines), "redis-py": version("redis")}
