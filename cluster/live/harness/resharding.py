"""Moves all slots away from a real shard during a run, and moves them back.

This takes seconds, during which other steps begin, so it has its own thread and admin client. A move that a
fault interrupts is retried, as an operator would do.
"""

import threading
from collections.abc import Iterable
from contextlib import suppress

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.operations.move_slots import Planned, move_slots, plan_rebalance, read_owners
from azimuth.cluster.live.harness.maintenance import retry
from azimuth.cluster.types import ShardId, Slot


class _Stopped(Exception):
    """Raised from the progress callback to abort a slot move that has been cancelled."""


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

        retry(self._launcher, move, until=stopped)
