"""A short-lived engine that loads one data file for inspection and writes nothing to disk.

It runs as a replica without a primary, because a primary drops expired keys while loading, and its digest
would then differ from the manifest's. It has one extra database for comparing DUMP payloads.
"""

import os
import re
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Final

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from azimuth.cluster.backups.commands.catalog import Report, no_report
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.restore.shard_link import ask_raw, for_each, has_errors
from azimuth.cluster.backups.commands.store import write_all
from azimuth.cluster.engine.info import dataset_bytes
from azimuth.cluster.engine.protocol import DATABASES
from azimuth.cluster.errors import EngineError, SnapshotInvalid
from azimuth.cluster.front.protocol.lua import as_written
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.operations.waiting import NO_TIMEOUT, Waiter
from azimuth.cluster.rdb.encoding import RdbError
from azimuth.cluster.rdb.file_conversion import FileConverter, needs_conversion
from azimuth.cluster.rdb.packed import ListpackForm
from azimuth.cluster.runtime.valkey.module_digest import combined, digest_commands
from azimuth.cluster.shard.routing.slots import key_slots
from azimuth.cluster.system.scratch_directory import scratch_directory
from azimuth.cluster.system.valkey.binary import GUARD, SOCKET_PATH_BYTES_MAX, guarded, last_words
from azimuth.cluster.system.valkey.modules import ModuleFile, module_options
from azimuth.cluster.system.valkey.trial import probe_format
from azimuth.cluster.value_types.comparison import without_compression
from azimuth.cluster.value_types.table import value_type

POLL_S = 0.01
BATCH_KEYS: Final = 4096  # large, because each batch waits for one commit on its shard
BATCH_BYTES: Final = 1 << 20
FREE_DATABASE = DATABASES
NO_PRIMARY: Final = ("127.0.0.1", "1")  # nothing listens there
_SCAN_SIZES: Final = load_lua(__file__, "scan_sizes.lua").decode()
_BULK_BYTES_MAX: Final = 4 << 30
_REASONS: Final = (
    re.compile(r"Can't handle RDB format version .*"),
    re.compile(r"Wrong signature trying to load DB from file"),
    re.compile(r"(RDB CRC error)"),
    re.compile(r"Internal error in RDB reading offset \d+, function at \S+ -> (.+)"),
    re.compile(r"The RDB file contains .*"),
    re.compile(r"Can't load database .*|FATAL: .*"),
)
# By default redis-py times out after 5 s and resends the command, but the digest of a large data set takes
# longer.
_make_client: Any = partial(redis.Redis, socket_timeout=None, retry=Retry(NoBackoff(), 0))


