"""When a node ticks: every tick length while anything is under way, else as often as heartbeats come.

A tick costs little, but a hundred a second on each node of a laptop are most of what an idle cluster does.
What a node that rests would not notice in time ends the rest: a message, anything it has to persist, a
client that begins to wait, and a log that comes back from the core in C.
"""

from collections.abc import Callable
from typing import Protocol


class Ticking(Protocol):
    """The part of a node that this is about."""

    def on_tick(self, quiesced_us: int = 0) -> None:
        """Time has passed; `quiesced_us`: so much more than usual was meant to."""
        ...

    def quiesce_us(self) -> int:
        """How long the next tick may wait, if nothing is heard and nothing persisted; 0: as long as usual."""
        ...


class Timer(Protocol):
    def cancel(self) -> None: ...


class Ticks:
    def __init__(
        self,
        node: Ticking,
        tick_us: int,
        now_us: Callable[[], int],
        call_later: Callable[[int, Callable[[], None]], Timer],
    ) -> None:
        """The first tick comes with the first call of `tick`."""
        self._node = node
        self._tick_us = tick_us
        self._now_us = now_us
        self._call_later = call_later
        self._last_us = now_us()
        self._quiesce_us = 0  # that was granted at the last tick
        self._rests = False
        self._timer: Timer | None = None

    def tick(self) -> None:
        self._last_us = self._now_us()
        self._node.on_tick(self._quiesce_us)
        self._quiesce_us = self._node.quiesce_us()
        self._wait(self._quiesce_us)

    def before_message(self) -> None:
        """Call before a node hears something: what is said now was not known all the time before."""
        if self._rests and self._now_us() - self._last_us >= self._tick_us:
            self.tick()

    def end_quiescence(self) -> None:
        if self._rests:
            self._quiesce_us = min(self._quiesce_us, self._now_us() - self._last_us)
            self._wait(0)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _wait(self, quiesce_us: int) -> None:
        self.stop()
        self._rests = quiesce_us > self._tick_us
        self._timer = self._call_later(max(self._tick_us, quiesce_us), self.tick)
