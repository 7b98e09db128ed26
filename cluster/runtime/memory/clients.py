"""Chooses the default budget for the memory of clients, and returns what they have released to the kernel.

Without headroom (headroom.py), a process may grow by twice its budget. For a node that is a quarter of its
memory, which is half of what node.py reserves for the process on a small machine, and less than an engine
leaves free on a large one.
"""

import asyncio
import gc
import os
import time
from collections.abc import Callable, Iterable
from typing import Final

from azimuth.cluster.front.clients.memory_budget import STALLED_SHARE, MemoryBudget
from azimuth.cluster.front.clients.memory_meter import (
    AMPLE_BUDGET_BYTES,
    CLIENT_MEMORY_BYTES_MAX,
    COMMANDS_IN_BUDGET,
)
from azimuth.cluster.runtime.memory.limits import MemoryPool, process_memory
from azimuth.cluster.runtime.process_setup import keep_little_memory, release_free_memory

DELAY_S: Final = 1.0  # until the buffers of evicted clients have been freed
PERIOD_S: Final = 20.0  # between two releases that need no reason
GROWTH_SHARE: Final = 8  # the memory must grow by 1/8 of the budget between two releases
COLLECTION_SHARE: Final = 20  # garbage collections take at most 1/20 of a core
SURPLUS_SHARE: Final = 8  # they may take more if 1/8 of the connections were closed while memory is short
URGENT_FRACTION: Final = 3 / 2  # of the budget; after this much growth, a collection needs no closed client
SESSION_WORK_BYTES: Final = 4096  # a busy node collects a session's garbage as fast as it copies this much
# An automatic collection visits at most 30,000 new objects, which takes about 10 ms. None visits all objects.
COLLECTION_THRESHOLDS: Final = (10_000, 1, 1 << 30)
CLOSED_SESSIONS_MIN: Final = 1_000  # more are collected as soon as they outnumber the open connections
YOUNG_COLLECTIONS_MAX: Final = 500  # between two full ones, which find the remaining garbage
FIXED_SHARE: Final = 4  # 1/4 of a small budget is for the connections and the allocators' unused memory
NODE_SHARE: Final = 8  # a node's clients get 1/8 of its memory
ROUTER_SHARE: Final = 3  # those of a router get 1/3 of what its idle process leaves
ROUTER_PROCESS_BYTES: Final = 64 << 20
ROUTER_BUDGET_BYTES_MIN: Final = 16 << 20


