"""A pool of worker processes for sweeps. Each gets one task at a time, and closing the pool kills them all.

`concurrent.futures` does not fit: its workers share pipes, so they outlive a killed parent, and they also
receive the terminal's Ctrl-C. Here each worker has its own pipes and exits when they close. It also has its
own process group, so only the parent receives Ctrl-C. The parent then kills the workers, since a partial run
is useless.

A pool can set its workers' PYTHONHASHSEED, to check that a seed's result does not depend on it.
"""

import os
import pickle
import selectors
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, Self

from azimuth.cli.sim.worker import Task
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.sim.sweep import Summary

WORKER_COMMAND: Final = (sys.executable, "-P", "-m", "azimuth.cli.sim.worker")
SAVE_TIMEOUT_S: Final = 60  # for a worker to write its counters


class Worker:
    def __init__(self, command: Sequence[str], hash_seed: int | None) -> None:
        environment = dict(os.environ)
        if hash_seed is not None:
            environment["PYTHONHASHSEED"] = str(hash_seed)
        self.task: Task | None = None
        self.process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, process_group=0,
            stderr=None if os.environ.get("AZIMUTH_DEBUG") else subprocess.DEVNULL,
        )  # fmt: skip

    def begin(self, task: Task) -> None:
        self.task = task
        assert self.process.stdin is not None
        try:
            self.process.stdin.write(pickle.dumps(task))
            self.process.stdin.flush()
        except BrokenPipeError:
            raise self._ended() from None

    def finish(self) -> Summary:
        """Wait for the worker process to finish its simulation, and return the summary of that run. Raises
        AzimuthError if the process has exited."""
        assert self.process.stdout is not None
        try:
            answer: Summary = pickle.load(self.process.stdout)
        except EOFError, pickle.UnpicklingError:
            raise self._ended() from None
        self.task = None
        return answer

    def _ended(self) -> AzimuthError:
        code = self.process.wait()
        how = f"was ended by {signal.Signals(-code).name}" if code < 0 else f"ended with exit code {code}"
        seed = self.task[0] if self.task is not None else "none"
        return AzimuthError(f"the process that ran seed {seed} {how} (AZIMUTH_DEBUG=1 shows why)")


class Pool:
    """A pool of simulator processes. Use it as `with Pool(jobs) as pool: for summary in pool.run(tasks):
    …`"""

    def __init__(
        self, jobs: int, *, hash_seed: int | None = None, coverage_command: Sequence[str] = ()
    ) -> None:
        """Create a pool of at most `jobs` workers. `coverage_command` replaces their usual command."""
        self._coverage_command = coverage_command
        self._jobs = jobs
        self._hash_seed = hash_seed
        self._workers: list[Worker] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: Any) -> None:
        """Kill and reap all workers, busy or not. Workers that measure coverage first save their counters."""
        try:
            if self._coverage_command:
                self._terminate_workers()
        finally:
            self._kill_workers()

    def _terminate_workers(self) -> None:
        for worker in self._workers:
            worker.process.terminate()
        for worker in self._workers:
            with suppress(subprocess.TimeoutExpired):
                worker.process.wait(SAVE_TIMEOUT_S)

    def _kill_workers(self) -> None:
        for worker in self._workers:
            worker.process.kill()
        for worker in self._workers:
            worker.process.wait()
            for pipe in (worker.process.stdin, worker.process.stdout):
                try:
                    if pipe is not None:
                        pipe.close()
                except BrokenPipeError:
                    pass  # the last task was still in the write buffer
        self._workers.clear()

    def run(self, tasks: Iterable[Task]) -> Iterator[Summary]:
        """Run the simulations `tasks` in the worker processes, and yield the summary of each as it finishes.

        The summaries are in task order only if the pool has a single worker.
        """
        waiting = iter(tasks)
        with selectors.DefaultSelector() as selector:
            for task in waiting:
                worker = Worker(self._coverage_command or WORKER_COMMAND, self._hash_seed)
                self._workers.append(worker)
                assert worker.process.stdout is not None
                selector.register(worker.process.stdout, selectors.EVENT_READ, worker)
                worker.begin(task)
                if len(self._workers) == self._jobs:
                    break
            while any(worker.task is not None for worker in self._workers):
                for key, _ in selector.select():
                    summary = key.data.finish()
                    if (following := next(waiting, None)) is not None:
                        key.data.begin(following)
                    yield summary
