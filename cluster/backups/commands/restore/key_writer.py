"""Writes the data of a restore to a running cluster, key by key.

Clients may use the cluster meanwhile. No command here replaces a key or a library, or changes a key once it
is visible. See undo.py for when keys are removed after a failure.
"""

import itertools
import secrets
import threading
import time
from collections import Counter, deque
from collections.abc import Container, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from types import TracebackType
from typing import Any, Final

import redis

from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.backups.commands.restore import undo
from azimuth.cluster.backups.commands.restore.batches import Batch
from azimuth.cluster.backups.commands.restore.disk_space import DiskSpace
from azimuth.cluster.backups.commands.restore.large_values import (
    has_same_elements,
    is_written_as_payload,
    write_commands,
)
from azimuth.cluster.backups.commands.restore.lost_replies import (
    StreamPosition,
    keys_written_since,
    read_position,
)
from azimuth.cluster.backups.commands.restore.shard_link import (
    IN_DOUBT,
    PAUSE_S,
    Login,
    ShardLink,
    ShardSilent,
    Words,
)
from azimuth.cluster.backups.commands.scratch_engine import BATCH_KEYS, Scratch
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError, ConfigError, counted
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.slot_moves.operations.move_slots import known_owners
from azimuth.cluster.system.valkey.modules import locate_modules
from azimuth.cluster.types import SLOT_COUNT, ShardId, Slot, Subscribers

STATUS_TIMEOUT_S: Final = 3.0
IN_FLIGHT: Final = 4  # batches per shard
UNDOING: Final = "removing the restored keys"
MORE_MEMORY: Final = "raise it with `azimuth parameters`, or add shards"  # the remedy for `maxmemory`
TAKEN: Final = frozenset({b"OK", 1})  # the replies to a successful write
ATTEMPTS_MAX: Final = 10  # attempts for a batch whose replies are lost
STREAM_ATTEMPTS_MAX: Final = 3
LIBRARIES_SPREAD_S: Final = 15.0  # for the first shard to send its libraries to the others
_PUBLISH: Final = load_lua(__file__, "publish_key.lua").decode()


class RestoreFailed(AzimuthError):
    """The cluster refused some of the restored data, or does not hold what was written."""


def printable(key: bytes) -> str:
    return repr(key[:100].decode(errors="backslashreplace")) + ("…" if len(key) > 100 else "")


# -- writing -----------------------------------------------------------------------------------------------


def shards_of_slots(owners: ShardMap) -> list[ShardId]:
    """Return the owner of every slot as a list, for a fast lookup per key."""
    return [owners.owner(Slot(slot)) for slot in range(SLOT_COUNT)]


class Given:
    """The number of keys that a restore has written to one database, by shard."""

    def __init__(self) -> None:
        self.permanent: Counter[ShardId] = Counter()  # keys that cannot expire
        self.expiring: Counter[ShardId] = Counter()

    def add(self, shard: ShardId, keys: int, expiring: int) -> None:
        """Count `keys` more keys in `shard`, of which `expiring` may expire."""
        self.permanent[shard] += keys - expiring
        self.expiring[shard] += expiring


