"""Writes a snapshot from a fork of the serving engine. Implements `EngineForks`.

The node requests a diskless full sync on a connection of its own, and a worker thread writes the stream to a
file. Unlike BGSAVE, this reports the exact offset of the fork, and never puts unencrypted data on disk.

Every page that the engine changes while the child runs is copied. When memory runs short, a replica stops
applying the log until the file is complete (backpressure). A primary cannot wait, so its fork is abandoned
before the kernel's OOM killer would act. The node kills the child of an abandoned fork itself
(fork_children.py), and makes it the OOM killer's first choice.

Clients can end the child: FLUSHALL kills it, and it fails on an expiring hash field if the RDB version was
chosen before that field existed. The engine's statistics reveal both cases, and the dump is then repeated.
"""

import asyncio
import itertools
import re
import socket
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import hiredis

from azimuth.cluster.engine.forks import ENDED_BY_COMMAND
from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.errors import EngineError
from azimuth.cluster.rdb.encoding import VALKEY_VERSION
from azimuth.cluster.runtime.memory.limits import (
    has_memory_for,
    memory_pools,
    prefer_for_oom_kill,
    process_memory,
)
from azimuth.cluster.runtime.memory.pressure import Pressure, PressureMonitor
from azimuth.cluster.runtime.valkey import rdb_version
from azimuth.cluster.runtime.valkey.connections import command
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine
from azimuth.cluster.runtime.valkey.fork_children import find_fork_children, kill_fork_children
from azimuth.cluster.runtime.valkey.process import OUT_OF_MEMORY
from azimuth.cluster.runtime.valkey.rdb_check import RdbCheck
from azimuth.cluster.runtime.valkey.rdb_transfer import IncompleteDump, receive_rdb
from azimuth.cluster.search.queries.valkey_search import is_version_of_valkey_search
from azimuth.cluster.shard.snapshot.store import TEMPORARY_SUFFIX
from azimuth.cluster.types import Offset

PRESSURE_CHECK_S: Final = 0.025  # copy-on-write can take about 1 GB a second
OTHER_CHILD_POLL_S: Final = 0.025
OTHER_CHILD_POLLS: Final = 10  # an engine notices the exit of a child within 0.1 s
MEMORY_PER_FILE_BYTE: Final = 2  # an estimate, for a node that has no engine to measure
REPEATS_MAX: Final = 3  # in a row; then a dump that a command has ended counts as failed
STATISTICS_TIMEOUT_S: Final = 5.0
_REPLY_BYTES: Final = 16 << 10
_FULL_SYNC: Final = re.compile(rb"\+FULLRESYNC [0-9a-f]{40} (\d+)")
_CHILD_FIELDS: Final = ("rdb_bgsave_in_progress", "module_fork_in_progress")
_FIELD_EXPIRY_COMMANDS: Final = (
    "hexpire", "hexpireat", "hpexpire", "hpexpireat", "hgetex", "hsetex", "restore",
)  # fmt: skip
# By default valkey-search indexes nothing while a child runs. Indexed writes then block, and in version 1.2 a
# query after a transaction deadlocks the engine.
_KEEP_INDEXING: Final = command("CONFIG", "SET", "search.max-worker-suspension-secs", "0")


class ValkeyForks:
    """The forks of one node's serving engine. `engine()` returns that engine, or None on a journal-only
    node."""

    def __init__(self, engine: Callable[[], ValkeyEngine | None]) -> None:
        self._engine = engine
        self._dump: _Dump | None = None  # the latest one
        self._numbers = itertools.count()

    def fork_dump(
        self, name: str, on_forked: Callable[[Offset], None], on_dumped: Callable[[str], None]
    ) -> None:
        engine = self._engine()
        assert engine is not None, "a journal-only node has no engine to fork"
        self.cancel_dump()
        # The thread of a cancelled dump may still be running, so each dump writes a file of its own.
        partial = engine.snapshot_path(f"{name}.{next(self._numbers)}{TEMPORARY_SUFFIX}")
        self._dump = _Dump(engine, partial, engine.snapshot_path(name), on_forked, on_dumped, self._dump)

    def cancel_dump(self) -> None:
        if self._dump is not None:
            self._dump.cancel()

    def new_check(self, offset: Offset) -> RdbCheck:
        dump = self._dump
        assert dump is not None, "no file has been written"
        return RdbCheck(dump.engine.binary, dump.engine.modules, offset, executable=dump.executable)

    def has_memory_for_replay(self, snapshot_bytes: int, engines: int = 1) -> bool:
        engine = self._engine()
        if engine is None or engine.pid is None:
            size = MEMORY_PER_FILE_BYTE * snapshot_bytes
        else:
            size = max(snapshot_bytes, process_memory(engine.pid).resident_bytes)
        return has_memory_for(memory_pools(), engines * size)


