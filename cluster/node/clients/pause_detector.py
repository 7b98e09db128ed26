"""Notices that the node's process was paused, and delays forwarding until the node knows who has left.

A paused node finds old commands in its sockets when it resumes. Their clients may have timed out, retried
elsewhere and written newer values, which the old commands would overwrite. The end of such a connection is
behind its commands, so the node first reads its sockets for a moment without forwarding anything.

Forwarding is allowed until a deadline that a timer keeps extending. The C extension has the same deadline,
because its thread may resume before Python does. It also delays the commands that are in its output buffers.
"""

from collections.abc import Callable
from typing import Final, Protocol

from azimuth.cluster.front.session.abandonment import WAIT_US_MAX

RENEW_US: Final = 50_000
PAUSE_US: Final = WAIT_US_MAX  # a timer that has not run for this long shows that commands may have waited
# The delay is counted in timer calls, so that a busy event loop still gets enough iterations.
POLL_US: Final = 10_000
QUIET_POLLS: Final = 20  # without a hangup, before forwarding resumes
POLLS_MAX: Final = 70  # commands time out after a second


class Timers(Protocol):
    """The clock and the timers of a node or a router."""

    def now_us(self) -> int: ...
    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None: ...


class PauseDetector:
    """The deadline until which a node may forward commands."""

    def __init__(
        self,
        host: Timers,
        on_deadline: Callable[[int], None],
        on_delay_start: Callable[[], None],
        on_delay_over: Callable[[], None],
    ) -> None:
        """Start the timer. `on_deadline` receives each new deadline, or 0 when forwarding must stop.
        The other two are called soon after a pause, and just before forwarding resumes."""
        self._host = host
        self._on_deadline = on_deadline
        self._on_delay_start, self._on_delay_over = on_delay_start, on_delay_over
        self._alive_us = host.now_us()
        self._is_delaying = False
        self._polls = self._last_poll = 0
        host.call_later(RENEW_US, self._on_timer)

    @property
    def may_forward(self) -> bool:
        return not self._is_delaying and self._host.now_us() - self._alive_us < PAUSE_US

    def check(self) -> bool:
        """Begin the delay if the process has just been paused, and return whether forwarding is delayed."""
        now_us = self._host.now_us()
        if now_us - self._alive_us >= PAUSE_US:
            self._is_delaying = True
            self._alive_us, self._polls, self._last_poll = now_us, 0, QUIET_POLLS
            self._on_deadline(0)
        return self._is_delaying

    def on_hangup(self) -> None:
        """Extend the delay, because a client has left a command behind and more may follow."""
        self._last_poll = min(self._polls + QUIET_POLLS, POLLS_MAX)

    def _on_timer(self) -> None:
        self.check()
        self._alive_us = self._host.now_us()
        if self._is_delaying and self._polls < self._last_poll:
            if self._polls == 0:
                self._on_delay_start()
            self._polls += 1
            self._host.call_later(POLL_US, self._on_timer)
            return
        if self._is_delaying:
            self._on_delay_over()
            self._is_delaying = False
        self._on_deadline(self._alive_us + PAUSE_US)
        self._host.call_later(RENEW_US, self._on_timer)
