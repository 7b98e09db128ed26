"""Measures how much memory a node or a router can give to its clients beyond their budget.

The lowest of these counts: the process's share of its machine, the memory that the host and each cgroup have
available, and the rlimits. That includes RLIMIT_RSS, which Linux does not enforce itself. A reserve stays
free for program code, and for growth between two measurements.
"""

import os
import resource
from collections.abc import Callable, Sequence
from typing import Final

from azimuth.cluster.front.clients.memory_budget import Headroom
from azimuth.cluster.runtime.memory.limits import (
    LOW_BYTES_MAX,
    LOW_FRACTION,
    MemoryPool,
    anonymous_bytes,
    memory_pools,
    rlimit_room_bytes,
)
from azimuth.cluster.runtime.process_setup import now_us

# Reading the system's limits takes a millisecond, so that is frequent only while the process's size changes.
IDLE_REFRESH_US: Final = 5_000_000
BUSY_REFRESH_US: Final = 100_000
CHANGE_BYTES_MIN: Final = 1 << 20


def _smallest_pool_bytes(pools: Sequence[MemoryPool]) -> int:
    return min(pool.total_bytes for pool in pools)


class HeadroomMonitor:
    """The comparison of the size of this process and its engine with the system's limits."""

    def __init__(
        self,
        share_bytes: Callable[[Sequence[MemoryPool]], int] = _smallest_pool_bytes,
        engine_pid: Callable[[], int] = lambda: 0,
    ) -> None:
        """Record the size of the process without clients. `share_bytes` returns the part of the pools that
        belongs to the process and its engine."""
        self._share_bytes = share_bytes
        self._engine_pid = engine_pid
        self._initial_bytes = anonymous_bytes(os.getpid())
        self._refresh(self._initial_bytes + anonymous_bytes(engine_pid()))

    def measure(self) -> Headroom:
        """Return the present headroom, which is zero while the process cannot open files to measure it."""
        own_bytes = anonymous_bytes(os.getpid())
        if self._initial_bytes and not own_bytes:  # the cgroup's limit would seem absent too
            return Headroom()
        used_bytes = own_bytes + anonymous_bytes(self._engine_pid())
        has_changed = abs(used_bytes - self._refreshed_bytes) >= CHANGE_BYTES_MIN
        if now_us() - self._refreshed_us >= (BUSY_REFRESH_US if has_changed else IDLE_REFRESH_US):
            self._refresh(used_bytes)
        free_bytes = self._used_bytes_max - used_bytes
        return Headroom(free_bytes, free_bytes + max(0, own_bytes - self._initial_bytes))

    def _refresh(self, used_bytes: int) -> None:
        """Read the system's limits while the process and its engine use `used_bytes`."""
        pools = memory_pools()
        limits = [self._share_bytes(pools), *(used_bytes + pool.available_bytes for pool in pools)]
        if (room_bytes := rlimit_room_bytes(os.getpid())) is not None:
            limits.append(used_bytes + room_bytes)
        if (resident_bytes := resource.getrlimit(resource.RLIMIT_RSS)[0]) != resource.RLIM_INFINITY:
            limits.append(resident_bytes)
        self._used_bytes_max = min(limits) - min(int(min(limits) * LOW_FRACTION), LOW_BYTES_MAX)
        self._refreshed_us, self._refreshed_bytes = now_us(), used_bytes
