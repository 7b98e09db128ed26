"""Saves the data and settings of the pytest plugin's cluster before a test, and restores them afterwards.

The data are keys, function libraries, cached scripts and index definitions. A flush would also delete what
fixtures of a wider scope have loaded, so only what differs is deleted or written.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple

import redis

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import change_settings
from azimuth.cluster.errors import LaunchError
from azimuth.cluster.live.app.traffic import UNAVAILABLE
from azimuth.cluster.live.fixture_cluster import FLUSH_TIMEOUT_S, REDIS_ERRORS, AzimuthCluster, wait_until
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.operations.settings import read_settings
from azimuth.cluster.search.queries.definitions import Definitions, decode_definitions
from azimuth.cluster.search.queries.replies import as_map
from azimuth.cluster.shard.settings import Changes, Values
from azimuth.cluster.types import NodeId

SCAN_COUNT: Final = 1000

Connect = Callable[[int], Any]  # returns a client for one database of a shard's primary


class Value(NamedTuple):
    payload: bytes  # of DUMP
    expires_ms: int  # 0 if it never expires


class Primary(NamedTuple):
    """A shard's primary, and what it reports about itself."""

    shard: str
    connect: Connect
    scripts: frozenset[bytes]
    indexes: Definitions


class SavedShard(NamedTuple):
    databases: dict[int, dict[bytes, Value]]
    functions: bytes  # of FUNCTION DUMP
    scripts: frozenset[bytes]
    indexes: Definitions


class SavedData:
    """The data and settings of a cluster at the time when this object was created."""

    def __init__(self, cluster: AzimuthCluster) -> None:
        self._cluster = cluster
        self._settings = read_settings(Launcher(cluster.directory)).values
        self._shards: dict[str, SavedShard] = {}
        self._on_each_primary(self._save, "saved")

    def matches(self, other: SavedData) -> bool:
        return (self._settings, self._shards) == (other._settings, other._shards)

    def restore(self) -> None:
        """Undo all changes since the data was saved. Raises AzimuthError if the cluster refuses that."""
        launcher = Launcher(self._cluster.directory)
        if read_settings(launcher).values != self._settings:  # first, because a memory limit refuses writes
            change_settings(launcher, self._changed_settings)
        self._on_each_primary(self._restore, "restored")

    def _changed_settings(self, values: Values) -> Changes:
        """Return the saved value of each setting that has another one in `values`."""
        saved = self._settings
        return {name: saved.get(name) for name in {*saved, *values} if saved.get(name) != values.get(name)}

    def _save(self, primary: Primary) -> None:
        with primary.connect(0) as client:
            functions, numbers = client.function_dump(), databases_of(client)
        databases = {}
        for number in numbers:
            with primary.connect(number) as client:
                databases[number] = values_of(client)
        self._shards[primary.shard] = SavedShard(databases, functions, primary.scripts, primary.indexes)

    def _restore(self, primary: Primary) -> None:
        saved = self._shards[primary.shard]
        with primary.connect(0) as client:
            if client.function_dump() != saved.functions:
                client.function_restore(saved.functions, "FLUSH")
            if primary.scripts != saved.scripts:
                client.script_flush()
                for text in saved.scripts:
                    client.script_load(text)
            restore_indexes(client, primary.indexes, saved.indexes)
            numbers = databases_of(client) | saved.databases.keys()
        for number in numbers:
            with primary.connect(number) as client:
                write_differences(client, saved.databases.get(number, {}))

    def _on_each_primary(self, action: Callable[[Primary], None], outcome: str) -> None:
        """Call `action` for each shard, and retry it while that shard is unavailable."""
        launcher = Launcher(self._cluster.directory)

        def attempt(shard: str) -> bool:
            node = launcher.node(NodeId(self._cluster.primary(shard)))
            connect = partial(
                self._cluster.admin_client, node.host, node.port, socket_timeout=FLUSH_TIMEOUT_S
            )
            try:
                found = admin.scripts_and_indexes(node.id)
                if not found.error:
                    indexes = decode_definitions(found.indexes) if found.indexes else Definitions()
                    action(Primary(shard, connect, frozenset(found.scripts), indexes))
            except (Unreachable, *REDIS_ERRORS) as error:
                is_refusal = type(error) in (Unreachable, redis.ResponseError)
                if is_refusal and UNAVAILABLE.isdisjoint(str(error).split()):
                    text = f"the data of shard {shard} cannot be {outcome}; use --azimuth-keep-data: {error}"
                    raise LaunchError(text) from error
                return False
            return not found.error

        with launcher.admin() as admin:
            for shard in self._cluster.shards:
                wait_until(partial(attempt, shard), f"the data of shard {shard} is {outcome}")


class Rollback:
    """The undoing of all changes that one test makes after this object was created."""

    def __init__(self, cluster: AzimuthCluster) -> None:
        self._cluster = cluster
        self._saved: SavedData | None = SavedData(cluster)  # None if the test's changes must stay

    @contextmanager
    def keeping_changes(self) -> Iterator[None]:
        """Exempt the changes of the `with` block from the rollback. If they cannot be separated from earlier
        changes of the test, cancel the rollback."""
        saved, before = self._saved, self._current_data()
        yield
        after = self._current_data()
        if saved is None or before is None or after is None:
            self._saved = None
        elif not after.matches(before):
            self._saved = after if before.matches(saved) else None

    def _current_data(self) -> SavedData | None:
        """Return the cluster's data, or None during a fault, when a shard may have no primary."""
        return SavedData(self._cluster) if is_whole(self._cluster) else None

    def run(self) -> None:
        if self._saved is not None:
            self._saved.restore()


def is_whole(cluster: AzimuthCluster) -> bool:
    """Return whether every node runs and none is paused."""
    launcher = Launcher(cluster.directory)
    return launcher.running().keys() - launcher.paused() == set(launcher.node_ids())


def restore_indexes(client: Any, found: Definitions, wanted: Definitions) -> None:
    """Change the index definitions of all shards from `found` to `wanted`, and wait until the changed indexes
    contain the existing keys."""

    def is_filled(name: bytes) -> bool:
        return not int(as_map(client.execute_command("FT.INFO", name))[b"indexing"])

    changes = list(found.changes_to(wanted))
    for change in changes:
        client.execute_command(*change.words)
    for name in wanted.indexes if changes else ():
        wait_until(partial(is_filled, name), f"the index {name!r} is filled")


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
