"""Polling for tests, with a generous timeout that is scaled to the machine's speed."""

import socket
import time
from collections.abc import Callable
from pathlib import Path

from azimuth.cluster.control.slowness import slowness

DEADLINE_S = 60.0 * slowness()


def wait_until(true: Callable[[], bool], what: str, timeout_s: float = DEADLINE_S) -> None:
    """Poll a condition until it is true. On timeout, fail the test with a message that names `what`."""
    deadline = time.monotonic() + timeout_s
    while not true():
        assert time.monotonic() < deadline, f"timed out after {timeout_s:.0f} s waiting until {what}"
        time.sleep(0.02)


def written_text(path: Path) -> str:
    """Return what has been written to `path` so far, or "" if it does not exist yet.

    Wait for this instead of `path.exists()` before reading a file: a new file is empty at first.
    """
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError:
        return ""


def accepts_connections(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0
