"""The project's basic types. They have no behaviour."""

from typing import NewType, Protocol

NodeId = NewType("NodeId", str)  # "0001-002"
ShardId = NewType("ShardId", str)  # "0001"
Az = NewType("Az", str)  # "az-a"
Slot = NewType("Slot", int)  # 0 … 16383
Term = NewType("Term", int)  # Raft term, from 1; 0 = none yet
Index = NewType("Index", int)  # Raft log index, from 1; 0 = before the log
Offset = NewType("Offset", int)  # position in a shard's effect stream, bytes; Valkey's replication offset

SLOT_COUNT = 16384


class Clock(Protocol):
    """A monotonic clock that advances while the process is stopped or the machine is suspended."""

    def now_us(self) -> int:
        """Return the microseconds since an arbitrary fixed point. The value never decreases."""
        ...


class Log(Protocol):
    """A structured logger. Each event has a constant snake_case name and keyword fields."""

    def debug(self, event: str, **fields: object) -> object: ...
    def info(self, event: str, **fields: object) -> object: ...
    def warning(self, event: str, **fields: object) -> object: ...
    def error(self, event: str, **fields: object) -> object: ...


class NullLog:
    """A `Log` that discards all events."""

    def debug(self, event: str, **fields: object) -> None: ...
    def info(self, event: str, **fields: object) -> None: ...
    def warning(self, event: str, **fields: object) -> None: ...
    def error(self, event: str, **fields: object) -> None: ...