def default_node_budget(memory_bytes: int, command_bytes_max: int) -> int:
    """Return the default budget for the clients of a node that shares `memory_bytes` with its engine."""
    return max(
        min(memory_bytes // NODE_SHARE, CLIENT_MEMORY_BYTES_MAX), COMMANDS_IN_BUDGET * command_bytes_max
    )


def kept_bytes(budget_bytes: int) -> int:
    """Return how much free memory a node's allocator may keep for reuse. A smaller budget leaves less room
    for that, because a node has fixed costs."""
    return budget_bytes // (2 if budget_bytes >= CLIENT_MEMORY_BYTES_MAX else 4)


def largest_router_budget(pools: Iterable[MemoryPool]) -> int:
    """Return the largest budget for clients that a router with these memory limits takes by itself."""
    free_bytes = min(pool.total_bytes for pool in pools) - ROUTER_PROCESS_BYTES
    return max(free_bytes // ROUTER_SHARE, ROUTER_BUDGET_BYTES_MIN)


class MemoryRelease:
    """The decision when to return free memory to the kernel. The allocator would otherwise keep it, and each
    thread would stay at its own peak. A release costs page faults later, so it needs one of two reasons:
    clients hold much less than before, or the process has grown by more than the budget. With a small
    budget, half of that growth is enough, and the allocator keeps no large block.

    Garbage and free blocks would still add up to that much over hours, which looks like a leak. So a process
    with less than the largest budget, whose allocator keeps little anyway, also releases them periodically.
    """

    def __init__(
        self, budget: MemoryBudget, loop: asyncio.AbstractEventLoop, before_collection: Callable[[int], None]
    ) -> None:
        """Begin to watch the process. `before_collection` receives the number of closed clients before each
        garbage collection, which blocks the event loop for a time that grows with all clients."""
        self._before_collection = before_collection
        self._budget = budget
        self._loop = loop
        self._initial_bytes = _resident_bytes()
        self._resident_bytes_min = self._uncounted_bytes_min = self._initial_bytes  # since the last release
        self._next_collection_s = 0.0
        self._is_release_due = False
        self._keeps_little = False

    def check(self) -> None:
        """Release free memory if there is a reason. The caller must call this whenever the budget has
        measured its clients."""
        budget = self._budget
        budget.fixed_bytes = budget.bytes_max // FIXED_SHARE if budget.bytes_max < AMPLE_BUDGET_BYTES else 0
        if budget.bytes_max < AMPLE_BUDGET_BYTES and not self._keeps_little:  # a router's budget can change
            self._keeps_little = True
            keep_little_memory()
        if (
            budget.peak_bytes - budget.held_bytes > budget.bytes_max // STALLED_SHARE
            and not self._is_release_due
        ):
            budget.peak_bytes, self._is_release_due = budget.held_bytes, True
            self._loop.call_later(DELAY_S, self._release_after_delay)
        closed = len(budget.closed_sessions)
        has_many_closed = closed > CLOSED_SESSIONS_MIN and closed > budget.measure_connections().number
        if has_many_closed or gc.get_count()[2] > YOUNG_COLLECTIONS_MAX:
            self._next_collection_s = 0.0  # a limit on the time would let the garbage grow without bound
            self._collect_garbage(is_urgent=True)
        resident_bytes = _resident_bytes()
        uncounted_bytes = resident_bytes - budget.held_bytes  # grows when clients free memory
        self._resident_bytes_min = min(self._resident_bytes_min, resident_bytes)
        self._uncounted_bytes_min = min(self._uncounted_bytes_min, uncounted_bytes)
        growth = max(resident_bytes - self._resident_bytes_min, uncounted_bytes - self._uncounted_bytes_min)
        is_large = resident_bytes > self._initial_bytes + budget.bytes_max // (2 if self._keeps_little else 1)
        if is_large and growth > budget.bytes_max // GROWTH_SHARE:
            self._collect_garbage(
                is_urgent=resident_bytes > self._initial_bytes + budget.bytes_max * URGENT_FRACTION
            )
            self._release()

    def release_periodically(self) -> None:
        """Release free memory now and every `PERIOD_S`, unless the budget is large."""
        budget = self._budget
        self._loop.call_later(PERIOD_S, self.release_periodically)
        if budget.bytes_max < CLIENT_MEMORY_BYTES_MAX:
            if len(budget.closed_sessions) > budget.measure_connections().number:  # it visits those too
                self._collect_garbage(is_urgent=False)
            self._release()

    def release_surplus(self) -> None:
        """Free the connections that were closed for lack of memory without delay, unless they are few."""
        if len(self._budget.closed_sessions) * SURPLUS_SHARE > self._budget.measure_connections().number:
            self._next_collection_s = 0.0
            self._collect_garbage(is_urgent=True)
            self._release()

    def _collect_garbage(self, *, is_urgent: bool) -> None:
        """Free the sessions of closed clients. They are reference cycles, which automatic collections find
        only while they are new. So are the lost links of open clients, which are collected
        only if that `is_urgent`."""
        began_s = time.monotonic()
        if (self._budget.closed_sessions or is_urgent) and began_s >= self._next_collection_s:
            self._before_collection(len(self._budget.closed_sessions))
            self._budget.closed_sessions.clear()
            # Only CPU time counts, or a pause during one collection would delay the next for many seconds.
            used_s = time.thread_time()
            gc.collect()
            self._next_collection_s = began_s + (time.thread_time() - used_s) * COLLECTION_SHARE

    def _release_after_delay(self) -> None:
        self._is_release_due = False
        self._release()

    def _release(self) -> None:
        release_free_memory()
        self._resident_bytes_min = _resident_bytes()
        self._uncounted_bytes_min = self._resident_bytes_min - self._budget.held_bytes


def limit_automatic_collections() -> None:
    """Exclude the existing objects, which live as long as the process, from garbage collections. Also leave
    full collections to `MemoryRelease`, because their time grows with the clients and must be announced."""
    gc.freeze()
    gc.set_threshold(*COLLECTION_THRESHOLDS)


def _resident_bytes() -> int:
    return process_memory(os.getpid()).resident_bytes


def release_client_memory(
    budget: MemoryBudget,
    loop: asyncio.AbstractEventLoop,
    before_collection: Callable[[int], None] = lambda closed: None,
) -> None:
    """Return the memory that clients have released to the kernel from now on."""
    release = MemoryRelease(budget, loop, before_collection)
    budget.on_measured.add(release.check)
    budget.on_surplus_closed.add(release.release_surplus)
    release.check()
    loop.call_later(PERIOD_S, release.release_periodically)
