"""Polling with a timeout, for commands that wait for nodes, processes or files.

A wait checks its condition first, so it succeeds even with a timeout of 0, and checks it once more at the
deadline. A `Waiter` uses its timeout as given, and `CommandClock.waiter` lengthens it on a slow machine.

    waiter = platform.clock.waiter(60, error=LaunchError, advice="see `azimuth status`")
    while late := find_late_nodes():
        waiter.sleep_or_raise("the replicas to catch up", last_seen=describe(late))

Periodic work and pacing have no condition and no deadline, and do not use this module.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from itertools import count
from typing import Final, Protocol

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations.progress import Progress

POLL_S: Final = 0.05
NO_TIMEOUT: Final = math.inf


class Clock(Protocol):
    """The source of time for a wait. The module `time` is one."""

    def monotonic(self) -> float: ...

    def sleep(self, seconds: float, /) -> None: ...


class Deadline:
    """A point in time, `timeout_s` after the start or after the last progress."""

    def __init__(self, timeout_s: float, clock: Clock) -> None:
        self.timeout_s = timeout_s
        self.was_extended = False
        self._clock = clock
        self._end = clock.monotonic() + timeout_s
        self._furthest: dict[str, float] = {}

    @property
    def remaining_s(self) -> float:
        return max(0.0, self._end - self._clock.monotonic())

    @property
    def has_passed(self) -> bool:
        return not self.remaining_s

    def extend(self) -> None:
        """Restart the timeout, because there was progress."""
        self._end = self._clock.monotonic() + self.timeout_s
        self.was_extended = True

    def extend_if_advanced(self, position: float, key: str = "") -> None:
        """Restart the timeout if `position` is above 0 and above all earlier positions with the same `key`.
        So work that fails and starts over does not postpone the deadline for ever."""
        if position > self._furthest.get(key, 0):
            self._furthest[key] = position
            self.extend()


class Waiter:
    """The deadline and the poll interval of one wait.

    At the timeout it raises `error`, with a message that ends with `advice`. Until then it reports what it is
    waiting for to `on_progress`.
    """

    def __init__(
        self,
        timeout_s: float,
        *,
        poll_s: float = POLL_S,
        error: Callable[[str], Exception] = AzimuthError,
        advice: str = "",
        on_progress: Progress | None = None,
        clock: Clock,
    ) -> None:
        self.deadline = Deadline(timeout_s, clock)
        self.poll_s = poll_s
        self._error = error
        self._advice = advice
        self._on_progress = on_progress
        self._clock = clock

    def until(self, condition: Callable[[], object], waiting_for: str) -> None:
        """Poll `condition` until it returns a true value. Raises the waiter's error at the timeout."""
        while not condition():
            self.sleep_or_raise(waiting_for)

    def sleep_or_raise(self, waiting_for: str, last_seen: str = "", *, progress: str = "") -> None:
        """Sleep until the next poll, or raise the waiter's error if the deadline has passed.

        `waiting_for` completes the phrase "waiting for", and `last_seen` is what the last poll found instead.
        `progress` replaces that phrase in the progress report.
        """
        if self.deadline.has_passed:
            raise self._error(self.timeout_message(waiting_for, last_seen)) from None
        if self._on_progress is not None:
            self._on_progress(progress or f"waiting for {waiting_for}")
        self.sleep()

    def polls(self) -> Iterator[int]:
        """Yield the number of each poll, from 0, and end at the timeout. This is for a caller that handles
        the timeout itself."""
        for number in count():
            yield number
            if self.deadline.has_passed:
                return
            self.sleep()

    def timeout_message(self, waiting_for: str, last_seen: str = "") -> str:
        """Return the message for a timeout: the limit, what was awaited and last seen, and the advice."""
        timeout_s = self.deadline.timeout_s
        limit = f"{timeout_s:.0f} s" if timeout_s >= 10 else f"{timeout_s:.2g} s"
        stalled = " without progress," if self.deadline.was_extended else ""
        seen = f" ({last_seen})" if last_seen else ""
        advice = f": {self._advice}" if self._advice else ""
        return f"timed out after {limit}{stalled} waiting for {waiting_for}{seen}{advice}"

    def sleep(self) -> None:
        """Sleep until the next poll, or until the deadline if that comes first and has not passed yet."""
        self._clock.sleep(min(self.poll_s, self.deadline.remaining_s or self.poll_s))


class CommandClock(ABC):
    """The time and the speed of the machine on which a command runs."""

    @abstractmethod
    def monotonic(self) -> float:
        """Return the seconds since an arbitrary start."""

    @abstractmethod
    def unix_ms(self) -> int:
        """Return the wall clock time, which another process can compare with its own."""

    @abstractmethod
    def sleep(self, seconds: float, /) -> None:
        """Suspend the command for `seconds`."""

    def slowness(self) -> float:
        """Return the factor by which timeouts are multiplied on this machine."""
        return 1.0

    def waiter(
        self,
        timeout_s: float,
        *,
        poll_s: float = POLL_S,
        error: Callable[[str], Exception] = AzimuthError,
        advice: str = "",
        on_progress: Progress | None = None,
    ) -> Waiter:
        """Return a `Waiter` whose timeout is `timeout_s` on an idle machine, and longer on a slow one."""
        return Waiter(
            timeout_s * self.slowness(),
            poll_s=poll_s,
            error=error,
            advice=advice,
            on_progress=on_progress,
            clock=self,
        )
