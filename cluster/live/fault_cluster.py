"""The pytest plugin's cluster for sessions that use `azimuth_fault`.

Its nodes run behind the link proxy and under the disk and clock shim of a live scenario run. A fault is a
step of a scenario file: the same parser checks it, and the same code applies it.
"""

import random
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any, Final

from azimuth.cluster.control.local.processes import uninterrupted
from azimuth.cluster.control.local.status import has_caught_up
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.errors import AzimuthError, ConfigError, shown
from azimuth.cluster.live.clients.oplog import now_us
from azimuth.cluster.live.fixture_cluster import AzimuthCluster, wait_until
from azimuth.cluster.live.harness.cluster import FaultTools, LiveCluster, why_not
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.live.scenario_run import LiveScene, StatusWatch
from azimuth.cluster.scenario.document import parse_document
from azimuth.cluster.scenario.effects import REPAIRS, StepDone, Undo
from azimuth.cluster.scenario.schema import (
    ACTIONS,
    APP,
    CHANGES_NODES,
    DURATION_MS_MAX,
    KEY_PREFIX,
    MOVES_SLOTS,
    Options,
    Scenario,
    Step,
)
from azimuth.cluster.scenario.steps import StepRunner
from azimuth.cluster.scenario.workloads.base import Setup
from azimuth.cluster.system.valkey.modules import find_modules

# Most operations would change the cluster that all tests share.
FAULTS: Final = tuple(
    action for action in ACTIONS if action not in (*REPAIRS, *MOVES_SLOTS, *CHANGES_NODES, "interrupt")
)
TIMING_KEYS: Final = frozenset({"at_ms", "when", "after_ms", "for_ms", "repeat", "every_ms", "optional"})
TIMER_INTERVAL_S: Final = 0.01


class FaultHadNoEffect(AzimuthError):
    """A fault changed nothing, so a test that passes would prove nothing about it."""


def scenario_with(shards: int, steps: list[dict[str, Any]]) -> Scenario:
    """Return a scenario for a cluster of `shards` shards. Raises ConfigError if a step is invalid."""
    document = {
        "title": "pytest",
        "story": "The tests are the workload.",
        "duration_ms": DURATION_MS_MAX,
        "cluster": {"shards": shards},
        "workloads": [{"kind": "register", "clients": 1, "ops_per_second": 1, "keys": 1}],  # never started
        "steps": steps,
    }
    try:
        return parse_document(document, "pytest")
    except ConfigError as error:
        raise ConfigError(
            str(error).partition(": ")[2]
        ) from None  # without the line, which is not the user's


def fault_step(shards: int, action: str, target: str | None, options: Mapping[str, object]) -> Step:
    """Return the scenario step for a fault. An option may end in "_", as `from_` must. Raises ConfigError if
    the fault is invalid or impossible here."""
    if action not in FAULTS:
        raise ConfigError(f"no fault {shown(action)}; there are {', '.join(FAULTS)}")
    if TIMING_KEYS & options.keys() or target == "each_az":
        raise ConfigError("a fault happens once and lasts for its `with` block; leave its timing out")
    keys = {key.removesuffix("_"): value for key, value in options.items()}
    table = {"at_ms": 0, "action": action, **({} if target is None else {"target": target}), **keys}
    (step,) = scenario_with(shards, [table]).steps
    if (reason := why_not(step, durability="journal", netns=False)) is not None:
        raise ConfigError(f"{action}: {reason}, which only `azimuth scenario run` has")
    if step.options.silent and (action == "isolate" or step.is_on_router):
        raise ConfigError("in a test, only kill and power_cut can be silent, and only on nodes")
    if any(target.selector == APP for target in step.targets):
        raise ConfigError(f"only `azimuth scenario run` knows the shard of `{APP}`; give {KEY_PREFIX}KEY")
    return step


