"""Applies a node's memory budget to one engine process, while `maxmemory` is "auto".

Rules:
1. An explicit `maxmemory`, including 0, is passed on unchanged and turns off the other rules.
2. Only a primary enforces `maxmemory`. A replica has the setting, but loads and applies everything.
3. The automatic value never evicts existing data by itself. If the policy evicts, and a primary holds more
   than the budget when it is promoted or when the budget shrinks, its limit is what it holds.
4. The engine checks `maxmemory` only before a command, so one command or script can allocate any amount. If
   that were committed, no engine could replay the log. So a primary also gets an RLIMIT_DATA a little below
   what the machine allows: it ends before the command reaches the log, and a replica takes over.
"""

from collections.abc import Callable
from typing import Final, Protocol

import hiredis

from azimuth.cluster.runtime.memory.limits import DataLimit, process_memory, rlimit_room_bytes
from azimuth.cluster.runtime.memory.node import COMMAND_BYTES, MB, MemoryBudget, NodeMemory
from azimuth.cluster.runtime.valkey.binary import parse_info
from azimuth.cluster.runtime.valkey.parameters import AUTO
from azimuth.cluster.types import Log

BUFFER_BYTES: Final = MB  # above existing data, so that new connections alone evict nothing
FULL_FRACTION: Final = 0.98  # an engine that refuses writes stays near its limit, on either side
STUCK_MS: Final = 1000  # an engine above its limit this long cannot evict enough


class AdminCall(Protocol):
    def __call__(self, on_reply: Callable[[object], None], /, *words: bytes | str | int) -> None: ...


class EngineMemory:
    """The manager of one engine process's memory limits: `maxmemory` and RLIMIT_DATA."""

    def __init__(
        self, node: NodeMemory, pid: int, parameter: Callable[[str], str], call: AdminCall, log: Log
    ) -> None:
        """Start managing the memory limits of the engine process `pid`, which must not hold data yet.
        `parameter(name)` returns the current value of an engine parameter. `call(on_reply, *words)` sends a
        command to the engine."""
        self._node = node
        self._pid = pid
        self._parameter = parameter
        self._call = call
        self._log = log
        self._data_limit = DataLimit(pid)
        self._empty_bytes = process_memory(pid).data_bytes
        self._is_primary = False
        self._sent: str | None = None  # the last `maxmemory` that was sent and not refused
        self._automatic: int | None = None  # the same, if it was computed here
        self._ceiling: int | None = None  # from which the present RLIMIT_DATA was computed
        self._measuring = False
        self._logged: MemoryBudget | None = None
        node.problem = ""
        node.set_rlimit_room(rlimit_room_bytes(pid))

    def before_promotion(self) -> None:
        """Apply a primary's memory limits to an engine that is about to be promoted.

        A primary with an eviction policy would evict keys at once if its data exceeded `maxmemory`. To
        prevent that, `maxmemory = auto` is applied in two steps. The limit is first removed, and is then set
        no lower than the measured size of the data.
        """
        if self._parameter("maxmemory") == AUTO and self._evicts():
            self._send("0", None)
        self._is_primary = True
        self.update()

    def before_demotion(self) -> None:
        self._is_primary = False
        self._node.problem = ""
        self._set_ceiling(None)

    def update(self) -> None:
        """Update the engine's `maxmemory` and RLIMIT_DATA to match its parameters and the memory available to
        this node. Call this periodically."""
        setting = self._parameter("maxmemory")
        if setting != AUTO:
            self._set_ceiling(None)
            self._send(setting, None)
            return
        budget = self._node.budget()
        if budget != self._logged:
            self._logged = budget
            self._log.info("maxmemory_chosen", bytes=budget.maxmemory, limited_by=budget.limited_by)
        self._set_ceiling(budget.ceiling if self._is_primary else None)
        is_lower = self._automatic is None or budget.maxmemory < self._automatic
        if not (is_lower and self._is_primary and self._evicts()):
            self._send(str(budget.maxmemory), budget.maxmemory)
        elif not self._measuring:
            self._measuring = True
            self._call(self._on_measured, "INFO", "memory")

    def check_full(self) -> None:
        """Update the out-of-memory warning that `azimuth status` shows. The warning is set while this engine
        is a primary that refuses writes for lack of memory."""
        limit = self._sent or "0"
        size = process_memory(self._pid).data_bytes  # at least what the engine counts; 0 if unknown
        is_far_below = limit.isdecimal() and (limit == "0" or 0 < size < int(limit) * FULL_FRACTION)
        if self._is_primary and not is_far_below:
            self._call(self._on_checked, "INFO", "memory", "stats")
        else:
            self._node.problem = ""

    def _on_checked(self, reply: object) -> None:
        if not isinstance(reply, bytes) or not self._is_primary:
            return
        info = parse_info(reply)
        limit, held = int(info["maxmemory"]), _held_bytes(info)
        # An engine that evicts is at its limit by design. It stays above it only if no key can be evicted.
        stuck = int(info.get("current_eviction_exceeded_time", 0)) >= STUCK_MS
        is_full = limit > 0 and (stuck if self._evicts() else held > limit * FULL_FRACTION)
        self._node.problem = (
            f"its memory is full ({held >> 20} MB of maxmemory {limit >> 20} MB), so writes get OOM: "
            "delete keys, or add memory or shards"
            if is_full
            else ""
        )

    def _on_measured(self, reply: object) -> None:
        self._measuring = False
        if not isinstance(reply, bytes) or self._parameter("maxmemory") != AUTO:
            return  # the engine is busy, or the setting has changed; the next update handles both
        held = _held_bytes(parse_info(reply)) + BUFFER_BYTES
        limit = max(self._node.budget().maxmemory, min(held, self._automatic or held))
        self._send(str(limit), limit)

    def _evicts(self) -> bool:
        return self._parameter("maxmemory-policy").lower() != "noeviction"

    def _send(self, value: str, automatic: int | None) -> None:
        def on_reply(reply: object) -> None:
            if isinstance(reply, hiredis.ReplyError):  # a script keeps it busy; the next update retries
                self._sent = self._automatic = None

        self._automatic = automatic
        if value != self._sent:
            self._sent = value
            self._call(on_reply, "CONFIG", "SET", "maxmemory", value)

    def _set_ceiling(self, ceiling: int | None) -> None:
        if ceiling == self._ceiling:
            return
        self._ceiling = ceiling
        if ceiling is None:
            self._data_limit.restore()
            return
        # Data that are already near the ceiling, or above it, must stay readable.
        held = process_memory(self._pid).data_bytes - self._empty_bytes
        self._data_limit.lower(self._empty_bytes + max(ceiling, held + min(COMMAND_BYTES, held // 8)))


def _held_bytes(info: dict[str, str]) -> int:
    """Return the bytes of memory that count against `maxmemory`, given the fields of INFO memory."""
    return int(info["used_memory"]) - int(info["mem_not_counted_for_evict"])
