"""Runs the steps of plan.py on a real cluster while clients work. Each step has these phases:

1. Its tasks and faults begin, and snapshots are taken beside them (consistent_cuts.py). A command that exits
   with code 0 must have reached its goal. A task stops at a command that fails or is killed.
2. The cluster is healed. Each stopped task continues by repeating that command. It must finish now.
3. `azimuth status` must list no unfinished operation, and all preloaded keys, users and functions are
   compared, as is a copy from the change feed (feed_copy.py). Then some keys are changed for the next step.

The last step restores a backup (final_restore.py). The run ends at the first step that breaks a rule, because
later goals would depend on that step.
"""

import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Final

from azimuth.cluster.control.local.status import collect
from azimuth.cluster.control.slowness import SystemClock
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.chaos import WORKLOADS
from azimuth.cluster.live.clients.oplog import now_us
from azimuth.cluster.live.clients.workers import Workers
from azimuth.cluster.live.harness.cluster import FaultTools, LiveCluster
from azimuth.cluster.live.harness.result import CommandRun, Record
from azimuth.cluster.live.operations_chaos.consistent_cuts import CutCheck
from azimuth.cluster.live.operations_chaos.feed_copy import FeedCopy
from azimuth.cluster.live.operations_chaos.final_restore import FinalRestore, read_functions
from azimuth.cluster.live.operations_chaos.goals import FIRST_SHARD, ClusterState, NoEvidence
from azimuth.cluster.live.operations_chaos.plan import PASSWORD_FILE, REPLICAS, SHARDS, Command, Plan, Task
from azimuth.cluster.live.scenario_run import LiveRun, LiveScene, StatusWatch
from azimuth.cluster.scenario.result.verdict import Check, Verdict
from azimuth.cluster.scenario.schema import ClusterPart, Scenario, Step
from azimuth.cluster.scenario.steps import StepRunner
from azimuth.cluster.scenario.workloads.base import Setup
from azimuth.cluster.scenario.workloads.users import PASSWORD
from azimuth.cluster.types import ShardId

COMMAND: Final = (sys.executable, "-P", "-m", "azimuth.cli.testing.chaos_command")
COMMAND_S: Final = 900.0  # a rebalance moves a third of the keys
EVIDENCE_S: Final = 90.0  # for the nodes to serve again
REPETITIONS_MAX: Final = 3  # a busy machine causes elections, and another unfinished task may be in the way
STATUS_S: Final = 2.0
POLL_S: Final = 0.2


class RuleBroken(AzimuthError):
    """A command has reported a false success, has crashed or cannot be finished, or data have changed."""