class FaultCluster(AzimuthCluster):
    """An `AzimuthCluster` into which all faults of scenario files can be injected."""

    def __init__(self) -> None:
        super().__init__()
        self._cleanup = ExitStack()
        self._scene_lock = threading.Lock()  # the scene's timers run in their own thread
        self._closing = threading.Event()
        self._active_faults = 0

    def _create(self, options: UpOptions, hosts: Mapping[str, str]) -> None:
        modules = tuple(map(str, find_modules(options.modules)))
        setup = Setup(plain=bool(options.plain), tls=bool(options.tls), modules=modules)
        scenario = replace(scenario_with(options.shards or 1, []), setup=setup)
        tools = FaultTools(proxy=True, shim=True)
        self._live = LiveCluster(scenario, self.directory, durability="journal", tools=tools, seed=1)
        self._launcher = self._live.launcher
        self._cleanup.callback(self._live.close)
        self._live.up(lambda text: None)
        self._watch = StatusWatch(self._live)
        self._watch.start()
        self._cleanup.callback(self._watch.end)
        self._scene = LiveScene(self._live, self._watch, random.Random(1))
        self._scene.is_open = True
        timers = threading.Thread(target=self._run_timers, name="fault-timers", daemon=True)
        timers.start()
        self._cleanup.callback(timers.join)
        self._cleanup.callback(self._closing.set)

    def _start_router(self) -> TemporaryRouter:
        self._live.routers.append(router := super()._start_router())
        return router

    def _run_timers(self) -> None:
        """Run the callbacks that faults have scheduled, such as the stalls of a slow engine."""
        while not self._closing.wait(TIMER_INTERVAL_S):
            with self._scene_lock:
                self._scene.run_until(now_us() + 1000)

    def close(self) -> None:
        with uninterrupted(), ExitStack() as undo:  # runs in reverse order, even if a step fails
            undo.callback(super().close)
            undo.callback(self._cleanup.close)

    @contextmanager
    def fault(self, action: str, target: str | None = None, **options: object) -> Iterator[list[str]]:
        """Inject a fault for the duration of the `with` block, and yield the ids of its nodes.

        The end of the outermost block also repairs the cluster. Raises ConfigError if the fault is invalid,
        and FaultHadNoEffect if it changed nothing.
        """
        step = fault_step(len(self.shards), action, target, options)
        if step.is_on_router and self.router is None:
            raise ConfigError("the cluster has no router; run pytest with --azimuth-router")
        if not self._active_faults:
            self._await_new_statuses()
        if step.options.silent:
            with self._fault_block(), self._silent_kill(step) as nodes:
                yield nodes
            return
        with self._fault_block(), ExitStack() as end:
            with self._scene_lock:
                done, undo = StepRunner(self._scene, (), self._live.scenario.cluster).apply(step)
            end.callback(self._end_fault, done, undo)
            wait_until(lambda: not (done.is_running and done.why_no_effect), f"{action} has begun")
            if done.why_no_effect:
                raise FaultHadNoEffect(f"{action} had no effect: {done.why_no_effect}")
            yield list(done.nodes)

    @contextmanager
    def _silent_kill(self, step: Step) -> Iterator[list[str]]:
        """Pause the nodes of a `kill` or `power_cut` for the `with` block, and then kill and restart them."""
        with self._scene_lock:
            pause = replace(step, action="pause", options=Options())
            done, _ = StepRunner(self._scene, (), self._live.scenario.cluster).apply(pause)
        if done.why_no_effect:
            raise FaultHadNoEffect(f"{step.action} had no effect: {done.why_no_effect}")

        def restart() -> None:
            self._live.kill(done.nodes, lose_unsynced=step.options.lose_unsynced)()

        with self._dead(done.nodes, restart, silent=True):
            yield list(done.nodes)

    def _await_new_statuses(self) -> None:
        """Wait for a poll that began after this call, so that a target such as `primary:0001` is current."""
        for _ in range(2):
            seen = self._watch.answers
            wait_until(lambda: self._watch.answers is not seen, "the nodes report their status")  # noqa: B023

    def _end_fault(self, done: StepDone, undo: Undo) -> None:
        wait_until(lambda: not done.is_running, f"{done.step.action} has finished")
        with self._scene_lock:
            undo()

    @contextmanager
    def _fault_block(self) -> Iterator[None]:
        """Count a fault as active, and repair the cluster when the last one has ended."""
        self._active_faults += 1
        try:
            yield
        finally:
            self._active_faults -= 1
            if not self._active_faults:
                self.repair()

    @contextmanager
    def az_down(self, az: str, *, silent: bool = False) -> Iterator[str]:
        with self._fault_block(), super().az_down(az, silent=silent):
            yield az

    def _restart_az(self, az: str) -> None:
        self.start_az(az)  # other faults may still last; the outermost block waits for the cluster

    def reset(self) -> None:
        """Also correct the nodes' clocks, and restart the random choices of targets."""
        self._scene.chance.seed(1)
        self._live.correct_wall_clocks()
        super().reset()

    def kill_az(self, az: str) -> None:
        self._live.kill(self._launcher.nodes_of_az(az), lose_unsynced=False)

    def start_az(self, az: str) -> None:
        self._live.start(self._launcher.nodes_of_az(az))

    def repair(self) -> None:
        """End all faults, and wait until all nodes have caught up with their primaries."""
        wait_until(lambda: not self._live.works, "maintenance has finished")
        targets: dict[str, int] = {}  # by shard: the offset that its replicas must reach

        def is_repaired() -> bool:
            with self._scene_lock:
                self._live.heal_everything()  # again each time: a node may still exit because of a fault
            return has_caught_up(self._overview(), targets)

        wait_until(is_repaired, "all nodes have caught up")

    def replace_node(self, node: str) -> str:
        raise ConfigError(
            "replace_node is not possible in a pytest session that uses `azimuth_fault`, because faults "
            "would not reach the new node; run these tests separately"
        )
