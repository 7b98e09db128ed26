"""One attempt to replicate from one source shard: the replica's side of Redis' replication protocol.

    REPLCONF capa eof capa psync2
    PSYNC id offset    →  +CONTINUE [id], then the command stream; or
                          +FULLRESYNC id offset, an RDB file, then the command stream

The RDB file follows a line `$SIZE`, or lies between `$EOF:MARK` and `MARK` if the source does not write it to
disk. Until the file begins, the source sends empty lines as keep-alives.

Rules:
1. Only offsets that the node has committed are acknowledged, so the source's WAIT never counts a write that
   this cluster could lose. Until then the link acknowledges 0, which a diskless source needs to go on.
   The source's FAILOVER hands over to any replica that has acknowledged its exact offset, so the link
   acknowledges one byte less. WAIT still counts it, because WAIT appends a command to the stream.
2. A second connection polls the source's offset and slots. So an idle source need not send anything, and a
   silent link is replaced as soon as the source is known to have more, or does not answer.
3. The RDB file is decoded in another thread. Otherwise one large value would delay the node's heartbeats
   until a failover, after which the copy would start again.
"""

import asyncio
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Final

from azimuth.cluster.migration.link import CopyCommand, LinkEvents
from azimuth.cluster.migration.process.connection import (
    BUFFER_BYTES,
    READ_BYTES,
    CannotFollow,
    SourceConnection,
    SourceError,
    SourceRefused,
)
from azimuth.cluster.migration.process.copy import CopyDecoder
from azimuth.cluster.migration.process.deletion_check import DeletionCheck
from azimuth.cluster.migration.process.discovery import (
    Discovery,
    NotPrimary,
    Server,
    Slots,
    check_owner,
    slots_text,
)
from azimuth.cluster.migration.process.lineage import Lineage, has_reloaded_writes
from azimuth.cluster.migration.process.server_info import ServerInfo
from azimuth.cluster.migration.record import Position

SYNC_TIMEOUT_S: Final = 60.0  # without a byte, before the stream begins; Redis' default `repl-timeout`
STREAM_TIMEOUT_S: Final = 10.0
KEEPALIVE_S: Final = 1.0
POLL_S: Final = 1.0
MARK_BYTES: Final = 40
_FULL: Final = re.compile(rb"\+FULLRESYNC (\w{40}) (\d{1,18})")
_CONTINUE: Final = re.compile(rb"\+CONTINUE(?: (\w{40}))?")
_FILE_HEAD: Final = re.compile(rb"\$(?:EOF:(.{40})|(\d{1,18}))", re.S)
# All links share one thread, because each busy thread delays the event loop, which competes for the GIL.
_DECODING: Final = ThreadPoolExecutor(1, thread_name_prefix="copy-decoder")


@dataclass(slots=True)
class LinkState:
    """What the status shows about a link in addition to what the node knows."""

    address: str = ""
    is_waiting: bool = False  # the source has accepted PSYNC, and is preparing its snapshot
    copied_fraction: float = 0.0
    was_refused: bool = False  # the last attempt ended with SourceRefused