def operations_scenario(seed: int, duration_ms: int, keys: int) -> Scenario:
    """Return the cluster and workloads for an `OperationsRun`, which draws its steps while it runs."""
    has_tls = seed % 2 == 1
    return Scenario(
        name="chaos",
        title=f"Chaos: operations and faults drawn from seed {seed} (users{', TLS' if has_tls else ''})",
        story="Operators change the cluster during random faults. Their commands are killed, overlap, and "
        "use outdated files. No command may lose data or report a false success.",
        duration_ms=duration_ms,
        cluster=ClusterPart(shards=SHARDS + seed // 2 % 2, replicas=REPLICAS),
        setup=Setup(users=True, tls=has_tls),
        workloads=tuple(replace(it, clients=2, ops_per_second=it.ops_per_second // 3) for it in WORKLOADS),
        preload_keys=keys,
    )


class Operator:
    """The executor of tasks, which checks the goal of each command. Tasks may run in several threads."""

    def __init__(self, cluster: LiveCluster, on_end: Callable[[CommandRun], None]) -> None:
        self._cluster = cluster
        self._on_end = on_end
        self._home = cluster.launcher.directory.parent
        self._closed = threading.Event()
        self._old_nodes: set[str] = set()
        self._old_config = b""
        self.last_errors: dict[str, str] = {}  # by command
        (self._home / PASSWORD_FILE).write_text(PASSWORD, encoding="utf-8")

    def close(self) -> None:
        """Kill the running commands, and make their tasks end."""
        self._closed.set()

    def keep_copy_usable(self) -> None:
        """Renew the outdated cluster.toml if its first shard has only one member left. A copy must list a
        running node."""
        nodes = {node.id for node in self._cluster.topology.shards[0].nodes}
        if len(nodes & self._old_nodes) < 2:
            self._old_nodes, self._old_config = {*nodes}, self._cluster.launcher.config_path.read_bytes()

    def observe[T](self, read: Callable[[ClusterState], T]) -> T:
        """Return the result of `read` as soon as the nodes that it needs answer. Raises RuleBroken if they
        do not."""
        waiter = SystemClock().waiter(EVIDENCE_S, poll_s=POLL_S, error=RuleBroken)
        with self._cluster.launcher.reloaded().admin() as admin:
            while True:
                try:
                    return read(ClusterState(self._cluster, self._cluster.statuses(admin, STATUS_S)))
                except NoEvidence as error:
                    if self._closed.is_set():
                        raise
                    waiter.sleep_or_raise("the cluster to serve", str(error))

    def unfinished(self, shard: ShardId | None = None) -> list[str]:
        """Return the operations that `azimuth status` lists as unfinished, in `shard` or anywhere."""
        launcher = self._cluster.launcher.reloaded()
        with launcher.admin() as admin:
            listed = collect(launcher, admin)["unfinished"]
        return [it["description"] for it in listed if shard in (None, it["shard"])]

    def work_on(self, task: Task, *, is_healed: bool) -> None:
        """Run the commands of `task` until one does not succeed, and remove those that did. Raises RuleBroken
        if one succeeds without having reached its goal."""
        while task and not self._closed.is_set():
            command = replace(task[0], kill_after_s=0, runs_twice=False) if is_healed else task[0]
            if not (is_healed and self._has_ended(command)):
                with ThreadPoolExecutor() as pool:
                    twins = [replace(command, is_outdated=True, kill_after_s=0)] * command.runs_twice
                    if not all([*pool.map(self._attempt, [command, *twins])]):
                        return
            del task[0]

    def await_health(self) -> None:
        """Wait until all voters serve. Raises RuleBroken if they do not."""
        self.observe(ClusterState.require_healthy)

    def _has_ended(self, command: Command) -> bool:
        """Return whether a command that is not idempotent was complete, although it did not exit with 0."""
        if command.is_idempotent or self.observe(command.goal):
            return False
        return command.changes_members_of is None or not self.unfinished(command.changes_members_of)

    def _attempt(self, command: Command) -> bool:
        began_us = now_us()
        code, output = self._send(command) if command.is_resp else self._run_process(command)
        error = self.last_errors[str(command)] = output.strip().rpartition("\n")[2] if code > 0 else ""
        outcome = "done" if code == 0 else "killed" if code == -signal.SIGKILL else "failed"
        self._on_end(CommandRun(began_us, now_us(), str(command), outcome, command.is_outdated, error))
        if code not in (0, 1, 3, -signal.SIGKILL) or "this is a bug" in output:
            raise RuleBroken(f"`{command}` crashed with code {code}: {output[-2000:]}")
        if code == 0 and (problem := self.observe(command.goal)):
            raise RuleBroken(f"`{command}` reported success, but {problem}")
        return code == 0

    def _send(self, command: Command) -> tuple[int, str]:
        reply = self.observe(lambda state: state.call(FIRST_SHARD, *command.words))
        return int(isinstance(reply, Exception)), str(reply)

    def _run_process(self, command: Command) -> tuple[int, str]:
        """Run `command`, and return its exit code and standard error. Raises RuleBroken if it hangs."""
        launcher, waiter = self._cluster.launcher, SystemClock().waiter(COMMAND_S, error=RuleBroken)
        with ExitStack() as stack:
            directory = launcher.directory
            if command.is_outdated:
                directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=self._home)))
                (directory / launcher.config_path.name).write_bytes(self._old_config)
            errors = stack.enter_context(tempfile.TemporaryFile())
            options = json.dumps(self._cluster.node_command), str(command.kill_after_s)
            with subprocess.Popen(  # leaving the block closes its input, which kills it
                [*COMMAND, *options, *command.words, "--dir", str(directory)],
                stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=errors, cwd=self._home,
                env={**os.environ, "AZIMUTH_DEBUG": "1"}, start_new_session=True,
            ) as process:  # fmt: skip
                while process.poll() is None and not self._closed.is_set():
                    waiter.sleep_or_raise(f"`{command}` to exit")
            errors.seek(0)
            return process.returncode, errors.read().decode(errors="replace")


