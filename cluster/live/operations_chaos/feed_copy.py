"""Replays the change feed into a stock Valkey, and compares all its keys with the cluster's.

The copy is in import mode and expires nothing itself, so the feed must bring every expiry. A client writes
keys and hash fields that expire soon, in all slots. Clients also write during a comparison, so a key is read
again until the feed shows no change of it around that read.
"""

import random
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import batched
from pathlib import Path
from typing import Any, Final

import redis

from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.restore.shard_link import Command, Login, ask_raw
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.changes.commands.feed import Feed
from azimuth.cluster.changes.events import Change
from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.reader import NOW, FeedGone
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.slowness import SystemClock, slowness
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.clients.raw_client import Address, Connection, Lost
from azimuth.cluster.live.harness.cluster import LiveCluster
from azimuth.cluster.scenario.workloads.users import PASSWORD, WRITER
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.system.valkey.binary import EMPTY_RDB, find_engine
from azimuth.cluster.types import SLOT_COUNT

TIMEOUT_S: Final = 90.0  # without progress
BATCH_KEYS: Final = 1_000
EXPIRING_KEYS: Final = 5_000
WRITE_INTERVAL_S: Final = 0.1
_SPARE_KEY: Final = b"azimuth-compared"

Value = tuple[bytes | None, int]  # the replies to DUMP and PEXPIRETIME


