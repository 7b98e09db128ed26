"""Moves all slots away from a real shard during a run, and moves them back.

It takes seconds, in which other steps begin: so it has a thread, and asks nodes by a client of its own. What
a fault interrupts is tried again, as an operator would.
"""

import threading
from collections.abc import Iterable
from contextlib import suppress

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.operations.move_slots import Planned, move_slots, plan_rebalance, read_owners
from azimuth.cluster.live.harness.maintenance import insist
from azimuth.cluster.types import ShardId, Slot


class _Stopped(Exception):
    """Something else is to be done now."""


class Emptying:
    def __init__(self, launcher: Launcher, shard: ShardId) -> None:
        self._launcher = launcher
        self._stopped = threading.Event()
        with launcher.admin() as client:
            owners = read_owners(launcher, client)
        away = plan_rebalance(owners, [shard])
        self._back = [Planned(tuple(owners.slots_of(shard)), shard, shard)]
        self._thread = self._begin(away, self._stopped)

    def come_back(self) -> None:
        self._stopped.set()
        self._thread = self._begin(self._back, threading.Event(), after=self._thread)

    def _begin(
        self, planned: Iterable[Planned], stopped: threading.Event, after: threading.Thread | None = None
    ) -> threading.Thread:
        def work() -> None:
            if after is not None:
                after.join()
            for each in planned:
                self._move(each, stopped)

        thread = threading.Thread(target=work, name="resharding", daemon=True)
        thread.start()
        return thread

    def _move(self, planned: Planned, stopped: threading.Event) -> None:
        slots = [Slot(slot) for first, last in planned.slots for slot in range(first, last + 1)]

        def on_progress(done: int, total: int) -> None:
            if stopped.is_set():
                raise _Stopped

        def move() -> None:
            with suppress(_Stopped), self._launcher.admin() as client:
                move_slots(self._launcher, client, slots, planned.to, 0, on_progress)

        insist(self._launcher, move, until=stopped)
