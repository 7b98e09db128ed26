"""Starts simulated commands, and repeats one that must succeed."""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.operations.topology_refresh import using_real_topology
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.invariants.operations import OperationCheck
from azimuth.cluster.sim.operators.platform import Directory, SimPlatform
from azimuth.cluster.sim.operators.process import CommandProcess
from azimuth.cluster.types import Subscribers

RETRY_US: Final = 100_000
Operation = Callable[[SimPlatform], object]


def ignore(*progress: object) -> None:
    """Discard a command's progress report."""


class Operators:
    """All commands of one run."""

    def __init__(self, sim: SimCluster) -> None:
        self.sim = sim
        self.check = OperationCheck(sim)
        self.directory = Directory("operator", sim.topology, started=set(sim.machines))  # where `up` ran
        self.jobs: list[Job] = []
        self._processes: list[CommandProcess] = []

    def start(self, process: CommandProcess, name: str, operation: Operation, directory: Directory) -> None:
        """Run `operation` once in `process`, as the CLI runs the command `name`, such as "shard add"."""
        platform = SimPlatform(self.sim, self.check, directory, process)
        platform.command = name

        def command() -> None:
            with using_real_topology(platform, name, ignore):
                operation(platform)

        self._processes.append(process)
        process.start(command)

    def run(self, name: str, operation: Operation, directory: Directory | None = None) -> Job:
        """Run `operation` as the command `name`, and repeat it until it succeeds."""
        self.jobs.append(job := Job(self, name, operation, directory or self.directory))
        return job

    def kill_all(self) -> None:
        for job in self.jobs:
            job.kill()
        while self._processes:
            self._processes.pop().kill()


class Job:
    """A command that is repeated until it succeeds or is killed."""

    def __init__(self, operators: Operators, name: str, operation: Operation, directory: Directory) -> None:
        self.name = name
        self.is_running = True
        self.is_done = False  # it has succeeded
        self.error = ""  # of the last attempt
        self.on_done = Subscribers[[]]()
        self._operators, self._operation, self._directory = operators, operation, directory
        self._attempt()

    def _attempt(self) -> None:
        if self.is_running:
            self._process = CommandProcess(self._operators.sim, self.name)
            self._process.on_exit.add(self._on_exit)
            self._operators.start(self._process, self.name, self._operation, self._directory)

    def _on_exit(self) -> None:
        self.error = self._process.error
        if self.error:
            self._operators.sim.world.after(RETRY_US, self._attempt)
        else:
            self.is_running, self.is_done = False, True
            self.on_done.notify()

    def kill(self) -> None:
        self.is_running = False
        self._process.kill()