class FeedCopy:
    """The copy of a run's cluster. It must be closed. Its methods raise AzimuthError."""

    def __init__(self, cluster: LiveCluster, seed: int) -> None:
        self.changes = self.comparisons = 0
        self._cluster, self._chance = cluster, random.Random(f"expiring keys {seed}")
        self._stopped, self._threads = threading.Event(), list[threading.Thread]()
        self._failure: Exception | None = None  # of the thread that follows the feed
        self._is_complete = False  # False before the first copy, and after the feed's position was gone
        self._stack = ExitStack()

    def close(self) -> None:
        self._stop_threads()
        self._stack.close()

    def start(self) -> None:
        """Copy the cluster's keys, and follow the feed."""
        file = Path(self._stack.enter_context(tempfile.TemporaryDirectory())) / "empty.rdb"
        file.write_bytes(EMPTY_RDB)
        scratch = self._stack.enter_context(loaded(find_engine(None), DataFile(file), "the feed's copy"))
        self._copy: Any = self._stack.enter_context(scratch.client.client())
        for command in ("CONFIG SET import-mode yes", "REPLICAOF NO ONE", "CLIENT IMPORT-SOURCE ON"):
            self._copy.execute_command(*command.split())
        login = Login(WRITER, PASSWORD) if self._cluster.security.logs_in else None
        feed = Feed(Launcher(self._cluster.launcher.directory), login, KeyFilter(), NOW)
        self._feed = self._stack.enter_context(feed)
        self.compare()

    def compare(self) -> bool:
        """Compare all keys and return True. If the logs no longer reach back to the feed's position, copy
        the keys anew and return False. Then follow the feed again."""
        self._stop_threads()
        failure, self._failure = self._failure, None
        try:
            if failure is not None:
                raise failure
            if self._is_complete:
                self._visit_all(self._compare_values)
                self.comparisons += 1
        except FeedGone:
            self._is_complete = False
        if not (was_compared := self._is_complete):
            self._feed.restart(NOW)
            self._copy.flushall()
            self._visit_all(self._store_values)
            self._is_complete = True
        token = self._feed.reader.token()
        assert token is not None
        self._feed.restart(token)
        self._stopped.clear()
        self._threads = [threading.Thread(target=it, daemon=True) for it in (self._follow, self._write)]
        for thread in self._threads:
            thread.start()
        return was_compared

    def _stop_threads(self) -> None:
        self._stopped.set()
        while self._threads:
            self._threads.pop().join()

    # -- the feed --

    def _follow(self) -> None:
        try:
            for changes in self._feed.batches():
                self._apply(changes)
                if self._stopped.is_set():
                    return
        except Exception as error:
            self._failure = error

    def _apply(self, changes: Sequence[Change]) -> None:
        self.changes += len(changes)
        commands = [(name, *arguments) for name, arguments in (change.command for change in changes)]
        for change, reply in zip(changes, self._ask_copy(commands), strict=True):
            if isinstance(reply, Exception) and self._is_complete:
                raise AzimuthError(f"the copy refuses {change.name.decode()} of change {change.id}: {reply}")

    def _ask_copy(self, commands: Sequence[Command]) -> list[Any]:
        return [
            reply
            for batch in batched(commands, BATCH_KEYS, strict=False)
            for reply in ask_raw(self._copy, batch)
        ]

    def _catch_up(self) -> Iterator[Change]:
        """Apply and yield the changes up to the present."""
        deadline = time.monotonic() + TIMEOUT_S * slowness()
        for changes in self._feed.batches(NOW):
            self._apply(changes)
            yield from changes
            if time.monotonic() > deadline:
                raise AzimuthError("the feed does not reach the present although the cluster serves")

    # -- the keys --

    def _visit_all(self, visit: Callable[[dict[bytes, Value]], list[bytes]]) -> None:
        """Pass `visit` the cluster's value of each key of the cluster or the copy, at the copy's position in
        the feed. It returns the keys that it needs again."""
        waiter = SystemClock().waiter(TIMEOUT_S, poll_s=0.01, error=AzimuthError)
        left: set[bytes] | None = None
        while left is None or left:
            primaries = self._cluster.primaries_by_slot()  # first, so that few keys change around the read
            for change in self._catch_up():  # one that reads a missing key writes wrong values
                if left and not self._is_complete and not left.isdisjoint(change.arguments):
                    left.update(change.keys)
            trouble = "clients keep changing them"
            try:
                if len(primaries) < SLOT_COUNT:
                    raise Lost("a shard has no primary")
                keys = self._all_keys(primaries) if left is None else left
                values = self._read(primaries, keys)
            except (OSError, Lost) as error:
                trouble = str(error)
            else:
                left = keys - values.keys()
                for change in self._catch_up():
                    left.update(change.keys if not keys.isdisjoint(change.arguments) else ())
                left.update(visit({key: value for key, value in values.items() if key not in left}))
                if len(left) < len(keys):
                    waiter.deadline.extend()
            waiter.sleep_or_raise("the cluster's keys", trouble)

    def _ask(self, address: Address, commands: Sequence[Sequence[bytes]]) -> list[Any]:
        timeout_s, replies = TIMEOUT_S * slowness(), list[Any]()
        with closing(Connection(address, timeout_s, self._cluster.security)) as connection:
            for batch in batched(commands, BATCH_KEYS, strict=False):
                data = b"".join(pack(list(words)) for words in batch)
                replies += connection.exchange(data, len(batch), time.monotonic() + timeout_s)
        return replies

    def _all_keys(self, primaries: dict[int, Address]) -> set[bytes]:
        keys = set(self._copy.keys())
        for address in set(primaries.values()):
            if isinstance(found := self._ask(address, [(b"KEYS", b"*")])[0], Exception):
                raise Lost(str(found))
            keys.update(found)
        return keys

    def _read(self, primaries: dict[int, Address], keys: set[bytes]) -> dict[bytes, Value]:
        """Return the values of those of `keys` that the cluster serves."""
        values: dict[bytes, Value] = {}
        owners = {key: primaries[key_slot(key)] for key in keys}
        for address in set(owners.values()):
            own = [key for key, owner in owners.items() if owner == address]
            replies = self._ask(address, [(name, key) for key in own for name in (b"DUMP", b"PEXPIRETIME")])
            for key, dump, expiry_ms in zip(own, replies[::2], replies[1::2], strict=True):
                if not (isinstance(dump, Exception) or isinstance(expiry_ms, Exception)):
                    values[key] = dump, expiry_ms
        return values

    def _store_values(self, values: dict[bytes, Value]) -> list[bytes]:
        replies = self._ask_copy([_restore(key, value) for key, value in values.items()])
        return [key for key, reply in zip(values, replies, strict=True) if isinstance(reply, Exception)]

    def _compare_values(self, values: dict[bytes, Value]) -> list[bytes]:
        replies = self._ask_copy([(name, key) for key in values for name in (b"DUMP", b"PEXPIRETIME")])
        again = []
        for (key, value), dump, expiry_ms in zip(values.items(), replies[::2], replies[1::2], strict=True):
            if (dump, expiry_ms) == value:
                continue
            if dump is None or value[0] is None:
                raise AzimuthError(f"{key!r} is only in the {'cluster' if dump is None else 'copy'}")
            # Equal values may have different encodings or orders.
            digest = (b"DEBUG", b"DIGEST-VALUE", key, _SPARE_KEY)
            restored, digests, _ = self._ask_copy([_restore(_SPARE_KEY, value), digest, (b"DEL", _SPARE_KEY)])
            if isinstance(restored, redis.RedisError):  # all its fields have expired
                again.append(key)
            elif expiry_ms != value[1] or len(set(digests)) > 1:
                raise AzimuthError(f"{key!r} is {(dump, expiry_ms)!r:.200} instead of {value!r:.200}")
        return again

    def _write(self) -> None:
        """Write keys and hash fields that expire soon. The replies do not matter."""
        chance = self._chance
        while not self._stopped.wait(WRITE_INTERVAL_S):
            with suppress(OSError, Lost, AzimuthError), ExitStack() as stack:
                primaries, deadline = self._cluster.primaries_by_slot(), time.monotonic() + 3
                connections = {
                    address: stack.enter_context(closing(Connection(address, 1, self._cluster.security)))
                    for address in set(primaries.values())
                }
                while time.monotonic() < deadline - 1 and not self._stopped.wait(WRITE_INTERVAL_S):
                    writes = [_expiring_write(chance) for _ in range(20)]
                    for address, connection in connections.items():
                        own = [
                            it
                            for group in writes
                            for it in group
                            if primaries.get(key_slot(it[1])) == address
                        ]
                        connection.exchange(b"".join(map(pack, own)), len(own), deadline)


def _restore(key: bytes, value: Value) -> Command:
    dump, expiry_ms = value
    return (
        (b"DEL", key) if dump is None else (b"RESTORE", key, max(expiry_ms, 0), dump, b"REPLACE", b"ABSTTL")
    )


def _expiring_write(chance: random.Random) -> list[list[bytes]]:
    number, life_ms = chance.randrange(EXPIRING_KEYS), b"%d" % chance.randint(20, 3_000)
    key, field = b"azimuth-expiring:%d" % number, b"%d" % chance.randrange(3)
    if number % 2:
        return [[b"SET", key, life_ms, b"PX", life_ms]]
    lasting = [b"lasting", life_ms] if number % 4 else []
    return [[b"HSET", key, field, life_ms, *lasting], [b"HPEXPIRE", key, life_ms, b"FIELDS", b"1", field]]
