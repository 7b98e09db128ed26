"""Saves the keys and function libraries of the pytest plugin's cluster before a test, and restores them.

A flush would also delete what fixtures of a wider scope have loaded, and the search indexes. So only the keys
that differ are deleted or written.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from azimuth.cluster.control.local.launcher import Launcher, LaunchError
from azimuth.cluster.live.app.traffic import UNAVAILABLE
from azimuth.cluster.live.fixture_cluster import FLUSH_TIMEOUT_S, REDIS_ERRORS, AzimuthCluster, wait_until
from azimuth.cluster.types import NodeId

SCAN_COUNT: Final = 1000

Connect = Callable[[int], Any]  # returns a client for one database of a shard's primary


class Value(NamedTuple):
    payload: bytes  # of DUMP
    expires_ms: int  # 0 if it never expires


class SavedData:
    """The data of a cluster at the time when this object was created."""

    def __init__(self, cluster: AzimuthCluster) -> None:
        self._cluster = cluster
        self._databases: dict[str, dict[int, dict[bytes, Value]]] = {}  # by shard
        self._functions: dict[str, bytes] = {}
        self._on_each_primary(self._save, "saved")

    def restore(self) -> None:
        """Undo all changes since the data was saved. Raises LaunchError if a shard refuses that."""
        self._on_each_primary(self._restore, "restored")

    def _save(self, shard: str, connect: Connect) -> None:
        with connect(0) as client:
            self._functions[shard] = client.function_dump()
            numbers = databases_of(client)
        self._databases[shard] = {}
        for number in numbers:
            with connect(number) as client:
                self._databases[shard][number] = values_of(client)

    def _restore(self, shard: str, connect: Connect) -> None:
        saved = self._databases[shard]
        with connect(0) as client:
            if client.function_dump() != self._functions[shard]:
                client.function_restore(self._functions[shard], "FLUSH")
            numbers = databases_of(client) | saved.keys()
        for number in numbers:
            with connect(number) as client:
                write_differences(client, saved.get(number, {}))

    def _on_each_primary(self, action: Callable[[str, Connect], None], outcome: str) -> None:
        """Call `action` for each shard, and retry it while that shard is unavailable."""

        def attempt(shard: str) -> bool:
            node = Launcher(self._cluster.directory).node(NodeId(self._cluster.primary(shard)))
            options: dict[str, Any] = {"socket_timeout": FLUSH_TIMEOUT_S, "retry": Retry(NoBackoff(), 0)}
            try:
                action(shard, lambda number: redis.Redis(node.host, node.port, number, **options))
            except REDIS_ERRORS as error:
                if type(error) is redis.ResponseError and UNAVAILABLE.isdisjoint(str(error).split()):
                    text = f"the data of shard {shard} cannot be {outcome}; use --azimuth-keep-data: {error}"
                    raise LaunchError(text) from error
                return False
            return True

        for shard in self._cluster.shards:
            wait_until(partial(attempt, shard), f"the data of shard {shard} is {outcome}")


def databases_of(client: Any) -> set[int]:
    """Return the numbers of the databases that have keys."""
    return {int(name.removeprefix("db")) for name in client.info("keyspace")}


def values_of(client: Any) -> dict[bytes, Value]:
    """Return all keys of the client's database with their values."""
    keys, pipeline = list(client.scan_iter(count=SCAN_COUNT)), client.pipeline(transaction=False)
    for key in keys:
        pipeline.dump(key).pexpiretime(key)
    replies = pipeline.execute()
    return {
        key: Value(payload, max(expires_ms, 0))
        for key, payload, expires_ms in zip(keys, replies[::2], replies[1::2], strict=True)
        if payload is not None and expires_ms != -2  # otherwise it has expired meanwhile
    }


def write_differences(client: Any, wanted: dict[bytes, Value]) -> None:
    """Delete and write keys so that the client's database has exactly the values `wanted`."""
    found, pipeline = values_of(client), client.pipeline(transaction=False)
    for key in found.keys() - wanted.keys():
        pipeline.delete(key)
    for key, value in wanted.items():
        if found.get(key) != value:
            pipeline.restore(key, value.expires_ms, value.payload, replace=True, absttl=True)
    pipeline.execute()