class Scratch:
    """A client of a temporary engine that has loaded a data file for inspection. Inside a `with loaded(...)`
    block, its connection errors are converted to EngineError."""

    def __init__(self, socket_path: Path) -> None:
        self._socket_path = str(socket_path)
        self.client: Any = _make_client(unix_socket_path=self._socket_path)
        self._raw: Any = None
        self._database = 0
        self._free: Any = None  # kept, because a new client costs more than a comparison
        self._free_database_lock = threading.Lock()

    def batch_keys(self) -> int:
        """Return how many keys a restore should read per batch, based on the average size of the loaded
        keys."""
        keys = sum(self.keys_of_databases().values())
        return max(1, min(BATCH_KEYS, keys * BATCH_BYTES // self.memory_bytes()))

    def memory_bytes(self) -> int:
        return int(self.client.info("memory")["used_memory"])

    def expiries(self, keys: Sequence[bytes]) -> list[int]:
        """Return each key's expiry as Unix time in milliseconds, or a negative number if it has none."""
        return _each(self._raw_client(), b"PEXPIRETIME", keys)

    def dumps(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return _each(self._raw_client(), b"DUMP", keys)

    def strings(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value of each key, or None for keys that are not strings."""
        return list(_checked(ask_raw(self._raw_client(), [(b"MGET", *keys)]))[0])

    def _raw_client(self) -> Any:
        """Return the shared single-connection client. It is not thread-safe."""
        if self._raw is None:
            socket_path, database = self._socket_path, self._database
            self._raw = _make_client(unix_socket_path=socket_path, db=database, single_connection_client=True)
        return self._raw

    def digest(self) -> str:
        """Return the digest of all data in the loaded file, as 40 hex digits like the digest in a manifest.

        It includes keys and hash fields that have expired since the file was written (see
        `ValkeyEngine.ask_last_digest`).
        """
        return combined(*self.digests())

    def digests(self) -> tuple[str, bytes]:
        """Return the two halves of `digest`: the engine's own, and that of the modules' values."""
        with self._importer() as importer:
            _, of_modules, _ = _checked(ask_raw(importer, digest_commands(as_saved=False)))
            return importer.execute_command("DEBUG", "DIGEST").decode(), of_modules

    def digest_of_dumps(self, digest: str) -> str:
        """Convert the loaded file's `digest` to that of a file made from its keys' DUMP payloads. The two
        differ if the JSON module changes a float when it loads a document."""
        with self._importer() as importer:
            for as_saved in (False, True):
                digest = combined(digest, _checked(ask_raw(importer, digest_commands(as_saved=as_saved)))[1])
        return digest

    def everything(self) -> Iterator[tuple[int, list[bytes], list[int], list[bytes]]]:
        """Yield all keys of all databases in batches of (database, keys, expiry times, DUMP payloads).
        Expired keys are included if the engine supports Valkey's import mode."""
        count = self.batch_keys()
        with self._importer() as importer:
            for database, (_, expiring) in self.key_counts().items():
                importer.select(database)
                cursor = None
                while cursor != 0:
                    cursor, keys = importer.scan(cursor or 0, count=count)
                    expiries = _each(importer, b"PEXPIRETIME", keys) if expiring else [-1] * len(keys)
                    yield database, keys, expiries, _each(importer, b"DUMP", keys)

    @contextmanager
    def _importer(self) -> Iterator[Any]:
        """Yield a client that also sees expired keys, if the engine supports import mode."""
        with _make_client(unix_socket_path=self._socket_path, single_connection_client=True) as importer:
            if not importer.config_get("import-mode"):
                yield importer
                return
            importer.config_set("import-mode", "yes")
            importer.execute_command("REPLICAOF", "NO", "ONE")
            importer.execute_command("CLIENT", "IMPORT-SOURCE", "ON")
            yield importer
            importer.execute_command("REPLICAOF", *NO_PRIMARY)
            importer.config_set("import-mode", "no")

    def select(self, database: int) -> None:
        """Select the database for `client`, `key_count` and the other reads. The default is 0."""
        self._database = database
        self.client = _make_client(unix_socket_path=self._socket_path, db=database)
        self._raw = None

    def key_count(self) -> int:
        """Return the number of keys in the selected database, including expired ones."""
        return int(self.client.dbsize())

    def any_expires(self) -> bool:
        return bool(self.client.info("keyspace").get(f"db{self._database}", {}).get("expires"))

    def keys_of_databases(self) -> dict[int, int]:
        """Return the number of keys in each non-empty database."""
        return {database: keys for database, (keys, _) in self.key_counts().items()}

    def key_counts(self) -> dict[int, tuple[int, int]]:
        """Return `(keys, keys that may expire)` for each non-empty database. A hash with expiring fields
        counts as a key that may expire."""
        return {
            int(name.removeprefix("db")): (
                stats["keys"],
                min(stats["keys"], stats["expires"] + _hashes_with_expiry(stats)),
            )
            for name, stats in self.client.info("keyspace").items()
        }

    def expired_count(self) -> int:
        """Return the number of keys, in all databases, that have expired but are still stored. The temporary
        engine runs as a replica, so it never deletes expired keys."""
        shown = "redis.call('SELECT', ARGV[1]) return #redis.call('KEYS', '*')"
        counts = self.key_counts().items()
        return sum(keys - self.client.eval(shown, 0, database) for database, (keys, some) in counts if some)

    def memory_by_slot(self) -> Counter[int]:
        """Estimate the bytes of memory that the unexpired keys of each slot need. This deletes the expired
        keys, and makes the engine a primary."""
        self.client.config_set("lazyfree-lazy-expire", "no")
        self.client.execute_command("REPLICAOF", "NO", "ONE")
        usage = Counter[int]()
        for database in self.key_counts():
            cursor = None
            while cursor != b"0":
                cursor, keys, sizes = self.client.eval(_SCAN_SIZES, 0, database, cursor or 0, BATCH_KEYS)
                for slot, size in zip(key_slots(keys), sizes, strict=True):
                    usage[slot] += size
        # The sizes of single keys are estimates, so they only divide the measured total.
        total = dataset_bytes(str(self.client.info("memory")["used_memory_dataset"]))
        estimated = max(usage.total(), 1)
        return Counter({slot: size * total // estimated for slot, size in usage.items()})

    def has_expiring_fields(self) -> bool:
        return any(map(_hashes_with_expiry, self.client.info("keyspace").values()))

    def other_databases(self) -> list[int]:
        """Return the non-empty databases other than 0."""
        return sorted(self.keys_of_databases().keys() - {0})

    def functions(self) -> dict[str, bytes]:
        """Return the original source code of each function library, by name."""
        found = {}
        for library in self.client.execute_command("FUNCTION", "LIST", "WITHCODE"):
            pairs = (
                library if isinstance(library, dict) else dict(zip(library[::2], library[1::2], strict=True))
            )
            found[pairs[b"library_name"].decode()] = as_written(bytes(pairs[b"library_code"]))
        return found

    def compare_payloads(self, pairs: Sequence[tuple[bytes, bytes]]) -> list[bool]:
        """Return for each pair of DUMP payloads whether they hold equal values, by the rules of their type.
        This method is thread-safe."""
        payloads = {b"%d" % number: payload for number, payload in enumerate(chain.from_iterable(pairs))}
        names = list(payloads)
        with self._free_database_lock:
            free = self._free = self._free or _make_client(
                unix_socket_path=self._socket_path, db=FREE_DATABASE, single_connection_client=True
            )
            _checked(ask_raw(free, [("RESTORE", name, 0, payloads[name], "REPLACE") for name in names]))
            kinds = dict(zip(names, map(value_type, _each(free, b"TYPE", names)), strict=True))
            reads = {name: kind.whole_read for name, kind in kinds.items() if kind.whole_read}
            commands = [
                reads[it].command(it) if it in reads else (b"DEBUG", b"DIGEST-VALUE", it) for it in names
            ]
            sent = [*map(tuple, without_compression(commands)), (b"DEL", *names)]
            replies = dict(zip(sent, _checked(ask_raw(free, sent)), strict=True))
        found = {name: replies[tuple(words)] for name, words in zip(names, commands, strict=True)}

        def are_equal(ours: bytes, theirs: bytes) -> bool:
            if kinds[ours] != kinds[theirs]:
                return False
            if found[ours] == found[theirs]:
                return True
            read = reads.get(ours)
            return read is not None and not read.differs(
                [read.summary(found[ours])], [read.summary(found[theirs])], 0
            )

        return list(map(are_equal, names[::2], names[1::2], strict=False))


def _hashes_with_expiry(stats: dict[str, int]) -> int:
    """Return the number of hashes with expiring fields, from a database's line in INFO of Valkey or Redis."""
    return stats.get("keys_with_volatile_items", stats.get("subexpiry", 0))


def _each(client: Any, command: bytes, keys: Sequence[bytes]) -> list[Any]:
    """Run `command` for each key in one pipeline, and return the replies. That is twice as fast as looping in
    a Lua script."""
    return _checked(ask_raw(client, for_each(command, keys)))


def _checked(replies: list[Any]) -> list[Any]:
    if has_errors(replies):
        raise next(reply for reply in replies if isinstance(reply, Exception))
    return replies


@contextmanager
def loaded(
    binary: Path,
    rdb: DataFile,
    label: str,
    report: Report = no_report,
    *,
    modules: Sequence[ModuleFile] = (),
    converts: bool = True,
) -> Iterator[Scratch]:
    """Start an engine that loads `rdb`, yield a client for it, and stop it when the block ends.

    `label` names the file in messages. Raises SnapshotInvalid if the engine cannot load the file. With
    `converts`, a file that it refuses is tried again with its listpacks in the form that the engine reads.
    """
    with ExitStack() as engine:
        start = partial(loaded_as_is, binary, label=label, report=report, modules=modules)
        try:
            scratch = engine.enter_context(start(rdb.path if rdb.keys is None else rdb.pieces()))
        except SnapshotInvalid:
            if not converts or not _needs_conversion(rdb, form := probe_format(binary).form):
                raise
            scratch = engine.enter_context(start(FileConverter(form).convert(rdb.pieces())))
        yield scratch


def _needs_conversion(rdb: DataFile, form: ListpackForm) -> bool:
    with suppress(RdbError, OSError):  # the engine's reason is reported
        return needs_conversion(rdb.pieces(), form)
    return False


@contextmanager
def loaded_as_is(
    binary: Path, rdb: Path | Iterable[bytes], label: str, report: Report, modules: Sequence[ModuleFile]
) -> Iterator[Scratch]:
    """Do the work of `loaded` without any conversion. `rdb` is an unencrypted file, or its pieces."""
    with scratch_directory("load") as directory:
        socket_path = directory / "engine.sock"
        if len(os.fsencode(socket_path)) > SOCKET_PATH_BYTES_MAX:
            raise EngineError(f"the temporary directory {directory.parent} has too long a name: set TMPDIR")
        file = directory / "data.rdb"
        if isinstance(rdb, Path):
            file.symlink_to(rdb.absolute())
        else:
            os.mkfifo(file, 0o600)
        log = directory / "engine.log"
        with open(log, "wb") as output:
            process = subprocess.Popen(
                guarded(_command_line(binary, directory, socket_path, modules)),
                stdin=subprocess.PIPE if GUARD == "pipe" else subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        try:
            if not isinstance(rdb, Path):
                threading.Thread(target=_stream_to_engine, args=(rdb, file, process), daemon=True).start()
            scratch = Scratch(socket_path)
            _wait_loaded(process, scratch, log, label, report)
            yield scratch
        except (redis.exceptions.ConnectionError, ConnectionResetError) as error:
            raise EngineError(f"{label}: the engine that had loaded it is gone ({error})") from None
        finally:
            if process.stdin is not None:
                process.stdin.close()  # the guard then stops the engine
            else:
                process.kill()
            process.wait()


def _stream_to_engine(pieces: Iterable[bytes], pipe: Path, process: subprocess.Popen[bytes]) -> None:
    """Stream a file's `pieces` to a starting engine through a named pipe. This avoids writing an
    unencrypted copy to disk. If the stream ends early, the engine reports the error."""
    waiter = Waiter(NO_TIMEOUT, poll_s=POLL_S, clock=time)
    while process.poll() is None:
        try:
            descriptor = os.open(pipe, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
            break
        except OSError:  # the engine has not opened it yet
            waiter.sleep()
    else:
        return
    pipe.unlink()  # an engine that reopens the file to diagnose a failure must not block
    os.set_blocking(descriptor, True)
    with os.fdopen(descriptor, "wb", buffering=0) as target, suppress(OSError, RdbError):
        for piece in pieces:
            write_all(target.fileno(), piece)


def _wait_loaded(
    process: subprocess.Popen[bytes], scratch: Scratch, log: Path, label: str, report: Report
) -> None:
    waiter = Waiter(NO_TIMEOUT, poll_s=POLL_S, clock=time)
    while True:
        try:
            scratch.client.ping()
            return
        except redis.exceptions.BusyLoadingError:
            state = scratch.client.info("persistence")
            report(
                f"loading {label}",
                int(state.get("loading_loaded_bytes", 0)),
                int(state.get("loading_total_bytes", 0)),
            )
        except redis.exceptions.ConnectionError, OSError:
            if process.poll() is not None:
                raise SnapshotInvalid(f"{label}: the engine does not load it: {_load_error(log)}") from None
        waiter.sleep()


def _load_error(log: Path) -> str:
    """Return the line of the engine's log that explains why it could not load a data file."""
    text = log.read_bytes()[-(1 << 16) :].decode(errors="replace")
    for reason in _REASONS:
        found = reason.search(text)
        if found is not None:
            line = found[1] if found.groups() else found[0]
            hint = " (load that module with --module PATH)" if "no matching module" in line else ""
            return " ".join(line.split()) + hint
    return last_words(log) or "it said nothing"


def _command_line(
    binary: Path, directory: Path, socket_path: Path, modules: Sequence[ModuleFile]
) -> Sequence[str]:
    options: list[tuple[str, ...]] = [
        ("port", "0"),
        ("unixsocket", str(socket_path)),
        ("unixsocketperm", "700"),
        ("dir", str(directory)),
        ("dbfilename", "data.rdb"),
        ("daemonize", "no"),
        ("databases", str(FREE_DATABASE + 1)),
        ("logfile", ""),
        ("always-show-logo", "no"),
        ("save", ""),
        ("appendonly", "no"),
        ("replicaof", *NO_PRIMARY),
        ("replica-read-only", "no"),
        ("enable-debug-command", "yes"),
        ("sanitize-dump-payload", "yes"),  # or some engines would crash at a read instead
        ("maxmemory", "0"),
        ("proto-max-bulk-len", str(_BULK_BYTES_MAX)),
        ("client-query-buffer-limit", str(_BULK_BYTES_MAX)),
        ("timeout", "0"),
        ("latency-tracking", "no"),
    ]
    argv = [str(binary)]
    for name, *values in options:
        argv += [f"--{name}", *values]
    return argv + module_options(modules)
