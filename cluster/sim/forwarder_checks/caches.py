"""The checks of a client-side cache that ignores null invalidations, behind a router.

The client reads each key once, and keeps it until an invalidation names it. Another client writes some of the
cached keys, each once, so that no later write hides a missed invalidation. When everything is healed, an open
connection must not have a written key in its cache.
"""

from typing import Any, ClassVar, Final

from azimuth.cluster.sim.client import Connection, Pending
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.dialogue_runner import Dialogue, Words, error_code
from azimuth.cluster.sim.forwarder_checks.dialogue import DialogueClient
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.model.parser import CommandReader

STALE_CACHE: Final = "stale_cache"
READS: Final = 8  # in one pipeline
READ_PAUSES_US: Final = (20_000, 100_000, 400_000)
WRITE_PAUSE_US_MAX: Final = 40_000
_WRITER_NUMBERS: Final = 100  # above those of all checks


class _CachingConnection(Connection):
    """A connection that keeps the cache, in the order in which the router writes to it."""

    def __init__(self, client: CacheCheck, machine: Machine) -> None:
        super().__init__(client, machine, client.settlement)
        self.cached: dict[str, None] = {}
        self._asked = CommandReader()

    def send(self, pending: Pending) -> None:
        self._asked.feed(pending.data)
        super().send(pending)

    def _read_replies(self, data: bytes) -> list[Any]:
        replies = []
        for reply in super()._read_replies(data):
            if isinstance(reply, list):  # no command of this client returns one
                self._sim.trace.marks["cache_null_ignored"] += reply[1] is None
                for key in reply[1] or ():
                    self.cached.pop(key.decode(), None)
                continue
            command = self._asked.next()
            if command is not None and command[0] == b"GET" and not error_code(reply):
                self.cached[command[1].decode()] = None
            replies.append(reply)
        return replies


class _Writer(DialogueClient):
    """A client that writes the keys in another client's cache."""

    kind = "cache_writer"

    def __init__(self, sim: SimCluster, number: int, reader: CacheCheck) -> None:
        super().__init__(sim, number, reader.router)
        self.changed: set[str] = set()
        self._reader = reader
        self._key_of: dict[str, str] = {}  # by the written value

    def converse(self) -> Dialogue:
        while not (self.is_over or self.has_seen_error):
            written = set(self._key_of.values())
            if keys := [key for key in self._reader.cached if key not in written]:
                value = self.new_value()
                key = self._key_of[value] = self.rng.choice(keys)
                yield [("SET", key, value)]
            yield self.rng.randrange(WRITE_PAUSE_US_MAX)

    def on_committed(self, value: str) -> None:
        self.changed.add(self._key_of[value])
        self.sim.trace.marks["cached_key_changed"] += 1


class CacheCheck(DialogueClient):
    """A client with CLIENT TRACKING in the default mode."""

    kind = "cache"
    options: ClassVar[Words] = ()

    def __init__(self, sim: SimCluster, number: int, router: Machine | None) -> None:
        assert router is not None, "the check runs only behind a router"
        super().__init__(sim, number, router)
        self._writer = _Writer(sim, _WRITER_NUMBERS + number, self)
        self._writer.start()

    @property
    def cached(self) -> list[str]:
        """The keys in the cache, which is empty once the connection or the router's process has ended."""
        connection = self._connection
        if not isinstance(connection, _CachingConnection) or connection.process is None:
            return []
        return list(connection.cached) if connection.process.alive and not connection.dead else []

    @property
    def stale_keys(self) -> list[str]:
        return [key for key in self.cached if key in self._writer.changed]

    def connect(self, machine: Machine) -> Connection:
        return _CachingConnection(self, machine)

    def converse(self) -> Dialogue:
        yield [("HELLO", "3"), ("CLIENT", "TRACKING", "ON", *self.options)]
        if self.has_seen_error:
            return
        while not self.is_over:
            yield [("GET", self.new_key()) for _ in range(READS)]
            yield self.rng.choice(READ_PAUSES_US)
        self.has_seen_error = False  # a failed read must not close the connection, and so empty the cache

    @property
    def awaits_invalidations(self) -> bool:
        return bool(self.stale_keys)

    def finish(self) -> None:
        """Report the stale keys. The caller must have waited for their invalidations."""
        for key in self.stale_keys[:1]:
            self.report(STALE_CACHE, f"no invalidation has named {key}, which was cached and has changed")


class BroadcastCacheCheck(CacheCheck):
    """A client with CLIENT TRACKING … BCAST. The prefixes cover its keys with and without a hash tag."""

    kind = "broadcast_cache"
    options = "BCAST", "PREFIX", kind, "PREFIX", "{"
