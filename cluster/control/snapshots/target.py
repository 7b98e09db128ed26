"""The cluster that data files are written to, key by key."""

import itertools
import secrets
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from types import TracebackType
from typing import Any, Final, NamedTuple

import redis

from azimuth.cluster.control.launcher import Launcher
from azimuth.cluster.control.slot_change import known_owners
from azimuth.cluster.control.snapshots.large import parts
from azimuth.cluster.control.snapshots.room import Room
from azimuth.cluster.control.snapshots.scratch import BATCH_KEYS, Scratch
from azimuth.cluster.control.snapshots.shard_link import Login, ShardLink, ShardSilent, Words
from azimuth.cluster.control.up import counted
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.shard.shard_map import ShardMap
from azimuth.cluster.shard.slots import key_slot, key_slots
from azimuth.cluster.types import SLOT_COUNT, ShardId, Slot

# One command of so many strings, each so long with its key, still takes a node's fast path (cluster/native).
STRINGS_TOGETHER: Final = 31
STRING_BYTES: Final = 2000
STATUS_TIMEOUT_S: Final = 3.0
IN_FLIGHT: Final = 4  # batches a shard
RESTORE_BYTES: Final = 128  # what a RESTORE takes besides key and payload


class RestoreFailed(AzimuthError):
    """The cluster did not take everything, or does not hold what it took. One line."""


class Item(NamedTuple):
    key: bytes
    expire_ms: int  # since 1970; 0: never
    payload: bytes


class Strings(NamedTuple):
    """Of one slot. All of them are written, or none."""

    keys: list[bytes]
    values: list[bytes]

    def command(self) -> Words:
        words = self.keys * 2
        words[::2], words[1::2] = self
        return ("MSETNX", *words)


def printable(key: bytes) -> str:
    return repr(key[:100].decode(errors="backslashreplace")) + ("…" if len(key) > 100 else "")


# -- writing -----------------------------------------------------------------------------------------------


def shards_of_slots(owners: ShardMap) -> list[ShardId]:
    """By slot: it is asked for each key."""
    return [owners.owner(Slot(slot)) for slot in range(SLOT_COUNT)]


class Given:
    """What one database was given, by shard."""

    def __init__(self) -> None:
        self.permanent: Counter[ShardId] = Counter()  # keys without a time to live
        self.passing: Counter[ShardId] = Counter()  # the others
        self.written: defaultdict[ShardId, list[bytes]] = defaultdict(list)  # keys: by us alone
        self.unsettled: defaultdict[ShardId, list[Item]] = defaultdict(list)  # perhaps by us
        self.unsettled_strings: defaultdict[ShardId, list[Strings]] = defaultdict(list)
        # Large ones by the name under which each was built. Once it is gone, the key is by us.
        self.built: defaultdict[ShardId, dict[bytes, bytes]] = defaultdict(dict)


