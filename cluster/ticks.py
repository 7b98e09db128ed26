"""Tick scheduling: a node ticks at the normal interval while it has work, and only as often as heartbeats
when idle.

A tick is cheap, but a hundred per second on every node would be most of an idle cluster's CPU use. Quiescence
ends on any event that the node would otherwise handle too late: a message, a write to persist, a client that
starts to wait, or the C extension returning the log.
"""

from collections.abc import Callable, Iterable
from typing import Protocol


class Ticking(Protocol):
    """The methods that a node provides to its tick timer (`Ticks`)."""

    def on_tick(self, quiesced_us: int = 0) -> None:
        """Advance the node's timers. `quiesced_us` is how long this tick was deliberately delayed."""
        ...

    def quiesce_us(self) -> int:
        """Return how many microseconds the next tick may be delayed while the node is idle, or 0 to tick as
        usual. An incoming message or a disk write ends the delay early."""
        ...


class Timer(Protocol):
    def cancel(self) -> None: ...


class Ticks:
    """The timer that calls a node's `on_tick` periodically, and less often while the node is idle."""

    def __init__(
        self,
        node: Ticking,
        tick_us: int,
        now_us: Callable[[], int],
        call_later: Callable[[int, Callable[[], None]], Timer],
    ) -> None:
        """Prepare the timer. Ticking starts with the first call to `tick`."""
        self._node = node
        self._tick_us = tick_us
        self._now_us = now_us
        self._call_later = call_later
        self._last_us = now_us()
        self._quiesce_us = 0  # the delay that the node allowed at the last tick
        self._is_quiescent = False
        self._timer: Timer | None = None

    def tick(self) -> None:
        self._last_us = self._now_us()
        self._node.on_tick(self._quiesce_us)
        self._quiesce_us = self._node.quiesce_us()
        self._wait(self._quiesce_us)

    def before_messages(self, messages: Iterable[object]) -> None:
        """Tick now if the node has been skipping ticks while idle. Call this before delivering `messages`.

        A Raft message may reset the election timer. A later tick would then add the idle time to the timer
        that was just reset, and could trigger an election.
        """
        is_overdue = self._is_quiescent and self._now_us() - self._last_us >= self._tick_us
        if is_overdue and any(getattr(message, "needs_tick", True) for message in messages):
            self.tick()

    def end_quiescence(self) -> None:
        """Return to the normal tick interval if ticks are being skipped because the node was idle."""
        if self._is_quiescent:
            self._quiesce_us = min(self._quiesce_us, self._now_us() - self._last_us)
            self._wait(0)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _wait(self, quiesce_us: int) -> None:
        self.stop()
        self._is_quiescent = quiesce_us > self._tick_us
        self._timer = self._call_later(max(self._tick_us, quiesce_us), self.tick)
