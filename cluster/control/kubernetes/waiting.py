"""Polling with a timeout, for Jobs whose only output is their log."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from azimuth.cluster.operations.waiting import Waiter

POLL_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class JobWaiter:
    """A Job's log, and the time for which the Job waits for any one condition."""

    log: Callable[[str], None]
    timeout_s: float

    def until(self, pending: Callable[[], str]) -> None:
        """Call `pending` until it returns "". Any other result describes what is missing, and is logged when
        it changes. Raises AzimuthError with the last description at the timeout."""
        logged = ""

        def log_change(text: str) -> None:
            nonlocal logged
            if text != logged:
                self.log(text)
                logged = text

        waiter = Waiter(self.timeout_s, poll_s=POLL_S, on_progress=log_change, clock=time)
        while missing := pending():
            waiter.sleep_or_raise(missing)
