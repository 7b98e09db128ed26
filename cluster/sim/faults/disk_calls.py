"""Kill a node between two calls to its disk, restart it, and cut its power a little later.

A kill leaves the changes that were not synced in the page cache. The next process sees them, and must sync
them before it relies on them. Only a power cut after that reveals a missing sync.

The fault needs no list of kill points. It sees every call of the WAL, the snapshots and the data directory,
and chooses each sequence of two calls at most once. So the rare calls are hit as often as the frequent ones.
"""

import random
from collections.abc import Sequence
from typing import Final

from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo
from azimuth.cluster.sim.faults.triggered import OFF_US
from azimuth.cluster.sim.kernel.config import PlannedFault
from azimuth.cluster.sim.machine.process import Machine, ProcessKilled

KILL_CHANCE: Final = 0.5  # at a place that has not been chosen yet
STARTUP_KILL_CHANCE: Final = 0.1  # lower, so that most starts finish
POWER_CUT_CHANCE: Final = 0.5
POWER_CUT_AFTER_US_MAX: Final = 600_000


class DiskCallKiller:
    """The fault that repeatedly kills the process of one machine."""

    def __init__(self, sim: SimCluster, machine: Machine, rng: random.Random) -> None:
        self._sim = sim
        self._machine = machine
        self._rng = rng
        self._previous = ""
        self._chosen: set[tuple[str, str, bool]] = set()  # two calls, and whether the node was starting
        self._doomed_incarnation = 0
        self._is_stopped = False
        machine.disk.before_call = self._before_call

    def stop(self) -> None:
        self._is_stopped = True
        self._machine.disk.before_call = None

    def _is_due(self, incarnation: int) -> bool:
        """Return whether the fault still lasts, and the machine still runs the process `incarnation`."""
        machine = self._machine
        is_over = self._is_stopped or self._sim.faults_are_permanent
        return not is_over and machine.alive and machine.incarnations == incarnation

    def _before_call(self, call: str, directory: str) -> None:
        machine, incarnation = self._machine, self._machine.incarnations
        following, is_starting = f"{call} in /{directory}", machine.node is None
        place, self._previous = (self._previous, following, is_starting), following
        if place in self._chosen or incarnation == self._doomed_incarnation or not self._is_due(incarnation):
            return
        if self._rng.random() >= (STARTUP_KILL_CHANCE if is_starting else KILL_CHANCE):
            return
        self._chosen.add(place)
        self._doomed_incarnation = incarnation
        text = f"{machine.id} killed between {place[0] or 'idleness'} and {following}"
        if machine.disk.is_instant:  # the call blocks the event loop, which must not continue
            self._sim.trace.fault(text)
            machine.kill_loses = False
            raise ProcessKilled
        self._sim.world.at(machine.disk.cursor, lambda: self._kill(incarnation, text))

    def _kill(self, incarnation: int, text: str) -> None:
        if not self._is_due(incarnation):
            return
        self._sim.trace.fault(text)
        self._sim.trace.marks["killed_between_disk_calls"] += 1
        self._restart(lose_unsynced=False)
        if self._rng.random() < POWER_CUT_CHANCE:
            delay_us = OFF_US + int(POWER_CUT_AFTER_US_MAX * self._rng.random() ** 2)
            self._sim.world.after(delay_us, lambda: self._cut_power(incarnation + 1))

    def _cut_power(self, incarnation: int) -> None:
        if self._is_due(incarnation):
            self._sim.trace.fault(f"power {self._machine.id} after a kill")
            self._restart(lose_unsynced=True)

    def _restart(self, *, lose_unsynced: bool) -> None:
        self._sim.world.after(OFF_US, self._sim.faults.kill([self._machine], lose_unsynced=lose_unsynced))


def kill_between_calls(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Kill each of `machines` repeatedly between two disk calls, until the fault ends."""
    killers = [
        DiskCallKiller(sim, machine, random.Random(f"disk calls {fault.amount} {machine.id}"))
        for machine in machines
    ]

    def stop() -> None:
        for killer in killers:
            killer.stop()

    return stop
