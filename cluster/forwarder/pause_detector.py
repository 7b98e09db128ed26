"""Notices that the node's process was paused, and delays forwarding until the node knows who has left.

A paused node finds old commands in its sockets when it resumes. Their clients may have timed out, retried
elsewhere and written newer values, which the old commands would overwrite. The end of such a connection is
behind its commands, so the node first reads its sockets for a moment without forwarding anything.

Forwarding is allowed until a deadline that a timer keeps extending. The C extension has the same deadline,
because its thread may resume before Python does. It also delays the commands that are in its output buffers.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from azimuth.cluster.front.clients.timers import Timers
from azimuth.cluster.front.clients.work_budget import run_gradually
from azimuth.cluster.front.session.abandonment import WAIT_US_MAX

HOLDS_SHARED_STATE = False

RENEW_US: Final = 50_000
PAUSE_US: Final = WAIT_US_MAX  # a timer that has not run for this long shows that commands may have waited
# The delay is counted in polls, so that a busy event loop and a slow data thread get enough iterations.
POLL_US: Final = 10_000
# Forwarding resumes after some polls without a hangup. They take a third of the pause's time, so that a
# process that is paused again and again still makes progress.
PAUSE_US_PER_POLL: Final = 3 * POLL_US
QUIET_POLLS_MAX: Final = 20
# A short pause halves that number if it follows another before the process has forwarded for `RENEW_US`. The
# process would otherwise never forward. Little input has piled up, because the earlier polls have read it.
SHORT_PAUSE_US: Final = 1_000_000
QUIET_POLLS_MIN: Final = 2
POLLS_MAX: Final = 70  # commands time out after a second


class PauseDetector:
    """The deadline until which a node may forward commands."""

    def __init__(
        self,
        host: Timers,
        on_deadline: Callable[[int], None],
        on_delay_start: Callable[[], None],
        on_delay_over: Callable[[], None],
        has_read_sockets: Callable[[], bool],
    ) -> None:
        """Start the timer. `on_deadline` receives each new deadline, or 0 when forwarding must stop.

        `on_delay_start` is called soon after a pause, and `on_delay_over` just before forwarding resumes.
        `has_read_sockets` returns whether the thread that reads the sockets has run since its last call.
        """
        self._host = host
        self._on_deadline = on_deadline
        self._on_delay_start, self._on_delay_over = on_delay_start, on_delay_over
        self._has_read_sockets = has_read_sockets
        self._alive_us = host.now_us()
        self._is_delaying = self._is_permitted = False
        self._polls = self._last_poll = self._quiet_polls = self._halvings = 0
        self._delayed: dict[Callable[[], None], None] = {}  # an ordered set
        host.call_later(RENEW_US, self._on_timer)

    @property
    def may_forward(self) -> bool:
        if self._is_permitted:
            return True
        return not self._is_delaying and self._host.now_us() - self._alive_us < PAUSE_US

    def maybe_delay(self, retry: Callable[[], None]) -> bool:
        """Return whether forwarding is delayed. If it is, call `retry` when the delay is over."""
        if self.may_forward:
            return False
        self._delayed[retry] = None
        return True

    @contextmanager
    def checked_once(self) -> Iterator[None]:
        """Keep `may_forward` true until the end of the block, if it is true now.

        The dispatch of a large command can take as long as a pause. Without this, the command would be
        delayed again at each attempt.
        """
        before, self._is_permitted = self._is_permitted, self.may_forward
        try:
            yield
        finally:
            self._is_permitted = before

    def check(self) -> bool:
        """Begin the delay if the process has just been paused, and return whether forwarding is delayed."""
        return self._check_at(self._host.now_us())

    def _check_at(self, now_us: int) -> bool:
        if (pause_us := now_us - self._alive_us) >= PAUSE_US:
            polls_left = self._last_poll - self._polls if self._is_delaying else 0
            self._halvings = self._halvings + bool(self._polls) if pause_us < SHORT_PAUSE_US else 0
            quiet_polls = min(pause_us // PAUSE_US_PER_POLL, QUIET_POLLS_MAX)
            self._quiet_polls = max(quiet_polls >> self._halvings, QUIET_POLLS_MIN)
            self._is_delaying = True
            self._alive_us, self._polls, self._last_poll = now_us, 0, max(polls_left, self._quiet_polls)
            self._on_deadline(0)
        return self._is_delaying

    def on_hangup(self) -> None:
        """Extend the delay, because a client has left a command behind and more may follow."""
        if self._is_delaying:
            self._last_poll = max(self._last_poll, min(self._polls + self._quiet_polls, POLLS_MAX))

    def _on_timer(self) -> None:
        now_us = self._host.now_us()  # only once, or a pause between two readings would go unnoticed
        self._check_at(now_us)
        self._alive_us = now_us
        if self._is_delaying and self._polls < self._last_poll:
            if self._polls == 0:
                self._on_delay_start()
            self._polls += self._has_read_sockets()
            self._host.call_later(POLL_US, self._on_timer)
            return
        if self._is_delaying:
            self._on_delay_over()
            self._is_delaying = False
        else:
            self._polls = self._halvings = 0
        self._on_deadline(self._alive_us + PAUSE_US)
        self._host.call_later(RENEW_US, self._on_timer)
        delayed, self._delayed = self._delayed, {}
        run_gradually(self._host, delayed, lambda retry: retry())
