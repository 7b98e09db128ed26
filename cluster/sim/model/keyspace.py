"""The model engine's keyspace, its value types, and the effects of the current execution unit."""

import re
from collections.abc import Callable, Sequence

from azimuth.cluster.sim.model.replies import Refused, Reply
from azimuth.cluster.types import Subscribers


class SetValue(dict[bytes, None]):
    pass


class HashValue(dict[bytes, bytes]):
    pass


class SortedSet(dict[bytes, float]):
    pass


StreamId = tuple[int, int]


class Stream:
    def __init__(self) -> None:
        self.entries: list[tuple[StreamId, list[bytes]]] = []
        self.last: StreamId = (0, 0)


Value = bytes | list[bytes] | SetValue | HashValue | SortedSet | Stream
TYPE_NAMES: dict[type, bytes] = {
    bytes: b"string",
    list: b"list",
    SetValue: b"set",
    HashValue: b"hash",
    SortedSet: b"zset",
    Stream: b"stream",
}

WRONGTYPE = Refused("WRONGTYPE Operation against a key holding the wrong kind of value")
NOT_AN_INTEGER = Refused("ERR value is not an integer or out of range")
SYNTAX = Refused("ERR syntax error")
OVERFLOW = Refused("ERR increment or decrement would overflow")
INT64_MAX = 2**63 - 1
UINT64_MAX = 2**64 - 1


class Keyspace:
    """The model engine's keys in all databases, one of which is selected.

    It also collects the writes of the running command or transaction, for replication.
    """

    def __init__(self, choose: Callable[[list[bytes], int], list[bytes]]) -> None:
        self.database = 0  # the selected database, to which `data` and `expires` belong
        self.data: dict[bytes, Value] = {}
        self.expires: dict[bytes, int] = {}  # unix time, ms
        self._databases = {0: (self.data, self.expires)}
        self.libraries: dict[bytes, bytes] = {}  # the code of each function library, by name
        self.now_ms = 0  # constant during a unit
        self.primary = False
        self.newer = False  # dumps use the newer format, which older engines reject
        self.fed = False  # the unit comes from the feed
        self.import_mode = False  # a primary hides expired keys, but does not delete them
        self.is_import_source = False  # the unit's connection sees expired keys in import mode
        self.effects: list[tuple[int, Sequence[bytes]]] = []  # of the unit so far, with their databases
        self.changes = 0
        self.rewrite: Sequence[bytes] | None = None
        self.choose = choose  # (members, count) -> the members that SPOP removes
        self.on_touched = Subscribers[[bytes]]()  # for WATCH

    def select(self, database: int) -> None:
        if database != self.database:
            self.database = database
            self.data, self.expires = self._databases.setdefault(database, ({}, {}))

    @property
    def databases(self) -> list[int]:
        """The numbers of the databases that may hold keys."""
        return sorted(self._databases)

    def propagate(self, effect: Sequence[bytes]) -> None:
        self.effects.append((self.database, effect))

    def run(self, argv: Sequence[bytes], work: Callable[[], Reply]) -> Reply:
        """Call `work`, which executes the command `argv`, and return its reply.

        On a primary, a command that changed data is queued for replication.
        """
        before, self.rewrite = self.changes, None
        reply = work()
        if self.changes != before and self.primary:
            self.propagate(self.rewrite if self.rewrite is not None else argv)
        return reply

    def is_expired(self, key: bytes, database: int | None = None) -> bool:
        """Return whether `key` has expired in `database`, by default the selected one.

        Always returns False for a command from the replication stream or from an import source.
        """
        expires = self.expires if database is None else self._databases.get(database, ({}, {}))[1]
        return key in expires and self.now_ms > expires[key] and not (self.fed or self.is_import_source)

    def find(self, key: bytes) -> Value | None:
        if not self.is_expired(key):
            return self.data.get(key)
        if self.primary and not self.import_mode:
            self.expire_now(key)
        return None

    def expire_now(self, key: bytes) -> None:
        self._remove(key)
        self.propagate([b"UNLINK", key])

    def typed[V: (bytes, list[bytes], SetValue, HashValue, SortedSet, Stream)](
        self, key: bytes, kind: type[V]
    ) -> V | None:
        value = self.find(key)
        if value is not None and not isinstance(value, kind):
            raise WRONGTYPE
        return value

    def put(self, key: bytes, value: Value, keep_ttl: bool = False) -> None:
        """Replace the value of `key`, and clear its expiry unless `keep_ttl` is set."""
        self.find(key)
        self.data[key] = value
        if not keep_ttl:
            self.expires.pop(key, None)
        self.touch(key)

    def delete(self, key: bytes) -> bool:
        if self.find(key) is None:
            return False
        self._remove(key)
        self.changes += 1
        return True

    def drop_if_empty(self, key: bytes) -> None:
        if not self.data[key]:
            del self.data[key]
            self.expires.pop(key, None)

    def touch(self, key: bytes) -> None:
        """Record that `key` has changed, so that the running command is replicated and clients that WATCH the
        key are notified."""
        self.changes += 1
        self.on_touched.notify(key)

    def _remove(self, key: bytes) -> None:
        del self.data[key]
        self.expires.pop(key, None)
        self.on_touched.notify(key)

    def already_past(self, when_ms: int) -> bool:
        return when_ms <= self.now_ms and self.primary and not self.import_mode

    def clear(self) -> None:
        keys = list(self.data)
        self.data.clear()
        self.expires.clear()
        for key in keys:
            self.on_touched.notify(key)


# ---------------------------------------------------------------- numbers

_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_FLOAT = re.compile(rb"[+-]?(inf|infinity|([0-9]+\.?[0-9]*|\.[0-9]+)(e[+-]?[0-9]+)?)", re.IGNORECASE)


def integer(raw: bytes, error: Refused = NOT_AN_INTEGER) -> int:
    if not _INTEGER.fullmatch(raw) or not -INT64_MAX - 1 <= (number := int(raw)) <= INT64_MAX:
        raise error
    return number


def read_count(raw: bytes) -> int:
    error = Refused("ERR value is out of range, must be positive")
    number = integer(raw, error)
    if number < 0:
        raise error
    return number


def read_score(raw: bytes) -> float:
    if not _FLOAT.fullmatch(raw):
        raise Refused("ERR value is not a valid float")
    return float(raw)


def as_slice(start: int, stop: int, size: int) -> slice:
    """Convert a Redis range (inclusive, with negative indexes from the end) to a slice."""
    start = max(0, start + size if start < 0 else start)
    stop = stop + size if stop < 0 else stop
    return slice(start, max(start, stop + 1))
