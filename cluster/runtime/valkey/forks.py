"""Writes a snapshot from a fork of the serving engine. Implements `EngineForks`.

The node requests a diskless full sync on a connection of its own, and a worker thread writes the stream to a
file. Unlike BGSAVE, this reports the exact offset of the fork, and never puts unencrypted data on disk. The
engine also kills the child when the connection closes, and the child exits when the engine dies.

Every page that the engine changes while the child runs is copied. When memory runs short, a replica stops
applying the log until the file is complete (backpressure). A primary cannot wait, so its fork is abandoned
before the kernel's OOM killer would act.
"""

import asyncio
import itertools
import re
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import hiredis

from azimuth.cluster.errors import EngineError
from azimuth.cluster.runtime.memory.limits import has_memory_for, memory_pools, process_memory
from azimuth.cluster.runtime.memory.pressure import Pressure, PressureMonitor
from azimuth.cluster.runtime.valkey import rdb_version
from azimuth.cluster.runtime.valkey.binary import parse_info
from azimuth.cluster.runtime.valkey.connections import command
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine
from azimuth.cluster.runtime.valkey.process import OUT_OF_MEMORY
from azimuth.cluster.runtime.valkey.rdb_check import RdbCheck
from azimuth.cluster.runtime.valkey.rdb_transfer import receive_rdb
from azimuth.cluster.shard.snapshot.store import TEMPORARY_SUFFIX
from azimuth.cluster.types import Offset

PRESSURE_CHECK_S: Final = 0.025  # copy-on-write can take about 1 GB a second
OTHER_CHILD_POLL_S: Final = 0.025
OTHER_CHILD_POLLS: Final = 10  # an engine notices the exit of a child within 0.1 s
MEMORY_PER_FILE_BYTE: Final = 2  # an estimate, for a node that has no engine to measure
_REPLY_BYTES: Final = 16 << 10
_FULL_SYNC: Final = re.compile(rb"\+FULLRESYNC [0-9a-f]{40} (\d+)")
_CHILD_FIELDS: Final = ("rdb_bgsave_in_progress", "module_fork_in_progress")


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
        self._dump = _Dump(engine, partial, engine.snapshot_path(name), on_forked, on_dumped)

    def cancel_dump(self) -> None:
        if self._dump is not None:
            self._dump.cancel()

    def new_check(self, offset: Offset) -> RdbCheck:
        dump = self._dump
        assert dump is not None, "no file has been written"
        return RdbCheck(dump.executable, dump.path, dump.engine.keys, offset)

    def has_memory_for_replay(self, snapshot_bytes: int) -> bool:
        engine = self._engine()
        if engine is None or engine.pid is None:
            size = MEMORY_PER_FILE_BYTE * snapshot_bytes
        else:
            size = max(snapshot_bytes, process_memory(engine.pid).resident_bytes)
        return has_memory_for(memory_pools(), size)


class _Dump:
    """One running fork. Its data goes to the file `partial`, which is renamed to `path` once complete."""

    def __init__(
        self,
        engine: ValkeyEngine,
        partial: Path,
        path: Path,
        on_forked: Callable[[Offset], None],
        on_dumped: Callable[[str], None],
    ) -> None:
        self.engine = engine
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
        except (OSError, EngineError) as failure:
            error = str(failure)
        finally:
            # The thread has ended. Deleting a large file is slow.
            with suppress(RuntimeError):  # the loop is being closed: the next start removes the file
                self._loop.run_in_executor(None, _remove, self._partial)
        self._loop.call_soon(self._report_end, error)

    def _report_fork(self, offset: Offset) -> None:
        if not self._is_over:
            self._on_forked(offset)

    def _report_end(self, error: str) -> None:
        if not self._is_over:
            self.cancel()
            self._on_dumped(error)

    async def _fork(self, connection: socket.socket) -> tuple[Offset, bytes]:
        """Make the engine fork. Returns the offset of the child's data, and the bytes that followed it."""
        for _ in range(OTHER_CHILD_POLLS):
            _, reply = await self._ask(
                connection,
                command("REPLCONF", "capa", "eof", "rdb-only", "1"),
                command("INFO", "server", "persistence", "keyspace"),
            )
            info = parse_info(reply)
            if all(info.get(field, "0") == "0" for field in _CHILD_FIELDS):
                break
            await asyncio.sleep(OTHER_CHILD_POLL_S)
        else:
            raise EngineError("the engine has another child process, and cannot fork")
        self.executable = Path(info.get("executable") or self.executable)
        # Without this option Valkey writes RDB version 11. Its child fails if a field gets an expiry time
        # between INFO and the fork, and the next attempt then uses the new version.
        if "valkey_version" in info and rdb_version.needs_new_version(reply):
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
        work = self._loop.run_in_executor(
            None, receive_rdb, connection, received, self._partial, self.engine.keys
        )
        try:
            while not (await asyncio.wait([work], timeout=PRESSURE_CHECK_S))[0]:
                self._check_memory(monitor)
        except BaseException:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)  # ends the thread, and makes the engine kill its child
            with suppress(OSError, EngineError):
                await work
            raise
        work.result()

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
