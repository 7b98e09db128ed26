"""Decides the effective `maxmemory`, eviction policy and RLIMIT_DATA of one engine process.

Rules:
1. An explicit `maxmemory`, including 0, replaces the automatic value and turns off rules 3 and 4.
2. Only a primary enforces `maxmemory`. A replica has the setting, but loads and applies everything.
3. The automatic value never evicts existing data by itself. If the policy evicts, and a primary holds more
   than the budget when it is promoted or when the budget shrinks, its limit is what it holds.
4. The engine checks `maxmemory` only before a command, so one command or script can allocate any amount. If
   that were committed, no engine could replay the log. So a primary also gets an RLIMIT_DATA a little below
   what the machine allows: it ends before the command reaches the log, and a replica takes over.
5. If the heap of any member is fragmented, the primary gets a lower `maxmemory` (fragmentation.py).
6. While the node refuses writes for another reason (`NodeMemory.refuse_writes`), a primary gets the smallest
   `maxmemory` and evicts nothing. Both settings always change in one command, because an evicting policy
   would delete all keys at that limit.
7. jemalloc returns freed pages only over ten seconds, in which a replica can replay hours of writes and
   deletions. So the node asks it to release them. A small heap fills faster than the node can react, so a
   replica with such a heap keeps no freed pages at all. Neither does the engine that writes snapshots.

Clients and operators see the limit for the data and their own policy, and not the temporary values.
"""

from collections.abc import Callable
from typing import Final, Protocol

import hiredis

from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.front.commands.parameters import AUTO, MAXMEMORY, NO_EVICTION, POLICY, size_in_bytes
from azimuth.cluster.runtime.memory.fragmentation import FragmentationLimit
from azimuth.cluster.runtime.memory.limits import DataLimit, process_memory, rlimit_room_bytes
from azimuth.cluster.runtime.memory.node import (
    COMMAND_BYTES,
    HEAP_PER_DATA_BYTE,
    MB,
    MemoryBudget,
    NodeMemory,
)
from azimuth.cluster.types import Log

BUFFER_BYTES: Final = MB  # above existing data, so that new connections alone evict nothing
FULL_FRACTION: Final = 0.98  # an engine that refuses writes stays near its limit, on either side
STUCK_MS: Final = 1000  # an engine above its limit this long cannot evict enough
HEAP_GROWTH_BYTES_PER_S: Final = 1 << 30  # about the fastest that an engine can fill new pages
HEAP_CHECK_S_MIN: Final = 0.05
HEAP_CHECK_S_MAX: Final = 1.0
SMALL_HEAP_BYTES: Final = HEAP_GROWTH_BYTES_PER_S * HEAP_CHECK_S_MAX
DEFAULT_DECAY_MS: Final = 10_000
REFUSING: Final = (1, NO_EVICTION)  # 0 would mean no limit


class AdminCall(Protocol):
    def __call__(self, on_reply: Callable[[object], None], /, *words: bytes | str | int) -> None: ...