class OperationsRun(LiveRun):
    """A live run that begins steps of operations and faults until the scenario's duration has passed."""

    status_poll_s = 0.5  # no fault waits for a condition

    def _fault_tools(self, netns: bool) -> FaultTools:
        return replace(super()._fault_tools(netns), proxy=True, shim=True, frequent_snapshots=True)

    def _run_phases(self, cluster: LiveCluster, workers: Workers, watch: StatusWatch, record: Record) -> None:
        with closing(FeedCopy(cluster, self.seed)) as self._copy:
            super()._run_phases(cluster, workers, watch, record)

    def _before_clients(self, cluster: LiveCluster) -> None:
        self._set_phase("copying the keys for the change feed")
        self._copy.start()
        self._add_event("a copy of the keys follows the change feed")

    def _run_steps(self, scene: LiveScene, cluster: LiveCluster, record: Record, end_us: int) -> None:
        def on_end(run: CommandRun) -> None:
            record.commands.append(run)
            self._add_event(str(run))

        operator, plan = Operator(cluster, on_end), Plan(self.seed, cluster.topology)
        copy = self._copy
        chance, count, problem = random.Random(f"keys {self.seed}"), 0, ""
        cluster.has_operator = True
        cuts = CutCheck(cluster.launcher.directory.parent, cluster.primaries_by_slot, cluster.security)
        with closing(cuts), ThreadPoolExecutor() as pool:
            try:
                while now_us() < end_us:
                    count += 1
                    self._set_phase(f"step {count}")
                    operator.keep_copy_usable()
                    owners = operator.observe(ClusterState.owners)
                    tasks, faults = plan.draw(cluster.topology, owners, cluster.launcher.running())
                    self._add_event(f"step {count}: {' beside '.join(str(task[0]) for task in tasks)}")
                    _Step(scene, cluster, operator, pool).run([*tasks, cuts.task(count)], faults, record)
                    self._compare(operator, plan, chance)
                    self._compare_copy(copy)
                count += 1
                self._restore_backup(_Step(scene, cluster, operator, pool), operator, cluster, record)
                self._compare_copy(copy)
            except RuleBroken as error:
                problem = f"step {count}: {error}"
            finally:
                copy.close()
                operator.close()
        what = "every command reaches its goal and keeps all data"
        found = problem or f"{len(record.commands)} commands in {count} steps"
        record.extra_checks.append(
            Check("operations", what, Verdict.BROKEN if problem else Verdict.HELD, found)
        )
        verdict = Verdict.HELD if copy.comparisons else Verdict.NOT_VERIFIED
        found = f"{copy.changes:,} changes, {copy.comparisons} comparisons"
        record.extra_checks.append(Check("feed", "the change feed gives a copy of all data", verdict, found))

    def _compare_copy(self, copy: FeedCopy) -> None:
        try:
            was_compared = copy.compare()
        except AzimuthError as error:
            raise RuleBroken(f"the copy from the change feed is wrong: {error}") from None
        self._add_event(
            "the copy from the change feed has the cluster's data"
            if was_compared
            else "the logs no longer reached back to the change feed's position, so the keys were copied anew"
        )

    def _restore_backup(self, step: _Step, operator: Operator, cluster: LiveCluster, record: Record) -> None:
        """Raise RuleBroken unless a backup of the cluster restores to the expected keys and functions."""
        assert self._preloaded is not None
        self._set_phase("restoring a backup")
        backup = FinalRestore(cluster.launcher.directory.parent)
        step.run([backup.task()], (), record)
        if problem := backup.describe_differences(self._preloaded, operator.observe(read_functions)):
            raise RuleBroken(f"the restore of the last snapshot is wrong: {problem}")
        self._add_event("a snapshot restores all keys and functions with only the newest master key")

    def _compare(self, operator: Operator, plan: Plan, chance: random.Random) -> None:
        """Raise RuleBroken unless all keys, users and functions are as expected. Then change some keys."""
        assert self._preloaded is not None
        for problem in filter(
            None, [self._compare_keys(), *map(operator.observe, plan.lasting_goals.values())]
        ):
            raise RuleBroken(problem)
        self._add_event(f"all {self._preloaded.count:,} keys are as expected")
        self._preloaded.change_some(chance)


class _Step:
    """The execution of one step, until its tasks are finished and the cluster is healthy."""

    def __init__(
        self, scene: LiveScene, cluster: LiveCluster, operator: Operator, pool: ThreadPoolExecutor
    ) -> None:
        self._scene = scene
        self._cluster = cluster
        self._operator = operator
        self._pool = pool

    def run(self, tasks: Sequence[Task], faults: Sequence[Step], record: Record) -> None:
        operator = self._operator
        self._run_with_faults(tasks, faults, record)
        for task in filter(None, [*tasks] * REPETITIONS_MAX):
            self._heal()
            self._wait((repetition := self._pool.submit(operator.work_on, task, is_healed=True)).done)
            repetition.result()
        for command in (str(task[0]) for task in tasks if task):
            raise RuleBroken(f"repeating `{command}` does not finish it: {operator.last_errors[command]}")
        self._heal()
        waiter = SystemClock().waiter(EVIDENCE_S, poll_s=POLL_S, error=RuleBroken)
        while unfinished := operator.unfinished():
            waiter.sleep_or_raise("`azimuth status` to list no operation", "; ".join(unfinished))

    def _run_with_faults(self, tasks: Sequence[Task], faults: Sequence[Step], record: Record) -> None:
        runner = StepRunner(self._scene, faults, record.scenario.cluster)
        runner.start()
        attempts = [self._pool.submit(self._operator.work_on, task, is_healed=False) for task in tasks]
        self._wait(runner.is_over)
        record.steps += runner.done
        record.step_outcomes += runner.outcomes()
        record.scenario = replace(record.scenario, steps=(*record.scenario.steps, *faults))
        self._cluster.correct_wall_clocks()
        running = dict(zip(attempts, tasks, strict=True))
        while running:
            self._wait(lambda: any(attempt.done() for attempt in running))
            attempt = next(it for it in running if it.done())
            attempt.result()
            if running.pop(attempt):
                self._cluster.heal_everything()  # another task may need nodes that this one has left stopped

    def _wait(self, is_over: Callable[[], bool]) -> None:
        """Run the scene's timers until `is_over` returns True."""
        while not is_over():
            self._scene.run_until(now_us() + int(POLL_S * 1e6))

    def _heal(self) -> None:
        """Start all nodes, and wait until the voters of every shard with slots serve."""
        self._cluster.heal_everything()
        self._wait((healthy := self._pool.submit(self._operator.await_health)).done)
        healthy.result()
