"""The interfaces through which code without I/O reads the time and schedules its work."""

from collections.abc import Callable
from typing import Protocol

HOLDS_SHARED_STATE = False


class Timers(Protocol):
    """The clock and the timers of a node or a router."""

    def now_us(self) -> int: ...
    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None: ...


class Scheduler(Timers, Protocol):
    """The event loop of a node or a router."""

    def call_soon(self, callback: Callable[[], None]) -> None: ...
