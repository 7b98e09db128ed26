"""The factor by which this machine is slower than an idle laptop.

Commands give a node a second or two to answer, and a cluster elects a new leader within a third of a second.
Healthy nodes need longer on a slow or busy machine, so such timeouts are multiplied by `slowness()`. The
variable AZIMUTH_SLOWNESS sets the factor. Otherwise it is measured when a process first needs it.
"""

import os
import subprocess
import sys
import time
from dataclasses import replace
from functools import cache

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.waiting import CommandClock
from azimuth.cluster.system.config import ClusterConfig

VARIABLE = "AZIMUTH_SLOWNESS"
MOST = 100.0
STARTS = 3
QUIET_START_S = 0.02  # start-up time of a bare interpreter on an idle machine
MEASURED_MOST = 20.0


def now_ms() -> int:
    """Return the Unix time in milliseconds."""
    return time.time_ns() // 1_000_000


class SystemClock(CommandClock):
    """The real time, and the slowness of this machine."""

    def monotonic(self) -> float:
        return time.monotonic()

    def unix_ms(self) -> int:
        return now_ms()

    def sleep(self, seconds: float, /) -> None:
        time.sleep(seconds)

    def slowness(self) -> float:
        return slowness()


def slowness() -> float:
    """Return the factor by which to multiply timeouts on this machine, at least 1. It comes from
    AZIMUTH_SLOWNESS, or else is measured. Raises ConfigError if AZIMUTH_SLOWNESS is invalid."""
    return given() or measured()


def given() -> float | None:
    """Return the value of AZIMUTH_SLOWNESS, or None if it is not set."""
    text = os.environ.get(VARIABLE)
    if not text:
        return None
    try:
        factor = float(text)
    except ValueError:
        factor = 0.0
    if not 1 <= factor <= MOST:
        raise ConfigError(f"{VARIABLE}={text}: must be a number from 1 to {MOST:.0f}")
    return factor


@cache
def measured() -> float:
    """Measure how many times slower this machine is than an idle laptop.

    The benchmark is the time to start a few processes. Like a node's speed, that time depends on the CPU, the
    scheduler and the disk.
    """
    begin = time.monotonic()
    for _ in range(STARTS):
        subprocess.run([sys.executable, "-I", "-S", "-c", ""], stdin=subprocess.DEVNULL, check=False)
    return min(MEASURED_MOST, max(1.0, (time.monotonic() - begin) / STARTS / QUIET_START_S))


def with_scaled_timeouts(config: ClusterConfig, factor: float) -> ClusterConfig:
    """Return `config` with its timeouts multiplied by `factor`, so that a slow machine causes no false
    elections or unavailability errors."""
    raft, limits = config.raft, config.limits
    return replace(
        config,
        raft=replace(
            raft,
            election_timeout_min_ms=round(raft.election_timeout_min_ms * factor),
            election_timeout_max_ms=round(raft.election_timeout_max_ms * factor),
            heartbeat_ms=round(raft.heartbeat_ms * factor),
            lease_ms=int(raft.lease_ms * factor),
        ),
        limits=replace(limits, unavailable_wait_ms=round(limits.unavailable_wait_ms * factor)),
    )