class EngineMemory:
    """The manager of one engine process's memory limits: `maxmemory`, its policy, and RLIMIT_DATA."""

    def __init__(
        self,
        node: NodeMemory,
        pid: int,
        parameter: Callable[[str], str],
        call: AdminCall,
        log: Log,
        *,
        has_jemalloc: bool,
    ) -> None:
        """Start managing the memory limits of the engine process `pid`, which must not hold data yet.
        `parameter(name)` returns the current value of an engine parameter. `call(on_reply, *words)` sends a
        command to the engine."""
        self._node = node
        self._pid = pid
        self._parameter = parameter
        self._call = call
        self._log = log
        self._has_jemalloc = has_jemalloc
        self._decay_ms: int | None = DEFAULT_DECAY_MS  # as it was last sent, unless the engine was busy
        self._data_limit = DataLimit(pid)
        self._empty = process_memory(pid)
        self._has_rlimit = (room := rlimit_room_bytes(pid)) is not None
        self._is_primary = False
        self._sent: tuple[int, str] | None = None  # the last `maxmemory` and policy, unless they were refused
        self._automatic: int | None = None  # the limit from the budget; None until the data are measured
        self._ceiling: int | None = None  # from which the present RLIMIT_DATA was computed
        self._unused_bytes = 0  # that count against RLIMIT_DATA, but that the allocator has released
        self._fragmentation = FragmentationLimit()
        self._measuring = False
        self._logged: MemoryBudget | None = None
        node.problem = ""
        node.set_rlimit_room(room)
        node.update_engine = self.update

    def close(self) -> None:
        """Withdraw the limits that belong to this process, which has ended."""
        self._node.update_engine = None
        self._node.shard.shown_limits = None
        self._node.shard.report_fragmentation(None)

    def before_promotion(self) -> None:
        """Apply a primary's memory limits to an engine that is about to be promoted.

        A primary with an eviction policy would evict keys at once if its data exceeded `maxmemory`. To
        prevent that, `maxmemory = auto` is applied in two steps. The limit is first removed, and is then set
        no lower than the measured size of the data.
        """
        self._automatic = None
        self._is_primary = True
        self.update()

    def before_demotion(self) -> None:
        self._is_primary = False
        self._node.problem = ""
        self.update()

    def resend(self) -> None:
        """Send the limits again, because a client's CONFIG SET may have replaced them."""
        self._sent = None
        self.update()

    def update(self) -> None:
        """Update the engine's limits to match its parameters and the memory available to this node. Call this
        periodically."""
        if self._parameter(MAXMEMORY) != AUTO:
            self._automatic = None
            self._set_ceiling(None)
        else:
            budget = self._node.budget()
            if budget != self._logged:
                self._logged = budget
                self._log.info("maxmemory_chosen", bytes=budget.maxmemory, limited_by=budget.limited_by)
            self._set_ceiling(budget.ceiling if self._is_primary else None)
            is_lower = self._automatic is None or budget.maxmemory < self._automatic
            if is_lower and self._is_primary and self._evicts():
                self._measure()
            else:
                self._automatic = budget.maxmemory
        self._send_limits()
        self._send_decay()

    # -- the decision

    def _data_bytes_max(self) -> int:
        """Return how much data the engine may hold, or 0 if there is no limit."""
        explicit, fragmented = self._explicit_bytes(), self._node.fragmented_member()
        chosen = self._automatic if explicit is None else explicit
        return _lowest(chosen, None if fragmented is None else fragmented[0])

    def _explicit_bytes(self) -> int | None:
        """Return the `maxmemory` that the operator has set, or None if it is automatic."""
        setting = self._parameter(MAXMEMORY)
        return None if setting == AUTO else size_in_bytes(setting)

    def _heap_bytes_max(self) -> int:
        """Return the hard limit of the heap. An explicit `maxmemory` may claim the shares of other shards'
        engines, but not more than the machine has."""
        budget, explicit = self._node.budget(), self._explicit_bytes()
        if explicit is None:
            return budget.heap_bytes_max
        return max(budget.heap_bytes_max, _lowest(int(explicit * HEAP_PER_DATA_BYTE), budget.ceiling))

    def _effective_limits(self) -> tuple[int, str]:
        """Return the `maxmemory` and the eviction policy that the engine must have now."""
        limit = self._data_bytes_max()
        if self._is_primary and self._node.write_refusal:
            return REFUSING
        if self._is_primary and (self._automatic is not None or self._explicit_bytes() is not None):
            limit = _lowest(limit, self._fragmentation.next_bytes_max)
        return limit, self._parameter(POLICY).lower()

    def _send_limits(self) -> None:
        def on_reply(reply: object) -> None:
            if isinstance(reply, hiredis.ReplyError):  # a script keeps it busy; the next update retries
                self._sent = None

        limits, shown = self._effective_limits(), (self._data_bytes_max(), self._parameter(POLICY).lower())
        self._node.shard.shown_limits = None if limits == shown else shown
        if limits != self._sent:
            self._sent = limits
            self._call(on_reply, "CONFIG", "SET", MAXMEMORY, limits[0], POLICY, limits[1])

    def _send_decay(self) -> None:
        """Tell jemalloc how long to keep freed pages, if that has changed."""

        def on_reply(reply: object) -> None:
            if isinstance(reply, hiredis.ReplyError) and str(reply).startswith("BUSY"):
                self._decay_ms = None

        keeps_pages = self._is_primary or self._heap_bytes_max() >= SMALL_HEAP_BYTES
        decay_ms = DEFAULT_DECAY_MS if keeps_pages else 0
        if self._has_jemalloc and decay_ms != self._decay_ms:
            self._decay_ms = decay_ms
            self._call(on_reply, *decay_command(decay_ms))

    def _evicts(self) -> bool:
        return self._parameter(POLICY).lower() != NO_EVICTION

    # -- measurements

    def check_heap(self) -> float:
        """Measure the engine's heap if it is large enough to limit the data. Returns the seconds after which
        to call this again, which are fewer if little room is left."""
        heap_bytes_max, now = self._heap_bytes_max(), process_memory(self._pid)
        heap_bytes = max(
            now.data_bytes - self._empty.data_bytes - self._unused_bytes,
            now.resident_bytes - self._empty.resident_bytes,  # jemalloc may use the unused addresses again
        )
        if heap_bytes < heap_bytes_max // 2:
            self._fragmentation = FragmentationLimit()
            self._apply_fragmentation()
        else:
            self._measure()
        seconds = (heap_bytes_max - heap_bytes) / HEAP_GROWTH_BYTES_PER_S
        return min(max(seconds, HEAP_CHECK_S_MIN), HEAP_CHECK_S_MAX)

    def _measure(self) -> None:
        if not self._measuring:
            self._measuring = True
            self._call(self._on_measured, "INFO", "memory", "persistence")

    def _on_measured(self, reply: object) -> None:
        self._measuring = False
        if not isinstance(reply, bytes):
            return  # the engine is busy, and the next update retries
        info, budget = parse_info(reply), self._node.budget()
        held, heap_bytes_max = _held_bytes(info), self._heap_bytes_max()
        is_explicit = self._explicit_bytes() is not None
        if self._is_primary and self._evicts() and not is_explicit:
            kept = held + BUFFER_BYTES
            self._automatic = max(budget.maxmemory, min(kept, self._automatic or kept))
        if self._has_jemalloc and _has_pages_to_release(info, heap_bytes_max):
            self._call(lambda reply: None, "MEMORY", "PURGE")
        if info.get("loading", "0") == "0" and (heap_bytes := self._heap_bytes(info)):
            self._fragmentation.update(
                heap_bytes=heap_bytes, data_bytes=held, heap_bytes_max=heap_bytes_max, is_explicit=is_explicit
            )
        self._apply_fragmentation()

    def _heap_bytes(self, info: dict[str, str]) -> int:
        """Return the size of the engine's heap, or 0 if it is unknown. `info` has the fields of INFO memory.

        jemalloc releases free pages but keeps their addresses, which RLIMIT_DATA still counts. They do not
        belong to the heap, and the node raises its own RLIMIT_DATA by their size.
        """
        now = process_memory(self._pid)
        mapped = size = max(now.data_bytes - self._empty.data_bytes, 0)
        if self._has_jemalloc and not self._has_rlimit:
            size = min(mapped, max(now.resident_bytes - self._empty.resident_bytes, int(info["used_memory"])))
        if abs(mapped - size - self._unused_bytes) >= MB:
            self._unused_bytes = mapped - size
            self._apply_ceiling()
        return size

    def _apply_fragmentation(self) -> None:
        shard, limit = self._node.shard, self._fragmentation.data_bytes_max
        if limit != shard.own_fragmented_bytes:
            if limit is None:
                self._log.info("fragmentation_limit_removed")
            else:
                self._log.warning("fragmentation_limit_set", bytes=limit)
            shard.report_fragmentation(limit)
        self._send_limits()

    def check_full(self) -> None:
        """Update the out-of-memory warning that `azimuth status` shows. The warning is set while this engine
        is a primary that refuses writes for lack of memory."""
        limit = self._effective_limits()[0]
        size = process_memory(self._pid).data_bytes  # at least what the engine counts; 0 if unknown
        if self._is_primary and limit and not 0 < size < limit * FULL_FRACTION:
            self._call(self._on_checked, "INFO", "memory", "stats")
        else:
            self._node.problem = ""

    def _on_checked(self, reply: object) -> None:
        if not isinstance(reply, bytes) or not self._is_primary:
            return
        info = parse_info(reply)
        if (int(info["maxmemory"]), info["maxmemory_policy"]) != self._sent:
            self.resend()  # a client has changed them, and has disconnected before the reply
        limit, held = self._data_bytes_max(), _held_bytes(info)
        # An engine that evicts is at its limit by design. It stays above it only if no key can be evicted.
        stuck = int(info.get("current_eviction_exceeded_time", 0)) >= STUCK_MS
        is_full = limit > 0 and (stuck if self._evicts() else held > limit * FULL_FRACTION)
        fragmented = self._node.fragmented_member()
        if not is_full or self._node.write_refusal:  # the code that refuses writes reports its own reason
            self._node.problem = ""
        elif fragmented is not None and fragmented[0] == limit:
            self._node.problem = (
                f"its memory is full ({held >> 20} MB, and fragmentation on {fragmented[1]} lowers maxmemory "
                f"to {limit >> 20} MB), so writes get OOM: delete keys, or restart {fragmented[1]}"
            )
        else:
            self._node.problem = (
                f"its memory is full ({held >> 20} MB of maxmemory {limit >> 20} MB), so writes get OOM: "
                "delete keys, or add memory or shards"
            )

    # -- RLIMIT_DATA

    def _set_ceiling(self, ceiling: int | None) -> None:
        if ceiling != self._ceiling:
            self._ceiling = ceiling
            self._apply_ceiling()

    def _apply_ceiling(self) -> None:
        if self._ceiling is None:
            self._data_limit.restore()
            return
        # Data that are already near the ceiling, or above it, must stay readable.
        uncounted = self._empty.data_bytes + self._unused_bytes
        held = process_memory(self._pid).data_bytes - uncounted
        self._data_limit.lower(uncounted + max(self._ceiling, held + min(COMMAND_BYTES, held // 8)))


def decay_command(decay_ms: int) -> tuple[str | int, ...]:
    """Return the command that makes jemalloc keep the main thread's freed pages for `decay_ms`."""
    return "DEBUG", "MALLCTL", "arena.0.dirty_decay_ms", decay_ms


def _held_bytes(info: dict[str, str]) -> int:
    """Return the bytes of memory that count against `maxmemory`, given the fields of INFO memory."""
    return int(info["used_memory"]) - int(info["mem_not_counted_for_evict"])


def _has_pages_to_release(info: dict[str, str], heap_bytes_max: int) -> bool:
    """Return whether jemalloc holds much freed memory, given the fields of INFO memory."""
    unused = int(info.get("allocator_resident", 0)) - int(info.get("allocator_active", 0))
    return unused > heap_bytes_max // 8


def _lowest(*limits: int | None) -> int:
    """Return the lowest of `limits`, in which None and 0 mean no limit. Returns 0 if there is no limit."""
    return min(filter(None, limits), default=0)