class SourceLink:
    """A `Link` (migration/link.py) over TCP or TLS. It starts to connect when it is created."""

    def __init__(
        self,
        discovery: Discovery,
        slots: Slots,
        position: Position,
        events: LinkEvents,
        state: LinkState,
        make_decoder: Callable[[], CopyDecoder],
    ) -> None:
        self._discovery = discovery
        self._slots = slots
        self._position = position
        self._events = events
        self._state = state
        self._make_decoder = make_decoder
        self._loop = asyncio.get_running_loop()
        self._connection: SourceConnection | None = None
        self._may_read = asyncio.Event()
        self._may_read.set()
        self._offset_callbacks: list[Callable[[str, int], None]] = []
        self._poll_wanted = asyncio.Event()
        self._received: int | None = None  # the stream's offset; None until the stream begins
        # The stream's id, once the stream begins. It may differ from the id that the server reported before
        # PSYNC, because a server without a backlog takes a new id for its first replica.
        self._stream_id = ""
        self._committed = 0
        self._may_acknowledge_all = False
        self._lineage = discovery.followed  # an interrupted copy has no position
        if position.replication_id:
            self._lineage = Lineage(position.replication_id, position.offset, events.written_offset)
        self._server_info: ServerInfo | None = None  # the latest state of the replicated server
        self._has_reloaded_writes = False
        self._deletions = DeletionCheck(self._poll_wanted.set)
        self._alive_at = self._loop.time()  # when the link was last known to work
        self._is_decoding = False
        self._is_closed = False
        self._task = self._loop.create_task(self._run())
        self._task.add_done_callback(_raise_bug)

    def pause(self) -> None:
        self._may_read.clear()

    def resume(self) -> None:
        if not self._may_read.is_set():
            self._alive_at = self._loop.time()
            self._may_read.set()

    def acknowledge(self, offset: int) -> None:
        if self._server_info is not None:
            lineage = Lineage(self._stream_id, offset, self._events.written_offset)
            self._discovery.on_committed(self._slots, self._server_info, lineage)
        if offset != self._committed:
            self._committed = offset
            self._send_acknowledgement()

    def ask_offset(self, on_offset: Callable[[str, int], None]) -> None:
        self._offset_callbacks.append(on_offset)
        self._poll_wanted.set()

    def close(self) -> None:
        self._is_closed = True
        self._task.cancel()

    async def _run(self) -> None:
        try:
            await self._replicate()
        except SourceError as error:
            if self._is_closed:
                return
            self._state.was_refused = type(error) is SourceRefused
            report = self._events.on_failed if isinstance(error, CannotFollow) else self._events.on_broken
            report(str(error))
        finally:
            self._state.is_waiting = False

    async def _replicate(self) -> None:
        """Connect, and pass on everything that the source sends. Ends only by raising SourceError."""
        server, reply = await self._connect()
        self._connection, self._state.was_refused = server.connection, False
        self._alive_at = self._loop.time()
        parts = (self._receive(server, reply), self._poll(server), self._keep_alive(server))
        tasks = [self._loop.create_task(part) for part in parts]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            server.close()
            for task in tasks:
                task.cancel()
                task.add_done_callback(_raise_bug)

    async def _connect(self) -> tuple[Server, bytes]:
        """Find the server and send PSYNC. Returns the server and the first line of its reply."""
        server = await self._discovery.open_shard(self._slots, self._lineage)
        try:
            return server, await self._send_psync(server)
        except SourceError:
            if server.info.primary is None:
                self._discovery.try_last(server.info.address)
                raise
        server = await self._discovery.open_primary(server)  # this replica cannot serve us
        return server, await self._send_psync(server)

    async def _send_psync(self, server: Server) -> bytes:
        """Send the handshake and return the first line of the reply. Closes `server` on any failure."""
        connection, position = server.connection, self._position
        self._state.address = str(connection.address)
        try:
            if server.info.field("loading") == "1":  # its key counts are not final yet
                raise SourceError(f"{connection.address} is loading its data")
            self._check_may_replace_data(server.info)
            if (before := self._discovery.followed_servers.get(self._slots)) and self._lineage:
                written_offset = self._lineage.written_offset
                self._has_reloaded_writes = has_reloaded_writes(before, server.info, written_offset)
            await connection.call("REPLCONF", "capa", "eof", "capa", "psync2")
            if server.info.needs_rdb_of_valkey_9:
                # Otherwise the source fails to write the copy. It is not always sent, because a source in
                # cluster mode then waits for this link in every CLUSTER SETSLOT.
                await connection.try_call("REPLCONF", "version", "9.0.0")
            if server.info.is_cluster:
                # An Azimuth source then ends the link before it deletes moved keys. Redis answers with an
                # error.
                await connection.try_call("REPLCONF", "slots", slots_text(self._slots))
            wanted = (position.replication_id, position.offset + 1) if position.replication_id else ("?", -1)
            connection.send("PSYNC", *wanted)
            line = await connection.read_line(SYNC_TIMEOUT_S)
            if line.startswith(b"-"):
                raise connection.error_for("PSYNC", line[1:].decode(errors="replace"))
            return line
        except BaseException:
            server.close()
            raise

    def _check_may_replace_data(self, info: ServerInfo) -> None:
        """Raise SourceError if the server may lack applied writes, and a better one may still turn up.

        That is not so for the primary of a cluster's shard, nor for the URL's server unless another one has
        taken over from it. The node then decides whether to accept a copy (migration/data_loss.py).
        """
        lineage, given = self._lineage, self._discovery.config.address
        if lineage is None or info.is_cluster or lineage.is_kept_by(info):
            return
        if info.replication_id == lineage.replication_id and info.primary is not None:
            raise SourceError(f"{info.address} is a replica that is behind this cluster")
        followed = self._discovery.followed_address or given
        if not info.address == given == followed:
            raise SourceError(
                f"{followed} cannot be used, and {info.address} lacks some of its writes. If that server has "
                "taken over, run `azimuth replication start` with its address"
            )

    # -- receiving -------------------------------------------------------------------------------------------

    async def _receive(self, server: Server, line: bytes) -> None:
        connection, rest = server.connection, b""
        self._state.is_waiting = True
        self._on_server_info(server.info)
        line = line or await self._next_line(connection)
        if full := _FULL.fullmatch(line):
            stream_id, offset = full[1].decode(), int(full[2])
            rest = await self._receive_copy(server, stream_id, offset)
        elif (continued := _CONTINUE.fullmatch(line)) and self._position.replication_id:
            offset = self._committed = self._position.offset
            self._state.is_waiting = False
            stream_id = (continued[1] or b"").decode() or self._position.replication_id
            self._live_events.on_continued(stream_id)
        else:
            raise _unexpected(connection, line)
        self._stream_id, self._received = stream_id, offset
        self._send_acknowledgement()
        may_reshard = server.info.is_cluster and not server.info.is_azimuth  # Azimuth ends the link first
        read_bytes = 2 * BUFFER_BYTES if may_reshard else READ_BYTES  # one check covers all that has arrived
        while True:
            data, rest = rest or await self._read(connection, read_bytes), b""
            self._received += len(data)
            if may_reshard:
                await self._deletions.wait(data, self._received)
            self._discovery.sentinel.on_stream(data)
            self._live_events.on_stream(data)

    async def _receive_copy(self, server: Server, replication_id: str, offset: int) -> bytes:
        """Receive the RDB file, and return the bytes of the stream that were read with its end."""
        connection = server.connection
        line = await self._next_line(connection)
        head = _FILE_HEAD.fullmatch(line)
        if head is None:
            raise _unexpected(connection, line)
        mark, size = head[1], int(head[2] or 0)
        self._state.is_waiting, self._state.copied_fraction, self._committed = False, 0.0, 0
        self._live_events.on_copy_started(replication_id, offset, size)
        decoder = self._make_decoder()
        read_bytes, keys_total = 0, sum(server.info.keys.values())
        held, is_complete = b"", False
        while not is_complete:
            if mark:
                data, is_complete, held = split_at_mark(held + await self._read(connection), mark)
            else:
                data = await self._read(connection, min(READ_BYTES, size - read_bytes)) if size else b""
                is_complete = read_bytes + len(data) == size
            read_bytes += len(data)
            batches = decoder.feed(data)
            while (commands := await self._decode_next(batches)) is not None:
                self._live_events.on_copy_commands(commands, read_bytes)
                await self._yield()
            fraction = read_bytes / size if size else decoder.keys / max(keys_total, 1)
            self._state.copied_fraction = min(fraction, 1.0)
        decoder.finish()
        indexes = await asyncio.to_thread(decoder.read_indexes) if decoder.index_records else None
        self._live_events.on_copy_finished(
            decoder.libraries,
            decoder.database,
            has_keys=decoder.keys > 0,
            indexes=indexes,
            omissions=decoder.omissions,
        )
        return held

    async def _decode_next(self, batches: Iterator[list[CopyCommand]]) -> list[CopyCommand] | None:
        """Return the decoder's next batch, or None if it needs more of the file."""
        self._is_decoding = True
        try:
            return await self._loop.run_in_executor(_DECODING, next, batches, None)
        finally:
            self._is_decoding, self._alive_at = False, self._loop.time()

    async def _next_line(self, connection: SourceConnection) -> bytes:
        """Return the next line that is not a keep-alive."""
        while True:
            line = await connection.read_line(SYNC_TIMEOUT_S)
            self._alive_at = self._loop.time()
            if line:
                return line

    async def _read(self, connection: SourceConnection, bytes_max: int = READ_BYTES) -> bytes:
        await self._yield()
        data = await connection.read(None, bytes_max)
        self._alive_at = self._loop.time()
        return data

    async def _yield(self) -> None:
        """Let the node's other work run, and wait while the node has paused the link."""
        await asyncio.sleep(0)
        await self._may_read.wait()
        self._alive_at = self._loop.time()

    @property
    def _live_events(self) -> LinkEvents:
        """The receiver of events. Ends the calling task if the link was closed, so that no event follows."""
        if self._is_closed:
            raise asyncio.CancelledError
        return self._events

    # -- keep-alives and polling -----------------------------------------------------------------------------

    def _send_acknowledgement(self) -> None:
        if self._connection is not None and self._received is not None:
            offset = self._committed if self._may_acknowledge_all else max(0, self._committed - 1)
            self._connection.send("REPLCONF", "ACK", offset)

    def _on_server_info(self, info: ServerInfo) -> None:
        """Report the state of the replicated server, and decide whether it may get exact offsets. Servers
        in cluster mode and Azimuth have no FAILOVER command, and SHUTDOWN waits for the exact offset."""
        self._live_events.on_server_state(info.state._replace(has_reloaded_writes=self._has_reloaded_writes))
        self._server_info = info
        self._may_acknowledge_all = info.is_cluster or info.is_azimuth or info.is_shutting_down
        if info.is_shutting_down:
            self._send_acknowledgement()

    async def _keep_alive(self, server: Server) -> None:
        """Acknowledge once a second, and raise SourceError if the source has been silent for too long."""
        while True:
            await asyncio.sleep(KEEPALIVE_S)
            self._send_acknowledgement()
            limit_s = SYNC_TIMEOUT_S if self._received is None else STREAM_TIMEOUT_S
            is_reading = self._may_read.is_set() and not self._is_decoding
            if is_reading and self._loop.time() - self._alive_at > limit_s:
                self._discovery.try_last(server.info.address)
                raise SourceError(f"{server.info.address} has sent nothing for {limit_s:.0f} s")

    async def _poll(self, replicated: Server) -> None:
        """Poll the source on a second connection. Raises SourceError if its slots or its primary have
        changed; other failures are retried."""
        while True:
            try:
                with closing(await self._discovery.open(replicated.info.address)) as server:
                    while True:
                        await self._poll_once(server.connection, replicated.info)
            except CannotFollow:
                raise
            except SourceError as error:
                if isinstance(error, NotPrimary) and self._received is not None:
                    raise
                self._deletions.on_poll_failed(error)
            self._offset_callbacks.clear()
            await asyncio.sleep(POLL_S)

    async def _poll_once(self, connection: SourceConnection, replicated: ServerInfo) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(POLL_S):
                await self._poll_wanted.wait()
        self._poll_wanted.clear()
        callbacks, self._offset_callbacks = self._offset_callbacks, []
        server = await self._discovery.refresh(connection)
        check_owner(server, self._slots)
        self._discovery.save_learned_addresses()
        if self._received is not None and server.info.offset == self._received:
            self._alive_at = self._loop.time()
        stream_id = self._stream_id or replicated.replication_id
        # The link may still be delivering the stream of a server that has since restarted or been emptied.
        if server.info.is_same_process(replicated) and server.info.continues(stream_id, self._received or 0):
            self._on_server_info(server.info)
            self._deletions.on_slots_unchanged(server.info.offset)
        else:
            self._deletions.on_poll_failed(SourceError(f"{server.info.address} has another stream now"))
        for on_offset in callbacks:
            if not self._is_closed:
                on_offset(server.info.replication_id, server.info.offset)


def split_at_mark(data: bytes, mark: bytes) -> tuple[bytes, bool, bytes]:
    """Split received bytes of a diskless transfer, which ends with `mark`.

    Returns the bytes that belong to the file, whether the file has ended, and the remaining bytes. Those
    follow the mark if it has ended, and otherwise may be the beginning of the mark.
    """
    before, found, after = data.partition(mark)
    if found:
        return before, True, after
    return data[: -(MARK_BYTES - 1)], False, data[-(MARK_BYTES - 1) :]


def _unexpected(connection: SourceConnection, line: bytes) -> SourceError:
    if line.startswith(b"-"):  # for example, its BGSAVE has failed
        return connection.error_for("the snapshot", line[1:].decode(errors="replace"))
    return connection.protocol_error()


def _raise_bug(task: asyncio.Task[None]) -> None:
    """Pass an unexpected exception of `task` to the event loop's handler, which ends the process."""
    error = None if task.cancelled() else task.exception()
    if error is not None and not isinstance(error, SourceError):
        raise error
