"""The cluster that data files are written to, key by key."""

import itertools
import secrets
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Container, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from types import TracebackType
from typing import Any, Final

import redis

from azimuth.cluster.control.launcher import Launcher
from azimuth.cluster.control.slot_change import known_owners
from azimuth.cluster.control.snapshots.batches import Batch, Reading
from azimuth.cluster.control.snapshots.large import parts
from azimuth.cluster.control.snapshots.room import Room
from azimuth.cluster.control.snapshots.scratch import BATCH_KEYS, Scratch
from azimuth.cluster.control.snapshots.sets import Report
from azimuth.cluster.control.snapshots.shard_link import Login, ShardLink, ShardSilent, Words
from azimuth.cluster.control.up import counted
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.shard.shard_map import ShardMap
from azimuth.cluster.shard.slots import key_slot
from azimuth.cluster.types import SLOT_COUNT, ShardId, Slot

STATUS_TIMEOUT_S: Final = 3.0
IN_FLIGHT: Final = 4  # batches a shard
UNDOING: Final = "removing the restored keys"
TAKEN: Final = frozenset({b"OK", 1})  # replies to a write


class RestoreFailed(AzimuthError):
    """The cluster did not take everything, or does not hold what it took. One line."""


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
        self.unsettled: defaultdict[ShardId, list[Batch]] = defaultdict(list)  # perhaps by us
        # Large ones by the name under which each was built. Once it is gone, the key is by us.
        self.built: defaultdict[ShardId, dict[bytes, bytes]] = defaultdict(dict)


