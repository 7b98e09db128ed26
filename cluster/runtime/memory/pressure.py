"""Measures how close a task that takes more and more memory, such as a fork, has come to exhausting it."""

from collections.abc import Sequence
from enum import Enum
from typing import Final

from azimuth.cluster.runtime.memory.limits import MemoryPool, exhausted_pool

HIGH_FACTOR: Final = 2  # pressure is high at this multiple of the available memory at which it is critical


class Pressure(Enum):
    NONE = "none"
    HIGH = "high"
    CRITICAL = "critical"


class PressureMonitor:
    """A comparison of the available memory with that at the start of a task.

    Pressure requires that a pool has lost memory since the start. So a small task still runs on a machine
    that was already short of memory.
    """

    def __init__(self, pools: Sequence[MemoryPool]) -> None:
        self._available_before = {pool.cgroup: pool.available_bytes for pool in pools}

    def measure(self, pools: Sequence[MemoryPool]) -> tuple[Pressure, MemoryPool]:
        """Return the highest pressure in any of `pools`, and the pool that has it."""
        for pressure, factor in ((Pressure.CRITICAL, 1), (Pressure.HIGH, HIGH_FACTOR)):
            for pool in pools:
                lost = self._available_before.get(pool.cgroup, pool.total_bytes) - pool.available_bytes
                if exhausted_pool([pool._replace(available_bytes=pool.available_bytes // factor)], lost):
                    return pressure, pool
        return Pressure.NONE, pools[0]
