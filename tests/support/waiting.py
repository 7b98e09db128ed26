"""Polling for tests, with a generous timeout that is scaled to the machine's speed."""

import time
from collections.abc import Callable

from azimuth.cluster.control.slowness import slowness

DEADLINE_S = 60.0 * slowness()


def wait_until(true: Callable[[], bool], what: str, timeout_s: float = DEADLINE_S) -> None:
    """Poll a condition until it is true. On timeout, fail the test with a message that names `what`."""
    deadline = time.monotonic() + timeout_s
    while not true():
        assert time.monotonic() < deadline, f"timed out after {timeout_s:.0f} s waiting until {what}"
        time.sleep(0.02)
