"""The timer of a router's periodic work.

Ticks take most of an idle router's CPU time, so they are frequent only while something waits for them.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from azimuth.cluster.router.host import RouterHost
from azimuth.cluster.router.poller import POLL_US, URGENT_POLL_US

HOLDS_SHARED_STATE = True

URGENT_TICK_US: Final = URGENT_POLL_US
TICK_US: Final = POLL_US // 4 + 1_000  # so that every fourth tick polls, even if timers are rounded down


class TickTimer:
    """Calls `on_tick` soon, and from then on every `TICK_US`."""

    def __init__(self, host: RouterHost, on_tick: Callable[[], None]) -> None:
        self._host, self._on_tick = host, on_tick
        self._ticked_us = 0
        self._number = 0  # of the next tick; timers cannot be cancelled, so those of earlier ticks do nothing
        self._is_urgent = True
        host.call_soon(partial(self._tick, self._number))

    def hurry(self) -> None:
        """Let the next tick follow the last one after only `URGENT_TICK_US`."""
        if not self._is_urgent:
            self._is_urgent = True
            self._schedule(URGENT_TICK_US)

    def _schedule(self, interval_us: int) -> None:
        delay_us = max(0, self._ticked_us + interval_us - self._host.now_us())
        self._host.call_later(delay_us, partial(self._tick, self._number))

    def _tick(self, number: int) -> None:
        if number != self._number:
            return
        self._number, self._ticked_us, self._is_urgent = number + 1, self._host.now_us(), False
        try:
            self._on_tick()
        finally:
            if not self._is_urgent:
                self._schedule(TICK_US)
