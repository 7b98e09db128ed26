"""The process of one command. The command is ordinary blocking code, so it runs in a greenlet, which returns
to the simulator's event loop whenever the command waits."""

import random
from collections.abc import Callable
from functools import partial
from typing import Final

from greenlet import GreenletExit, greenlet  # type: ignore[import-untyped]

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations.waiting import CommandClock
from azimuth.cluster.sim.kernel.config import Interruption, PlannedCommand
from azimuth.cluster.sim.kernel.environment import Environment
from azimuth.cluster.types import NodeId, Subscribers

KILLED: Final = "killed"
PAUSES_US: Final = (30_000, 300_000, 1_000_000, 2_500_000)
# The chances of an interruption at a step that changes something, and at one that only reads.
CHANGE_CHANCE: Final = 0.2
READ_CHANCE: Final = 0.03
INTERRUPTIONS_MAX: Final = 2
SHORT_TIMEOUTS: Final = 0.2  # the factor for random operators, so that their timeouts expire within a run


class CommandProcess(CommandClock):
    """One run of a command, and its clock."""

    def __init__(self, sim: Environment, name: str, planned: PlannedCommand | None = None) -> None:
        self.name = name
        self.interruption = "none" if planned is None else planned.interruption
        self.rng = random.Random(f"command {sim.config.seed} {sim.world.now} {planned and planned.pick}")
        self.began_us = sim.world.now
        self.ended_us = 1 << 62
        self.is_alive = True
        self.error = ""  # why it has ended without success
        self.on_exit = Subscribers[[]]()
        self.on_step = Subscribers[[]]()
        self.on_change = Subscribers[
            [int]
        ]()  # before each new request that changes something, with its number
        self._changes: list[object] = []
        self._sim = sim
        self._greenlet = greenlet(self._run)
        self._interruptions = 0
        self._waits = 0  # identifies the current wait, so that the timer of an earlier one is ignored

    def start(self, command: Callable[[], object]) -> None:
        self._sim.world.after(0, lambda: self._greenlet.switch(command) if self.is_alive else None)

    def _run(self, command: Callable[[], object]) -> None:
        self._sim.trace.event(self.name, "command_started", {})
        try:
            command()
            self._exit("")
        except AzimuthError as error:
            self._exit(str(error))
        except Exception as bug:
            self._sim.on_bug(NodeId(self.name), bug)
            self._exit(repr(bug))

    def _exit(self, error: str) -> None:
        if self.is_alive:
            self.is_alive, self.error, self.ended_us = False, error, self._sim.world.now
            self._sim.trace.event(
                self.name, "command_failed" if error else "command_succeeded", {"error": error}
            )
            self._sim.world.before_due(self.on_exit.notify)

    def kill(self) -> None:
        """End the command like SIGKILL. Its `finally` blocks run, but can take no further step."""
        self._exit(KILLED)
        self._greenlet.throw()

    def step(self, *, is_change: bool = True) -> None:
        """Mark the time just before a request or a change of files, at which the process may be
        interrupted."""
        if not self.is_alive:
            raise GreenletExit
        self.on_step.notify()
        if self.maybe_interrupt("kill", is_change=is_change):
            self.kill()
        if self.maybe_interrupt("pause", is_change=is_change):
            self.sleep(self.draw_pause_us() / 1e6)

    def before_change(self, request: object) -> None:
        """Notify the subscribers of a `request` that is no repetition. They may suspend or kill the
        command."""
        if request not in self._changes:
            self._changes.append(request)
            self.on_change.notify(len(self._changes))

    def maybe_interrupt(self, kind: Interruption, *, is_change: bool) -> bool:
        """Decide and record whether an interruption of this `kind` happens at the current step."""
        if kind != self.interruption or self._interruptions >= INTERRUPTIONS_MAX:
            return False
        if self.rng.random() >= (CHANGE_CHANCE if is_change else READ_CHANCE):
            return False
        self._interruptions += kind != "lost_replies"
        self._sim.trace.event(self.name, f"command_{kind}", {})
        return True

    def draw_pause_us(self) -> int:
        return int(self.rng.choice(PAUSES_US) * self.rng.uniform(0.5, 1.5))

    def waker(self) -> Callable[[], None]:
        """Return a function that ends the next `sleep` early."""
        return partial(self._wake, self._waits + 1)

    def _wake(self, wait: int) -> None:
        if self.is_alive and wait == self._waits:
            self._greenlet.switch()

    def sleep(self, seconds: float, /) -> None:
        if not self.is_alive:
            raise GreenletExit
        self._sim.world.after(int(seconds * 1e6) + 1, self.waker())
        self._waits += 1
        assert self._greenlet.parent is not None
        self._greenlet.parent.switch()

    def monotonic(self) -> float:
        return self._sim.world.now / 1e6

    def unix_ms(self) -> int:
        return self._sim.world.now // 1000

    def slowness(self) -> float:
        return SHORT_TIMEOUTS if self._sim.config.commands and not self._sim.faults_are_permanent else 1.0