class _Dump:
    """One running fork. Its data goes to the file `partial`, which is renamed to `path` once complete.
    `previous` is the node's last dump, if any."""

    def __init__(
        self,
        engine: ValkeyEngine,
        partial: Path,
        path: Path,
        on_forked: Callable[[Offset], None],
        on_dumped: Callable[[str], None],
        previous: _Dump | None,
    ) -> None:
        self.engine = engine
        self.repeats = 0  # dumps in a row that a command has ended; set if this is one of them
        self.needs_new_version = False  # the engine may have a value that version 11 cannot hold
        self._earlier_repeats: int = 0 if previous is None else previous.repeats
        self._uses_new_version: bool = previous is not None and previous.needs_new_version
        self._info: Mapping[str, str] = {}  # just before the fork
        self.path = path
        self.executable = engine.binary  # the program itself, once known; `binary` may be a wrapper script
        self._partial = partial
        self._on_forked = on_forked
        self._on_dumped = on_dumped
        self._loop = engine.loop
        self._is_over = False
        self._task = self._loop.create_task(self._run())

    def cancel(self) -> None:
        if not self._is_over:
            self._is_over = True
            self._task.cancel()
            self.engine.set_feed_backpressure(False)

    async def _run(self) -> None:
        error = ""
        try:
            with self.engine.connect() as connection:
                monitor = PressureMonitor(memory_pools())
                offset, received = await self._fork(connection)
                self._loop.call_soon(self._report_fork, offset)
                await self._receive(connection, received, monitor)
            self._partial.replace(self.path)
        except IncompleteDump:
            error = await self._explain_exit()
        except (OSError, EngineError) as failure:
            error = str(failure)
        finally:
            # The thread has ended. Deleting a large file is slow.
            with suppress(RuntimeError):  # the loop is being closed: the next start removes the file
                self._loop.run_in_executor(None, _remove, self._partial)
        self._loop.call_soon(self._report_end, error)

    async def _explain_exit(self) -> str:
        """Return the error for a child that has exited before the end of the file."""
        with suppress(OSError, EngineError), self.engine.connect() as connection:
            async with asyncio.timeout(STATISTICS_TIMEOUT_S):
                (reply,) = await self._ask(connection, command("INFO", "commandstats"))
            called = {
                name.removeprefix("cmdstat_")
                for name, statistics in parse_info(reply).items()
                if statistics != self._info.get(name)
            }
            if not self._uses_new_version:
                may_have_new_type = self.engine.format.version > VALKEY_VERSION  # no statistic counts those
                self.needs_new_version = may_have_new_type or not called.isdisjoint(_FIELD_EXPIRY_COMMANDS)
            if self.needs_new_version or "flushall" in called:
                self.repeats = self._earlier_repeats + 1
                if self.repeats <= REPEATS_MAX:
                    return ENDED_BY_COMMAND
                return f"{ENDED_BY_COMMAND} {self.repeats} times in a row, as FLUSHALL does"
        return "its child process exited before the end of the file; see engine.log"

    def _report_fork(self, offset: Offset) -> None:
        if not self._is_over:
            self._on_forked(offset)

    def _report_end(self, error: str) -> None:
        if not self._is_over:
            self.cancel()
            self._on_dumped(error)

    async def _fork(self, connection: socket.socket) -> tuple[Offset, bytes]:
        """Make the engine fork. Returns the offset of the child's data, and the bytes that followed it."""
        search_version = self.engine.loaded_modules.get("search")
        if search_version is not None and is_version_of_valkey_search(search_version):
            with suppress(EngineError):  # older versions lack the option, and get no queries
                await self._ask(connection, _KEEP_INDEXING)
        for _ in range(OTHER_CHILD_POLLS):
            _, reply = await self._ask(
                connection,
                command("REPLCONF", "capa", "eof", "rdb-only", "1"),
                command("INFO", "server", "persistence", "keyspace", "commandstats"),
            )
            info = parse_info(reply)
            if all(info.get(field, "0") == "0" for field in _CHILD_FIELDS):
                break
            await asyncio.sleep(OTHER_CHILD_POLL_S)
        else:
            raise EngineError("the engine has another child process, and cannot fork")
        self.executable = Path(info.get("executable") or self.executable)
        self._info = info
        self._uses_new_version |= rdb_version.needs_new_version(reply)
        # Without this option Valkey writes RDB version 11.
        if "valkey_version" in info and self._uses_new_version:
            with suppress(EngineError):  # an engine that refuses the option has one format only
                await self._ask(connection, command("REPLCONF", "version", info["valkey_version"]))
        await self._loop.sock_sendall(connection, command("PSYNC", "?", "-1"))
        received = b""
        while b"\r\n" not in received:
            received = (received + await self._read(connection)).lstrip(b"\n")  # keepalives
        line, _, received = received.partition(b"\r\n")
        if (found := _FULL_SYNC.fullmatch(line)) is None:
            raise EngineError(f"the engine answered PSYNC with {line[:120]!r}")
        return Offset(int(found[1])), received

    async def _ask(self, connection: socket.socket, *commands: bytes) -> list[bytes]:
        """Send `commands` and return their replies, which must be strings. Raises EngineError otherwise."""
        await self._loop.sock_sendall(connection, b"".join(commands))
        reader, replies = hiredis.Reader(), list[bytes]()
        while len(replies) < len(commands):
            if (reply := reader.gets()) is False:
                reader.feed(await self._read(connection))
            elif isinstance(reply, bytes):
                replies.append(reply)
            else:
                raise EngineError(f"the engine refused to fork: {reply}")
        return replies

    async def _read(self, connection: socket.socket) -> bytes:
        if data := await self._loop.sock_recv(connection, _REPLY_BYTES):
            return data
        raise EngineError("the engine closed the connection before it forked")

    async def _receive(self, connection: socket.socket, received: bytes, monitor: PressureMonitor) -> None:
        """Write the child's data to the file in a worker thread, and monitor the free memory meanwhile. The
        thread has ended when this returns or raises."""
        keys, reserve_bytes = self.engine.keys, self.engine.disk_reserve_bytes
        work = self._loop.run_in_executor(
            None, receive_rdb, connection, received, self._partial, keys, reserve_bytes
        )
        children: list[int] = []  # the engine answers PSYNC before it forks
        try:
            while not (await asyncio.wait([work], timeout=PRESSURE_CHECK_S))[0]:
                if not children:
                    for pid in (children := find_fork_children(self.engine.directory)):
                        prefer_for_oom_kill(pid)
                self._check_memory(monitor)
            work.result()
        except BaseException:
            kill_fork_children(self.engine.directory)
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)  # ends the thread
            with suppress(OSError, EngineError):
                await work
            raise

    def _check_memory(self, monitor: PressureMonitor) -> None:
        """Slow a replica down if memory is low. Raises EngineError if it is nearly exhausted."""
        pressure, pool = monitor.measure(memory_pools())
        if pressure is Pressure.CRITICAL:
            left = pool.available_bytes >> 20
            raise EngineError(f"{OUT_OF_MEMORY} for copy-on-write: {pool.name} had only {left} MB left")
        is_replica = self.engine.tap is None
        if pressure is Pressure.HIGH and is_replica and not self.engine.has_feed_backpressure:
            self.engine.log.warning("feed_paused_for_snapshot", available_bytes=pool.available_bytes)
            self.engine.set_feed_backpressure(True)


def _remove(path: Path) -> None:
    with suppress(OSError):
        path.unlink()
