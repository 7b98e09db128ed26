"""The project's basic types, which every layer may use."""

from collections.abc import Callable
from types import GenericAlias
from typing import NewType, Protocol

NodeId = NewType("NodeId", str)  # "0001-002"
ShardId = NewType("ShardId", str)  # "0001"
Az = NewType("Az", str)  # "az-a"
Slot = NewType("Slot", int)  # 0 … 16383
Term = NewType("Term", int)  # Raft term, from 1; 0 = none yet
Index = NewType("Index", int)  # Raft log index, from 1; 0 = before the log
Offset = NewType("Offset", int)  # position in a shard's effect stream, bytes; Valkey's replication offset

SLOT_COUNT = 16384
MARK_PREFIX = "azimuth.time."  # of the channels that carry the log archive's time marks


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


class Subscribers[**P]:
    """The callbacks for an event that any number of objects, or none, may want to receive. An object that
    cannot work without a callback takes it in its constructor instead."""

    __slots__ = ("_callbacks",)

    def __class_getitem__(cls, parameters: object) -> GenericAlias:
        """Return the alias for `Subscribers[[int]]`. Constructors evaluate such expressions, and the method
        of `Generic` is slow because it cannot cache a list."""
        return GenericAlias(cls, parameters)

    def __init__(self) -> None:
        self._callbacks: list[Callable[P, object]] = []

    def add(self, callback: Callable[P, object]) -> None:
        self._callbacks.append(callback)

    def remove(self, callback: Callable[P, object]) -> None:
        self._callbacks.remove(callback)

    def notify(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Call the callbacks in the order in which they were added."""
        for callback in self._callbacks:
            callback(*args, **kwargs)