class Target:
    """The running cluster that a restore writes to and reads back from, with one thread and one connection
    per shard."""

    def __init__(self, launcher: Launcher, login: Login | None = None, *, undoes: bool = True) -> None:
        """Prepare a restore's connections to all shards. `undoes` is whether a failed restore is rolled back
        by deleting its keys. If so, disk space is reserved for the rollback."""
        config = self.config = launcher.config
        self.module_files = locate_modules(config.modules, launcher.directory)  # for temporary engines
        self.disk_space = DiskSpace(launcher)
        self.shard_of = shards_of_slots(ShardMap(config.topology))
        self.undoes = undoes
        self._launcher = launcher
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
        self.database = 0  # the selected database
        self._given = {self.database: Given()}
        self.scratch: Scratch | None = None  # compares payloads
        self._counts: dict[ShardId, undo.WriteCount] = {}  # changed in the shard's thread
        self._changed: set[ShardId] = set()  # shards that were sent keys or a file
        self._unfinished: dict[ShardId, bytes] = {}  # the temporary name of a large value
        self._libraries_before: dict[str, bytes] = {}
        # A bulk load subscribes, to wait until it is known which shards have loaded a file.
        self.before_undo = Subscribers[[]]()

    def __enter__(self) -> Target:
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
        """Select `database` on all shards for the following commands."""
        if database != self.database:
            for shard, link in self._links.items():
                self._threads[shard].submit(link.select, database).result()  # runs after the pending batches
            self.database = database
            self._given.setdefault(database, Given())

    def learn_owners(self, launcher: Launcher) -> None:
        """Fetch the current slot owners, because slots of an existing cluster may have moved."""
        self.shard_of = shards_of_slots(known_owners(launcher))

    def check_empty(self) -> None:
        """Raise ConfigError if the restore's target cluster holds any key.

        Also records how many write commands each shard has executed so far. That baseline is used later to
        detect writes by clients.
        """
        for shard in self._links:
            # Read first, so that it cannot include a write that created a key
            count = self._read_count(shard)
            keys, functions = self._key_count(shard), self._functions(shard)
            if keys:
                raise ConfigError(
                    f"the cluster is not empty: shard {shard} holds {counted(keys, 'key')} and "
                    f"{len(functions)} function librar{'y' if len(functions) == 1 else 'ies'}; "
                    "the target must be empty"
                )
            if count is not None:
                self._counts[shard] = count
            self._libraries_before |= functions

    def check_libraries(self, functions: dict[str, bytes]) -> None:
        """Raise ConfigError if the target cluster already had a function library that is not being restored.

        `functions` holds the libraries to restore. Identical copies of them are accepted, because an earlier
        restore attempt may have left them.
        """
        if others := sorted(self._libraries_before.items() - functions.items()):
            raise ConfigError(
                f"the cluster is not empty: it holds the function library {others[0][0]!r}; "
                "the target must be empty"
            )

    def _key_count(self, shard: ShardId) -> int:
        """Return the number of keys in all databases."""
        if not self.config.plain:
            return int(self._ask(shard, [("DBSIZE",)])[0])
        (databases,) = self._ask(shard, [("INFO", "keyspace")])
        return sum(stats["keys"] for stats in databases.values())

    def largest_shard_bytes(self) -> int:
        """Return the memory that the engine of the fullest shard uses."""
        return max(int(self._ask(shard, [("INFO", "memory")])[0]["used_memory"]) for shard in self._links)

    def own_addresses(self) -> set[str]:
        """Return the IP addresses from which the shards see the restore connect, also behind a NAT."""
        lines = (self._ask(shard, [("CLIENT", "INFO")])[0].decode() for shard in self._links)
        return {line.split(" addr=")[1].split()[0].rpartition(":")[0].strip("[]") for line in lines}

    def missing_libraries(self, functions: dict[str, bytes]) -> dict[str, bytes]:
        """Return the libraries among `functions` that the cluster did not have when it was found empty."""
        return dict(functions.items() - self._libraries_before.items())

    def load_functions(self, functions: dict[str, bytes]) -> None:
        """Load the function libraries on every shard. Raises RestoreFailed if one is refused, for example
        because a client has loaded another library with the same name."""
        for shard, link in self._links.items():
            for name, code in sorted(functions.items()):
                (reply,) = self._threads[shard].submit(link.run, [("FUNCTION", "LOAD", code)]).result()
                if isinstance(reply, Exception) and self._functions(shard).get(name) != code:
                    raise RestoreFailed(f"shard {shard} refused the function library {name!r}: {reply}")

    def await_equal_functions(self) -> None:
        """Wait until every shard has the same function libraries as the first shard. Raises RestoreFailed
        after a timeout."""
        first, *others = self._links
        waiter = Waiter(LIBRARIES_SPREAD_S * slowness(), poll_s=PAUSE_S, error=RestoreFailed, clock=time)
        for shard in others:
            while self._functions(shard) != self._functions(first):
                waiter.sleep_or_raise(f"shard {shard} to receive the function libraries")

    def check_functions(self, functions: dict[str, bytes]) -> None:
        for shard in self._links:
            if not functions.items() <= self._functions(shard).items():
                raise RestoreFailed(f"shard {shard} does not hold the function libraries that were restored")

    def ask_first_shard(self, words: Words) -> Any:
        """Run a command in database 0 of the first shard, and return its reply or its ResponseError."""
        self.select(0)
        shard, link = next(iter(self._links.items()))
        return self._threads[shard].submit(link.run, [words]).result()[0]

    def _functions(self, shard: ShardId) -> dict[str, bytes]:
        (there,) = self._ask(shard, [("FUNCTION", "LIST", "WITHCODE")])
        return {each[b"library_name"].decode(): bytes(each[b"library_code"]) for each in map(_pairs, there)}

    def write(self, batch: Batch) -> None:
        """Queue a batch to be written and then read back for verification.

        Raises RestoreFailed or ShardSilent, possibly for an earlier batch, and ConfigError if the disk is too
        full.
        """
        self.disk_space.check(batch.size)
        if self.undoes:
            self.disk_space.note_written(batch.keys)
        self.given.add(batch.shard, len(batch.keys), batch.expiring_count())
        self._changed.add(batch.shard)
        pending = self._pending[batch.shard]
        while pending and (len(pending) >= IN_FLIGHT or pending[0].done()):
            pending.popleft().result()
        pending.append(self._threads[batch.shard].submit(self._write, batch))

    def _write(self, batch: Batch) -> None:
        writes, start = batch.writes(), read_position(self._launcher, self._links[batch.shard])
        replies = self._links[batch.shard].run([*writes, *batch.reads()], raw=True, resend=False)
        outcomes, values = replies[: len(writes)], replies[len(writes) :]
        self._count(batch.shard, sum(outcome in TAKEN for outcome in outcomes))
        if not TAKEN.issuperset(outcomes):
            self._resolve(batch, outcomes, start)
        # If a write had to be resent, its read may have come too early.
        suspect = batch if IN_DOUBT in values else batch.only(self._differing(batch, values))
        if wrong := self._lacking(suspect):
            raise RestoreFailed(
                f"key {printable(wrong[0])} was written, and is not there or has another value"
            )

    def _resolve(self, batch: Batch, outcomes: Sequence[Any], start: StreamPosition | None) -> None:
        """Retry the writes of a restore batch that timed out or lost their connection.

        `outcomes` holds the result of each write, and `start` precedes them all. Writes that turn out to have
        been executed are not repeated, because that could recreate a key that a client has since deleted.

        Raises RestoreFailed if a write was refused or its key already existed.
        """
        link, writes = self._links[batch.shard], batch.writes()
        replies = dict(enumerate(outcomes))
        for _ in range(ATTEMPTS_MAX):
            for write, reply in replies.items():
                if reply is not IN_DOUBT and reply not in TAKEN:
                    raise self._refusal(batch.only(batch.places_of(write)), reply)
            lost = [write for write, reply in replies.items() if reply is IN_DOUBT]
            found = batch.found(self._read(batch)) if lost else []
            exist = [write for write in lost if any(found[at] is not None for at in batch.places_of(write))]
            lost = [write for write in lost if not exist or write > exist[-1]]
            if not (lost := self._not_executed(batch, lost, start)):
                return
            outcomes = link.run([writes[write] for write in lost], raw=True, resend=False)
            self._count(batch.shard, sum(outcome in TAKEN for outcome in outcomes))
            replies = dict(zip(lost, outcomes, strict=True))
        raise ShardSilent(f"shard {batch.shard} does not take writes: their replies keep getting lost")

    def _not_executed(self, batch: Batch, lost: Sequence[int], start: StreamPosition | None) -> list[int]:
        """Return those of the `lost` writes that are not in the shard's stream after `start`, and whose keys
        have not expired. Raises RestoreFailed if the stream cannot be read."""
        firsts, now_ms = {write: batch.places_of(write)[0] for write in lost}, time.time() * 1000
        keys = {write: batch.keys[at] for write, at in firsts.items() if not batch.has_expired(at, now_ms)}
        if not keys:
            return []
        for _ in range(STREAM_ATTEMPTS_MAX):
            if (written := keys_written_since(self._launcher, self._links[batch.shard], start)) is not None:
                return [write for write, key in keys.items() if key not in written]
            self._read(batch)  # waits for the next primary
        raise RestoreFailed(
            f"shard {batch.shard} lost replies, and its log cannot be read. Repeating the writes could bring "
            "back a key that a client has deleted: start again"
        )

    def _refusal(self, batch: Batch, reply: object) -> RestoreFailed:
        """Build the exception for a failed write of a restore. The message names the key that was refused or
        already existed. `batch` holds the keys of the write, and `reply` is the shard's reply."""
        if isinstance(reply, redis.exceptions.OutOfMemoryError):
            return RestoreFailed(f"shard {batch.shard} has reached its `maxmemory`; {MORE_MEMORY}")
        if isinstance(reply, Exception) and not str(reply).startswith("BUSYKEY"):
            return RestoreFailed(f"key {printable(batch.keys[0])} was refused: {reply}")
        found = self._links[batch.shard].run([("EXISTS", key) for key in batch.keys])
        key = batch.keys[found.index(1) if 1 in found else 0]
        return RestoreFailed(f"key {printable(key)} is there already: another client writes, too")

    def _lacking(self, batch: Batch) -> list[bytes]:
        """Read `batch` back from its shard, and return the keys that are missing or have a wrong value. Keys
        that are missing because they expired are not returned."""
        replies = self._read(batch)
        found, now_ms = batch.found(replies), time.time() * 1000
        differing = self._differing(batch, replies)
        return [
            batch.keys[at] for at in differing if not (found[at] is None and batch.has_expired(at, now_ms))
        ]

    def _read(self, batch: Batch) -> list[Any]:
        return self._links[batch.shard].run(batch.reads(), raw=True) if batch.keys else []

    def _differing(self, batch: Batch, replies: list[Any]) -> list[int]:
        """Return the indexes of the keys in `batch` that were read back with a wrong value. `replies` are the
        replies to the batch's read commands."""
        found = batch.found(replies)
        if found == batch.values:
            return []
        places = {at for at, value in enumerate(batch.values) if found[at] != value}
        dumps = [at for at in places if batch.is_dumped and isinstance(found[at], bytes)]
        if dumps and self.scratch is not None:
            are_equal = self.scratch.compare_payloads([(batch.values[at], found[at]) for at in dumps])
            places -= set(itertools.compress(dumps, are_equal))
        return sorted(places)

    def write_large(self, client: Any, key: bytes, expire_ms: int) -> int:
        """Restore one large value by copying it to the cluster in parts, and return the number of bytes
        written.

        The value is read through `client`. The key appears only when the value is complete. `expire_ms` is
        its expiry time, or 0. Raises RestoreFailed or ShardSilent if a write fails, and ConfigError if the
        disk is too full.
        """
        shard, name, size = self.owner(key), name_beside(key), 0
        self._changed.add(shard)
        self._unfinished[shard] = name
        if self.undoes:
            self.disk_space.note_written([key])
        for writes in write_commands(client, key, name):
            written = sum(len(word) for words in writes for word in words if isinstance(word, bytes))
            self.disk_space.check(written)
            self._threads[shard].submit(self._write_part, shard, writes).result()
            size += written
        self._threads[shard].submit(self._publish, shard, name, key, expire_ms).result()
        return size

    def _write_part(self, shard: ShardId, writes: Sequence[Words]) -> None:
        """Send the commands that write one part of a large value to `shard`. Raises RestoreFailed if a
        command is refused.

        The commands must be idempotent, because they may be retried. Each must count as exactly one write in
        the engine's statistics, which the restore uses to detect writes by clients.
        """
        doubtful: set[int] = set()
        replies = self._links[shard].run(writes, doubtful, raw=True) if writes else []
        certain = [(writes[at], reply) for at, reply in enumerate(replies) if at not in doubtful]
        # A null reply comes from a script that found the value changed and wrote nothing.
        self._count(shard, sum(not isinstance(reply, Exception | None) for _, reply in certain))
        for words, reply in certain:
            if isinstance(reply, Exception):
                if str(reply).startswith("WRONGTYPE"):  # a client has replaced the value
                    del self._unfinished[shard]
                raise RestoreFailed(f"shard {shard} refused {words[0]!s}: {reply}")

    def _publish(self, shard: ShardId, name: bytes, key: bytes, expire_ms: int) -> None:
        """Rename a complete large value from its temporary name to `key`."""
        (reply,) = self._links[shard].run([publish_command(name, key, expire_ms)])
        if isinstance(reply, Exception):
            raise RestoreFailed(f"key {printable(key)} was refused: {reply}")
        writes, existed = reply
        self._count(shard, writes)
        if existed:
            raise RestoreFailed(f"key {printable(key)} is there already: another client writes, too")
        del self._unfinished[shard]

    def holds_large(self, client: Any, key: bytes) -> bool:
        """Return whether the large value of `key` was restored correctly. The original value is read through
        `client`."""
        link, thread = self._links[self.owner(key)], self._threads[self.owner(key)]
        if is_written_as_payload(client, key):
            batch = Batch(self.owner(key), [key], [client.dump(key)], [], is_dumped=True)
            return not thread.submit(self._lacking, batch).result()

        return has_same_elements(client, key, lambda reads: thread.submit(link.run, reads, raw=True).result())

    def note_loaded(self, shard: ShardId, *, counts_from_file: bool) -> None:
        """Record that `shard` was restored from a whole data file.

        `counts_from_file` is whether the primary's engine was started from that file. If so, every write
        command in the engine's statistics came from a client. If not, client writes cannot be detected, and
        the restore assumes that there were some.
        """
        self._changed.add(shard)
        self._counts.pop(shard, None)
        if counts_from_file and (count := self._read_count(shard)) is not None:
            self._counts[shard] = undo.WriteCount(count.primary, 0)

    def has_client_writes(self, shard: ShardId) -> bool:
        """Return whether a client may have written to the shard during the restore. Raises ShardSilent if the
        shard does not answer."""
        found = self._read_count(shard)  # waits for the pending batches
        return found is None or found != self._counts.get(shard)

    def may_have_client_writes(self) -> bool:
        """Stop the restore's queued writes, then return whether a client may have written to the cluster
        during the restore. Returns True if a shard cannot be queried."""
        self.cancel_writes()
        try:
            return any(map(self.has_client_writes, self._links))
        except AzimuthError, redis.exceptions.RedisError:
            return True

    def _count(self, shard: ShardId, writes: int) -> None:
        """Add `writes` to the number of write commands that the restore has executed on `shard`. The total is
        later compared with the engine's own count, to detect writes by clients."""
        if shard in self._counts:
            self._counts[shard].writes += writes

    def _read_count(self, shard: ShardId) -> undo.WriteCount | None:
        """Ask the shard's engine how many write commands it has executed. Returns None if the shard owns no
        slot or refuses the script that counts them."""
        if shard not in self.shard_of:
            return None
        command = undo.read_count(self._key_of(shard))
        (reply,) = self._threads[shard].submit(self._links[shard].run, [command]).result()
        return None if isinstance(reply, Exception) else undo.WriteCount(*reply)

    def _key_of(self, shard: ShardId) -> bytes:
        """Return any key name that the shard owns."""
        return next(key for key in (b"%d" % n for n in itertools.count()) if self.owner(key) == shard)

    def cancel_writes(self) -> None:
        """Drop the batches that have not been sent yet."""
        for pending in self._pending.values():
            for batch in pending:
                batch.cancel()  # otherwise each batch would wait for an unresponsive shard
            pending.clear()

    def take_back(self, report: Report) -> list[ShardId]:
        """Roll back a failed restore by deleting its keys, and return the shards that still hold keys.

        A shard that a client may have written to keeps its keys. Raises ShardSilent if a shard does not
        answer, and RestoreFailed if it refuses a command.
        """
        self.undoes = False  # the undo is attempted only once
        self.cancel_writes()
        self.before_undo.notify()
        for shard in sorted(self._changed):
            # Runs after the batch in progress
            self._threads[shard].submit(self._remove_unfinished, shard).result()
        for database in sorted(self._given):
            self.select(database)
            for shard in sorted(self._changed & self._counts.keys()):
                self._remove_keys(shard, report)
        self._changed = {shard for shard in self._changed if self._key_count(shard)}
        return sorted(self._changed)

    @property
    def may_hold_restored_keys(self) -> bool:
        """Whether a shard was sent keys or has loaded a file, and `take_back` has not left it empty."""
        return bool(self._changed)

    def _remove_unfinished(self, shard: ShardId) -> None:
        if shard in self._unfinished:
            self._write_part(shard, [("UNLINK", self._unfinished.pop(shard))])

    def _remove_keys(self, shard: ShardId, report: Report) -> None:
        """Delete all keys in the selected database of `shard`, to roll back a restore. Stops early if a
        client has written to the shard, so that the client's data is not deleted."""
        key, cursor, done = self._key_of(shard), b"0", 0
        total = self.given.permanent[shard] + self.given.expiring[shard]
        while True:
            report(f"{UNDOING} of shard {shard}", min(done, total), total)
            (reply,) = self._ask(shard, [undo.remove_batch(key, self._counts[shard], cursor, BATCH_KEYS)])
            if not reply:
                return
            cursor, removed = reply
            self._count(shard, removed)
            done += removed
            if cursor == b"0":
                return

    def wait(self) -> None:
        """Wait until all queued batches are written. Raises RestoreFailed or ShardSilent if one failed."""
        for pending in self._pending.values():
            while pending:
                pending.popleft().result()

    def expect(self, database: int, shard: ShardId, keys: int, expiring: int) -> None:
        """Set the number of keys that a shard's database should hold after the restore. `keys` is the total,
        and `expiring` is how many of them may expire."""
        given = self._given.setdefault(database, Given())
        given.permanent[shard], given.expiring[shard] = keys - expiring, expiring

    def check_counts(self, but: Container[ShardId] = ()) -> None:
        """Raise RestoreFailed if a shard's key count differs from the number of keys restored to it. Keys
        with an expiry may be missing. `but` lists the shards to skip."""
        for database in sorted(self._given):
            self.select(database)
            self._check_count([shard for shard in self._links if shard not in but])

    def _check_count(self, shards: Iterable[ShardId]) -> None:
        for shard in shards:
            (count,) = self._ask(shard, [("DBSIZE",)])
            least = self.given.permanent[shard]
            most = least + self.given.expiring[shard]
            if not least <= count <= most:
                raise RestoreFailed(
                    f"shard {shard} holds {count} keys instead of {most}: another client may have written"
                )

    # -- helpers

    def owner(self, key: bytes) -> ShardId:
        return self.shard_of[key_slot(key)]

    def _ask(self, shard: ShardId, commands: Sequence[Words]) -> list[Any]:
        """Run commands on a shard and return the replies. Raises RestoreFailed if a reply is an error."""
        replies = self._threads[shard].submit(self._links[shard].run, commands).result()
        for words, reply in zip(commands, replies, strict=True):
            if isinstance(reply, redis.exceptions.ResponseError):
                raise RestoreFailed(f"shard {shard} refused {words[0]!s}: {reply}")
        return list(replies)


def publish_command(name: bytes, key: bytes, expire_ms: int) -> Words:
    """Return the command that renames a complete large value from its temporary `name` to `key`, and sets its
    expiry time unless that is 0."""
    return ("EVAL", _PUBLISH, 2, name, key, expire_ms)


def name_beside(key: bytes, prefix: bytes = b"azimuth-restore-") -> bytes:
    """Return a random temporary key name that begins with `prefix`, in the same slot as `key`."""
    slot, stem = key_slot(key), prefix + f"{secrets.token_hex(8)}-".encode()
    return next(name for name in (b"%s%d" % (stem, n) for n in itertools.count()) if key_slot(name) == slot)


def _pairs(library: Any) -> dict[bytes, Any]:
    return library if isinstance(library, dict) else dict(zip(library[::2], library[1::2], strict=True))
