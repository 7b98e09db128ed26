"""How long tests wait: until a condition is true, or else much longer than it can take on this machine."""

import time
from collections.abc import Callable

from azimuth.cluster.control.slowness import slowness

DEADLINE_S = 60.0 * slowness()


def wait_until(true: Callable[[], bool], what: str, timeout_s: float = DEADLINE_S) -> None:
    """Poll a condition; fail the test with `what` at the timeout."""
    deadline = time.monotonic() + timeout_s
    while not true():
        assert time.monotonic() < deadline, f"timed out after {timeout_s:.0f} s waiting until {what}"
        time.sleep(0.02)
