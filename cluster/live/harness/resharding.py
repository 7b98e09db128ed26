"""Moves all slots away from a real shard during a run, and moves them back.

This takes seconds, during which other steps begin, so it has its own thread and admin client. A move that a
fault interrupts is retried, as an operator would do.
"""

import threading
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.live.harness.maintenance import retry
from azimuth.cluster.operations.move_slots import (
    Planned,
    move_slots,
    read_owners,
    rebalance_slots,
)
from azimuth.cluster.sim.scenario.effects import Progress
from azimuth.cluster.types import ShardId


class _Stopped(Exception):
    """Raised from the progress callback to abort a slot move that has been cancelled."""


class Emptying:
    """A move of all slots of `shard` to the other shards, in a background thread."""

    def __init__(self, launcher: Launcher, shard: ShardId) -> None:
        self._launcher = launcher
        self._shard = shard
        self._stopped = threading.Event()
        self._back: list[Planned] = []
        self._has_effect = self._is_finished = False
        self._thread = _start_thread(self._move_away)

    def progress(self) -> Progress:
        return Progress(self._has_effect, self._is_finished)

    def come_back(self) -> None:
        """Stop the move, and start moving the slots back."""
        away = self._thread
        self._stopped.set()

        def move_back() -> None:
            away.join()
            for each in self._back:
                retry(self._launcher, partial(self._move, each, _ignore_progress), until=threading.Event())

        self._thread = _start_thread(move_back)

    def _move_away(self) -> None:
        def plan() -> None:
            with self._launcher.admin() as client:
                owners = read_owners(self._launcher, client)
            self._back = [Planned(tuple(owners.slots_of(self._shard)), self._shard, self._shard)]

        def empty() -> None:
            rebalance_slots(self._launcher, [self._shard], 0, lambda *_: nullcontext(self._on_progress))

        with suppress(_Stopped):
            retry(self._launcher, plan, until=self._stopped)
            retry(self._launcher, empty, until=self._stopped)
        self._is_finished = True

    def _on_progress(self, done: int, total: int) -> None:
        self._has_effect = self._has_effect or done > 0
        if self._stopped.is_set():
            raise _Stopped

    def _move(self, planned: Planned, on_progress: Callable[[int, int], None]) -> None:
        with self._launcher.admin() as client:
            move_slots(self._launcher, client, planned.slots, planned.to, 0, on_progress)


def _ignore_progress(done: int, total: int) -> None:
    """Do nothing. The move back is not part of a step's outcome."""


def _start_thread(work: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=work, name="resharding", daemon=True)
    thread.start()
    return thread