class Target:
    """A running cluster that is written to and read back: one thread and one connection a shard."""

    def __init__(self, launcher: Launcher, login: Login | None = None, *, undoes: bool = True) -> None:
        """`undoes`: after an error it is taken back, for which there must be room."""
        config = self.config = launcher.config
        self.room = Room(launcher)
        self.shard_of = shards_of_slots(ShardMap(config.topology))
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
        self.scratch: Scratch | None = None  # compares payloads
        # An engine with each file that a shard has taken whole. Asked for only to take them back.
        self.loaded_files: Callable[[], Iterable[Scratch]] = list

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

    def learn_owners(self, launcher: Launcher) -> None:
        """Of a cluster that was there before: slots may have moved."""
        self.shard_of = shards_of_slots(known_owners(launcher))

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

    def has_memory(self, shard: ShardId, size: int) -> bool:
        """Would `maxmemory` let it take so many bytes?"""
        (said,) = self._ask(shard, [("INFO", "memory")])
        return not said.get("maxmemory") or size <= int(said["maxmemory"])

    def load_functions(self, functions: dict[str, bytes]) -> None:
        """To every shard."""
        commands: list[Words] = [
            ("FUNCTION", "LOAD", "REPLACE", functions[name]) for name in sorted(functions)
        ]
        for shard in self._links:
            self._ask(shard, commands)

    def drop_functions(self, functions: dict[str, bytes]) -> None:
        """Those that no client has replaced."""
        for shard in self._links:
            ours = sorted(self._functions(shard).items() & functions.items())
            commands = [("FUNCTION", "DELETE", library) for library, _ in ours]
            self._threads[shard].submit(self._links[shard].run, commands).result()

    def lacking_functions(self, functions: dict[str, bytes]) -> dict[str, bytes]:
        """Those of which some shard has no version."""
        everywhere = set(functions).intersection(*map(self._functions, self._links))
        return {library: code for library, code in functions.items() if library not in everywhere}

    def check_functions(self, functions: dict[str, bytes]) -> None:
        for shard in self._links:
            if not functions.items() <= self._functions(shard).items():
                raise RestoreFailed(
                    f"shard {shard} does not hold the libraries of functions that it was given"
                )

    def _functions(self, shard: ShardId) -> dict[str, bytes]:
        (there,) = self._ask(shard, [("FUNCTION", "LIST", "WITHCODE")])
        return {each[b"library_name"].decode(): bytes(each[b"library_code"]) for each in map(_pairs, there)}

    def write(self, batch: Batch) -> None:
        """And read back, when it is committed. Raises RestoreFailed, ShardSilent: perhaps of an earlier call.
        And ConfigError: see room.py."""
        self.room.check(batch.size)
        if self.undoes:
            self.room.note_written(batch.keys)
        (self.given.passing if batch.expiries else self.given.permanent)[batch.shard] += len(batch.keys)
        pending = self._pending[batch.shard]
        while pending and (len(pending) >= IN_FLIGHT or pending[0].done()):
            pending.popleft().result()
        pending.append(self._threads[batch.shard].submit(self._write, batch))

    def _write(self, batch: Batch) -> None:
        writes, doubtful = batch.writes(), set[int]()
        try:
            replies = self._links[batch.shard].run([*writes, *batch.reads()], doubtful, raw=True)
        except ShardSilent:
            self.given.unsettled[batch.shard].append(batch)
            raise
        if TAKEN.issuperset(replies[: len(writes)]):
            self.given.written[batch.shard] += batch.keys
        else:
            self._check_taken(batch, replies[: len(writes)], doubtful)
        # A read may have come too early, when its write had to be sent again.
        suspect = batch.only(self._differing(batch, replies[len(writes) :]))
        if wrong := self._lacking(suspect):
            raise RestoreFailed(
                f"key {printable(wrong[0])} was written, and is not there or has another value"
            )

    def _check_taken(self, batch: Batch, replies: Sequence[Any], doubtful: set[int]) -> None:
        """Some keys were refused, or were there: by our own first try, or by another client."""
        taken, there, perhaps, trouble = list[int](), list[int](), list[int](), ""
        for write, reply in enumerate(replies):
            places = batch.places_of(write)
            (taken if reply in TAKEN else there).extend(places)
            if reply not in TAKEN and write in doubtful:
                perhaps += places
            if isinstance(reply, Exception) and not str(reply).startswith("BUSYKEY"):
                trouble = trouble or f"key {printable(batch.keys[places[0]])} was refused: {reply}"
        written, unsettled = self.given.written[batch.shard], self.given.unsettled[batch.shard]
        written += batch.only(taken).keys
        unsettled.append(batch.only(perhaps))
        if trouble:
            raise RestoreFailed(trouble)
        if wrong := self._lacking(batch.only(there)):
            found = self._links[batch.shard].run([("EXISTS", key) for key in wrong])
            key = wrong[found.index(1) if 1 in found else 0]
            raise RestoreFailed(f"key {printable(key)} is there already: another client writes, too")
        written += self._held(unsettled[-1])
        unsettled.pop()

    def _lacking(self, batch: Batch) -> list[bytes]:
        """The keys that do not have our value now, but for those that are gone because their time is over."""
        replies = self._read(batch)
        found, now_ms = batch.found(replies), time.time() * 1000
        gone = {
            at for at, expire_ms in enumerate(batch.expiries) if expire_ms <= now_ms and found[at] is None
        }
        return [batch.keys[at] for at in self._differing(batch, replies) if at not in gone]

    def _held(self, batch: Batch) -> list[bytes]:
        """The keys that have our value now."""
        others = set(self._differing(batch, self._read(batch)))
        return [key for at, key in enumerate(batch.keys) if at not in others]

    def _read(self, batch: Batch) -> list[Any]:
        return self._links[batch.shard].run(batch.reads(), raw=True) if batch.keys else []

    def _differing(self, batch: Batch, replies: list[Any]) -> list[int]:
        """The places where the replies to its reads do not have our value."""
        found = batch.found(replies)
        if found == batch.values:
            return []
        places = {at for at, value in enumerate(batch.values) if found[at] != value}
        dumps = [at for at in places if batch.is_dumped and isinstance(found[at], bytes)]
        if dumps and self.scratch is not None:
            said = self.scratch.meanings([it for at in dumps for it in (batch.values[at], found[at])])
            places -= {at for at, ours, its in zip(dumps, said[::2], said[1::2], strict=True) if ours == its}
        return sorted(places)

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

    def holds_large(self, client: Any, key: bytes) -> bool:
        """With the value that this engine has."""
        link, thread = self._links[self.owner(key)], self._threads[self.owner(key)]

        def is_same(reads: Sequence[Words]) -> bool:
            ours = [client.execute_command(*words) for words in reads]
            return ours == list(thread.submit(link.run, reads).result())

        # The second time, if a field of a hash has expired between the two.
        return all(is_same(part.reads) or is_same(part.reads) for part in parts(client, key, b""))

    def take_back(self, report: Report) -> None:
        """Remove what we have written, and nothing that another client has. May raise ShardSilent."""
        self.undoes = False  # it is tried once
        for pending in self._pending.values():
            for batch in pending:
                batch.cancel()  # or a shard that is silent is waited for once for each
            pending.clear()
        for database in sorted(self._given):
            self.select(database)
            for done, shard in enumerate(self._links):
                report(UNDOING, done, len(self._links))
                self._threads[shard].submit(self._take_back, shard).result()  # behind whatever is under way
        for scratch in self.loaded_files():
            self.scratch = scratch
            for database in scratch.keys_of_databases():
                scratch.select(database)
                self.select(database)
                self._take_back_file(scratch, report)

    def _take_back_file(self, scratch: Scratch, report: Report) -> None:
        """Its shard has served since: a key that a client has changed stays."""
        reading, done = Reading(scratch, self.shard_of, self.config.limits.command_bytes_max), 0
        for batch in reading.batches:
            report(f"{UNDOING} of shard {batch.shard}", done, reading.total)
            done += len(batch.keys)
            self._threads[batch.shard].submit(self._unlink_held, batch).result()
        for key in reading.large:
            if self.holds_large(scratch.client, key):
                self._ask(self.owner(key), [("UNLINK", key)])

    def _unlink_held(self, batch: Batch) -> None:
        self._unlink(batch.shard, self._held(batch))

    def _take_back(self, shard: ShardId) -> None:
        link, written = self._links[shard], self.given.written[shard]
        for name, key in self.given.built[shard].items():
            if link.run([("EXISTS", name)]) == [0]:
                written.append(key)
        for batch in self.given.unsettled[shard]:
            written += self._held(batch)
        self._unlink(shard, written)

    def _unlink(self, shard: ShardId, keys: Sequence[bytes]) -> None:
        link = self._links[shard]
        for begin in range(0, len(keys), BATCH_KEYS):
            for reply in link.run([("UNLINK", key) for key in keys[begin : begin + BATCH_KEYS]], raw=True):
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

    def check_counts(self, but: Container[ShardId] = ()) -> None:
        """RestoreFailed unless each shard holds as many keys as it was given, but for those that expire."""
        for database in sorted(self._given):
            self.select(database)
            self._check_count([shard for shard in self._links if shard not in but])

    def _check_count(self, shards: Iterable[ShardId]) -> None:
        for shard in shards:
            (count,) = self._ask(shard, [("DBSIZE",)])
            least = self.given.permanent[shard]
            most = least + self.given.passing[shard]
            if not least <= count <= most:
                raise RestoreFailed(
                    f"shard {shard} holds {count} keys instead of {most}: did another client write?"
                )

    # -- all shards alike

    def owner(self, key: bytes) -> ShardId:
        return self.shard_of[key_slot(key)]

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