class Target:
    """A running cluster that is written to and read back: one thread and one connection a shard."""

    def __init__(self, launcher: Launcher, login: Login | None = None, *, undoes: bool = True) -> None:
        """`undoes`: after an error it is taken back, for which there must be room."""
        config = self.config = launcher.config
        self.room = Room(launcher)
        self._shard_of = shards_of_slots(ShardMap(config.topology))
        self.undoes = undoes
        self._stopped = threading.Event()
        shards = config.topology.shards
        authority = config.tls_in(launcher.directory) / "ca.crt" if config.tls else None
        self._links = {
            shard.id: ShardLink(shard, self._stopped, login=login, authority=authority) for shard in shards
        }
        self._threads = {
            shard.id: ThreadPoolExecutor(1, thread_name_prefix=f"restore-{shard.id}") for shard in shards
        }
        self._pending: dict[ShardId, deque[Future[Any]]] = {shard.id: deque() for shard in shards}
        self.database = 0  # that is written to
        self._given = {self.database: Given()}
        self._same_value = threading.Lock()
        self.scratch: Scratch | None = None  # what is being written comes from there

    def __enter__(self) -> "Target":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stopped.set()
        for thread in self._threads.values():
            thread.shutdown(wait=True, cancel_futures=True)
        for link in self._links.values():
            link.close()

    @property
    def given(self) -> Given:
        return self._given[self.database]

    def select(self, database: int) -> None:
        """What follows is for this one."""
        if database != self.database:
            for shard, link in self._links.items():
                self._threads[shard].submit(link.select, database).result()  # behind whatever is under way
            self.database = database
            self._given.setdefault(database, Given())
            if self.scratch is not None:
                self.scratch.select(database)

    def learn_owners(self, launcher: Launcher) -> None:
        """Of a cluster that was there before: slots may have moved."""
        self._shard_of = shards_of_slots(known_owners(launcher))

    def check_empty(self) -> None:
        """ConfigError if there is a key or a library of functions."""
        for shard in self._links:
            keys, functions = self._ask(shard, [("DBSIZE",), ("FUNCTION", "LIST")])
            if self.config.plain:
                (databases,) = self._ask(shard, [("INFO", "keyspace")])
                keys = sum(said["keys"] for said in databases.values())
            if keys or functions:
                raise ConfigError(
                    f"the cluster is not empty: shard {shard} holds {counted(keys, 'key')} and "
                    f"{len(functions)} function librar{'y' if len(functions) == 1 else 'ies'}; "
                    "only an empty one is filled"
                )

    def load_functions(self, functions: dict[str, bytes]) -> None:
        """To every shard."""
        commands: list[Words] = [
            ("FUNCTION", "LOAD", "REPLACE", functions[name]) for name in sorted(functions)
        ]
        for shard in self._links:
            self._ask(shard, commands)

    def drop_functions(self, libraries: Sequence[str]) -> None:
        for shard in self._links:
            self._threads[shard].submit(
                self._links[shard].run, [("FUNCTION", "DELETE", library) for library in libraries]
            ).result()

    def check_functions(self, functions: dict[str, bytes]) -> None:
        for shard in self._links:
            (there,) = self._ask(shard, [("FUNCTION", "LIST", "WITHCODE")])
            found = {bytes(each[b"library_code"]) for each in map(_pairs, there)}
            if found != set(functions.values()):
                raise RestoreFailed(
                    f"shard {shard} does not hold the libraries of functions that it was given"
                )

    def write_strings(self, strings: dict[bytes, bytes]) -> int:
        """As `write`, of keys that never expire. It is fast if those of a slot stand together."""
        size = sum(map(len, strings)) + sum(map(len, strings.values()))
        self.room.check(size)
        if self.undoes:
            self.room.note_written(strings)
        parts: defaultdict[ShardId, list[Strings]] = defaultdict(list)
        keys, values, end = list(strings), list(strings.values()), 0
        for slot, same in itertools.groupby(key_slots(keys)):
            shard, first = self._shard_of[slot], end
            end += len(list(same))
            self.given.permanent[shard] += end - first
            for begin in range(first, end, STRINGS_TOGETHER):
                some = slice(begin, min(begin + STRINGS_TOGETHER, end))
                parts[shard].append(Strings(keys[some], values[some]))
        for shard, part in parts.items():
            self._submit(shard, partial(self._write_strings, shard, part))
        return size

    def _write_strings(self, shard: ShardId, part: Sequence[Strings]) -> None:
        commands: list[Words] = [some.command() for some in part]
        commands += [("MGET", *some.keys) for some in part]
        doubtful: set[int] = set()
        try:
            replies = self._links[shard].run(commands, doubtful, raw=True)
        except ShardSilent:
            self.given.unsettled_strings[shard] += part
            raise
        for place, some in enumerate(part):  # all of them, before anything is raised
            if replies[place] == 1:
                self.given.written[shard] += some.keys
            elif place in doubtful:
                self.given.unsettled_strings[shard].append(some)
        for some, taken, there in zip(part, replies, replies[len(part) :], strict=False):
            if isinstance(taken, redis.exceptions.ResponseError):
                raise RestoreFailed(f"key {printable(some.keys[0])} was refused: {taken}")
            if there != some.values:
                self._check_strings(shard, some, taken=taken == 1)

    def _check_strings(self, shard: ShardId, some: Strings, *, taken: bool) -> None:
        """They were not read back. Perhaps only not yet, when their MSETNX had to be sent again."""
        wrong = sorted({*some.keys} - {*self._equal_strings(shard, some)})
        if not wrong:
            return
        if taken:
            raise RestoreFailed(
                f"key {printable(wrong[0])} was written, and is not there or has another value"
            )
        found = self._links[shard].run([("EXISTS", key) for key in wrong])
        key = wrong[found.index(1) if 1 in found else 0]
        raise RestoreFailed(f"key {printable(key)} is there already: another client writes, too")

    def _equal_strings(self, shard: ShardId, some: Strings) -> list[bytes]:
        """The keys that have the value that we want to write."""
        found = self._links[shard].run([("GET", key) for key in some.keys])
        return [key for key, value, there in zip(*some, found, strict=True) if there == value]

    def write(self, items: Sequence[Item]) -> int:
        """And read back, when it is committed. Returns their bytes. Raises RestoreFailed, ShardSilent:
        perhaps of an earlier call. And ConfigError: see room.py."""
        size = sum(len(item.key) + len(item.payload) for item in items)
        self.room.check(size)
        if self.undoes:
            self.room.note_written([item.key for item in items])
        for shard, part in self._by_shard(items).items():
            passing = sum(item.expire_ms > 0 for item in part)
            self.given.passing[shard] += passing
            self.given.permanent[shard] += len(part) - passing
            self._submit(shard, partial(self._write_part, shard, part))
        return size

    def _write_part(self, shard: ShardId, part: Sequence[Item]) -> None:
        commands: list[Words] = [
            (b"RESTORE", key, b"%d" % expire_ms, payload, b"ABSTTL") for key, expire_ms, payload in part
        ]
        commands += [("DUMP", item.key) for item in part]
        doubtful: set[int] = set()
        try:
            replies = self._links[shard].run(commands, doubtful, raw=True)
        except ShardSilent:
            self.given.unsettled[shard] += part
            raise
        self._check_taken(shard, part, replies[: len(part)], doubtful)
        for item, there in zip(part, replies[len(part) :], strict=True):
            if there != item.payload:
                self._check_read_back(shard, item)

    def _check_taken(
        self, shard: ShardId, part: Sequence[Item], replies: Sequence[Any], doubtful: set[int]
    ) -> None:
        if replies.count(b"OK") == len(part):
            self.given.written[shard] += [item.key for item in part]
            return
        trouble = ""
        for place, (item, reply) in enumerate(zip(part, replies, strict=True)):
            if not isinstance(reply, redis.exceptions.ResponseError):
                self.given.written[shard].append(item.key)
            elif not str(reply).startswith("BUSYKEY"):
                trouble = trouble or f"key {printable(item.key)} was refused: {reply}"
            elif not self._holds(shard, item):
                trouble = trouble or f"key {printable(item.key)} is there already: another client writes, too"
            elif place in doubtful:  # else another client has written the same
                self.given.written[shard].append(item.key)
        if trouble:
            raise RestoreFailed(trouble)

    def _check_read_back(self, shard: ShardId, item: Item) -> None:
        """It is not there byte for byte. Or it was not yet, when its RESTORE had to be sent again."""
        if not self._holds(shard, item) and not 0 < item.expire_ms <= time.time() * 1000:
            raise RestoreFailed(
                f"key {printable(item.key)} was written, and is not there or has another value"
            )

    def write_large(self, client: Any, key: bytes) -> int:
        """In parts, from the engine that has it. The key appears only when it is whole. Returns its bytes.
        Raises as `write`."""
        shard, name, size = self.owner(key), name_beside(key), 0
        self.given.written[shard].append(name)
        if self.undoes:
            self.room.note_written([name, key])
        for part in parts(client, key, name):
            written = sum(len(word) for words in part.writes for word in words if isinstance(word, bytes))
            self.room.check(written)
            self._ask(shard, part.writes, repeatable=True)
            size += written
        self.given.built[shard][name] = key
        (moved,) = self._ask(shard, [("RENAMENX", name, key)], repeatable=True)
        if moved == 0:
            del self.given.built[shard][name]
            raise RestoreFailed(f"key {printable(key)} is there already: another client writes, too")
        return size

    def expire(self, key: bytes, at_ms: int) -> None:
        self._ask(self.owner(key), [("PEXPIREAT", key, at_ms)])

    def read(self, key: bytes, commands: Sequence[Words]) -> list[Any]:
        return self._ask(self.owner(key), commands)

    def _holds(self, shard: ShardId, item: Item) -> bool:
        """Does it have the value that we want to write?"""
        (there,) = self._links[shard].run([("DUMP", item.key)])
        if there == item.payload or self.scratch is None or not isinstance(there, bytes):
            return bool(there == item.payload)
        with self._same_value:
            return self.scratch.same_value(item.key, there)

    def take_back(self) -> None:
        """Remove what we have written, and nothing that another client has. May raise ShardSilent."""
        self.undoes = False  # it is tried once
        for pending in self._pending.values():
            for batch in pending:
                batch.cancel()  # or a shard that is silent is waited for once for each
            pending.clear()
        for database in sorted(self._given):
            self.select(database)
            for shard in self._links:
                self._threads[shard].submit(self._take_back, shard).result()  # behind whatever is under way

    def _take_back(self, shard: ShardId) -> None:
        link, written = self._links[shard], self.given.written[shard]
        for name, key in self.given.built[shard].items():
            if link.run([("EXISTS", name)]) == [0]:
                written.append(key)
        written += [item.key for item in self.given.unsettled[shard] if self._holds(shard, item)]
        for some in self.given.unsettled_strings[shard]:
            written += self._equal_strings(shard, some)
        for begin in range(0, len(written), BATCH_KEYS):
            for reply in link.run([("UNLINK", key) for key in written[begin : begin + BATCH_KEYS]]):
                if isinstance(reply, redis.exceptions.ResponseError):
                    raise RestoreFailed(f"shard {shard} refused UNLINK: {reply}")

    def wait(self) -> None:
        """Until everything is written. Raises as `write`."""
        for pending in self._pending.values():
            while pending:
                pending.popleft().result()

    def expect(self, database: int, shard: ShardId, keys: int, expiring: int) -> None:
        """It has begun with so many."""
        given = self._given.setdefault(database, Given())
        given.permanent[shard], given.passing[shard] = keys - expiring, expiring

    def check_counts(self) -> None:
        """RestoreFailed unless each shard holds as many keys as it was given, but for those that expire."""
        for database in sorted(self._given):
            self.select(database)
            self._check_count()

    def _check_count(self) -> None:
        for shard in self._links:
            (count,) = self._ask(shard, [("DBSIZE",)])
            least = self.given.permanent[shard]
            most = least + self.given.passing[shard]
            if not least <= count <= most:
                raise RestoreFailed(
                    f"shard {shard} holds {count} keys instead of {most}: did another client write?"
                )

    # -- all shards alike

    def _by_shard(self, items: Sequence[Item]) -> dict[ShardId, list[Item]]:
        parts: dict[ShardId, list[Item]] = {}
        shard_of = self._shard_of
        for slot, item in zip(key_slots([item.key for item in items]), items, strict=True):
            parts.setdefault(shard_of[slot], []).append(item)
        return parts

    def owner(self, key: bytes) -> ShardId:
        return self._shard_of[key_slot(key)]

    def _submit(self, shard: ShardId, job: Any) -> None:
        pending = self._pending[shard]
        while pending and (len(pending) >= IN_FLIGHT or pending[0].done()):
            pending.popleft().result()
        pending.append(self._threads[shard].submit(job))

    def _ask(self, shard: ShardId, commands: Sequence[Words], *, repeatable: bool = False) -> list[Any]:
        """`repeatable`: an error of one that may have been executed before only says that it was."""
        doubtful: set[int] = set()
        replies = self._threads[shard].submit(self._links[shard].run, commands, doubtful).result()
        for place, (words, reply) in enumerate(zip(commands, replies, strict=True)):
            if isinstance(reply, redis.exceptions.ResponseError) and not (repeatable and place in doubtful):
                raise RestoreFailed(f"shard {shard} refused {words[0]!s}: {reply}")
        return list(replies)


def name_beside(key: bytes) -> bytes:
    """An unused name, in the key's slot."""
    slot, stem = key_slot(key), f"azimuth-restore-{secrets.token_hex(8)}-".encode()
    return next(name for name in (b"%s%d" % (stem, n) for n in itertools.count()) if key_slot(name) == slot)


def _pairs(library: Any) -> dict[bytes, Any]:
    return library if isinstance(library, dict) else dict(zip(library[::2], library[1::2], strict=True))
