"""The four kinds of connection between a node and its engine, as raw asyncio protocols.

Each protocol handles its own bytes and knows nothing of the engine's state. It reports events to its `Owner`,
the `EngineInstance` in instance.py. asyncio's streams would cost a copy and a task switch per read, and lanes
carry all client traffic.

Feed and tap use the replication protocol. The node acts as the primary on the feed, and as a replica on the
tap:

    feed   engine: PING, AUTH, REPLCONF …, PSYNC id offset+1
           node:   +FULLRESYNC … RDB, or +CONTINUE; then effects
    tap    node:   REPLCONF capa eof capa psync2, PSYNC id offset+1
           engine: +CONTINUE; then effects
"""

import asyncio
import hmac
import os
import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol, cast

import hiredis

from azimuth.cluster.engine.protocol import EngineEvents
from azimuth.cluster.types import Log, Offset

FEED_HIGH_BYTES = 4 * 1024 * 1024
FEED_LOW_BYTES = 1024 * 1024
HANDSHAKE_BYTES_MAX = 4096
HANDSHAKE_TIMEOUT_S = 10.0
FLUSH_POLL_S = 0.001


class Owner(Protocol):
    """The callback interface for events on the replication connections between a node and its engine. `Feed`
    is the connection into the engine, and `Tap` is the connection from the engine."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop: ...
    @property
    def log(self) -> Log: ...
    @property
    def events(self) -> EngineEvents: ...
    @property
    def secret(self) -> bytes: ...

    def on_psync(self, feed: Feed, replication_id: bytes, position: bytes) -> None: ...
    def on_feed_drained(self, feed: Feed) -> None: ...
    def on_feed_lost(self, feed: Feed) -> None: ...
    def on_tap_open(self, tap: Tap) -> None: ...
    def on_tap_lost(self, tap: Tap) -> None: ...
    def on_tap_refused(self, tap: Tap, answer: bytes) -> None: ...


def command(*words: bytes | str | int) -> bytes:
    return cast(bytes, hiredis.pack_command(cast("tuple[bytes]", words)))


def _hang_up(transport: asyncio.WriteTransport) -> None:
    """Shut the socket down immediately, and abort the transport.

    `transport.abort()` alone would leave the socket open until a later iteration of the event loop. In that
    time, the engine could pop an element for a blocked BLPOP. Nobody would read the reply, so the element
    would be lost.
    """
    if not transport.is_closing() and (own := transport.get_extra_info("socket")) is not None:
        with suppress(OSError), socket.fromfd(own.fileno(), own.family, own.type) as connection:
            connection.shutdown(socket.SHUT_RDWR)
    transport.abort()


class LaneLink(asyncio.Protocol):
    """A connection that carries client commands to the engine. It passes bytes through without parsing or
    copying, because it is on the hot path."""

    def __init__(
        self,
        on_data: Callable[[bytes], None],
        on_closed: Callable[[], None],
        open_lanes: dict[LaneLink, None],
    ) -> None:
        self._on_data = on_data
        self._on_closed: Callable[[], None] | None = on_closed
        self._transport: asyncio.WriteTransport | None = None
        self._early: list[bytes] = []
        self._open_lanes = open_lanes
        open_lanes[self] = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.WriteTransport, transport)
        if self._on_closed is None:
            self._transport.abort()
            return
        if self._early:
            self._transport.write(b"".join(self._early))
            self._early.clear()

    def data_received(self, data: bytes) -> None:
        if self._on_closed is not None:
            self._on_data(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self.end()

    def write(self, data: bytes) -> None:
        if self._on_closed is None:
            return
        if self._transport is None:
            self._early.append(data)
        else:
            self._transport.write(data)

    def set_reading(self, is_reading: bool) -> None:
        """Pause or resume reading from the connection."""
        transport = cast(asyncio.Transport | None, self._transport)
        if transport is not None and not transport.is_closing():
            (transport.resume_reading if is_reading else transport.pause_reading)()

    @property
    def is_connected(self) -> bool:
        return self._transport is not None and not self._transport.is_closing()

    def detach(self) -> int:
        """Stop using the connection, and return a copy of its descriptor, or -1 if none is free."""
        transport, self._transport, descriptor = self._transport, None, -1
        assert transport is not None, "`is_connected` was checked"
        with suppress(OSError):
            descriptor = os.dup(transport.get_extra_info("socket").fileno())
        self.close()
        transport.abort()
        return descriptor

    def close(self) -> None:
        """Close the connection without calling its `on_closed` callback."""
        self._on_closed = None
        self._open_lanes.pop(self, None)
        self._early.clear()
        if self._transport is not None:
            _hang_up(self._transport)

    def end(self) -> None:
        """Close the connection and call its `on_closed` callback. Does nothing if it is already closed."""
        on_closed = self._on_closed
        self.close()
        if on_closed is not None:
            on_closed()


class Admin(asyncio.Protocol):
    """The node's control connection to the engine, which matches replies to commands in order."""

    def __init__(self, on_lost: Callable[[], None]) -> None:
        self._on_lost = on_lost
        self._transport: asyncio.WriteTransport | None = None
        self._reader = hiredis.Reader()
        self._waiting: deque[Callable[[object], None]] = deque()
        self.answered = 0  # total replies received; keeps growing while the engine is alive

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.WriteTransport, transport)

    def data_received(self, data: bytes) -> None:
        self._reader.feed(data)
        while self._transport is not None and (reply := self._reader.gets()) is not False:
            self.answered += 1
            self._waiting.popleft()(reply)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._transport is not None:
            self._transport = None
            self._on_lost()

    def call(self, on_reply: Callable[[object], None], *words: bytes | str | int) -> None:
        """Send a command and pass its parsed reply to `on_reply`. An error reply is a hiredis.ReplyError.
        `on_reply` is never called after the connection has closed."""
        if self._transport is not None:
            self._waiting.append(on_reply)
            self._transport.write(command(*words))

    def pipeline(self, on_replies: Callable[[list[object]], None], *commands: tuple[str, ...]) -> None:
        """Send `commands` in one write, so that the engine normally executes nothing between them. Pass the
        list of their replies to `on_replies`."""
        replies: list[object] = []

        def on_reply(reply: object) -> None:
            replies.append(reply)
            if len(replies) == len(commands):
                on_replies(replies)

        if self._transport is not None:
            self._waiting.extend([on_reply] * len(commands))
            self._transport.write(b"".join(command(*words) for words in commands))

    def close(self) -> None:
        transport, self._transport = self._transport, None
        if transport is not None:
            transport.abort()


class Feed(asyncio.Protocol):
    """The connection on which the node replicates commands into its engine. The node acts as a Redis primary,
    and the engine connects as a replica.

    During a full sync, the snapshot is written directly to the socket (rdb_transfer.py). Meanwhile, other
    writes are buffered and the connection reports backpressure.
    """

    def __init__(self, incarnation: Owner) -> None:
        self._incarnation = incarnation
        self._transport: asyncio.Transport | None = None
        self._reader = hiredis.Reader()
        self._handshake_bytes = 0
        self._trusted = False
        self._asked = False  # PSYNC has arrived; only REPLCONF ACK or blank lines follow
        self._deadline: asyncio.TimerHandle | None = None
        self._paused = False  # more than FEED_HIGH_BYTES are unsent
        self.taken_slowly = False  # sending a snapshot is currently blocked by the engine
        self.snapshot_bytes = 0  # how much of a snapshot the engine has taken
        self._behind: list[bytes | memoryview] | None = None  # writes buffered during a snapshot
        self.reported = False  # the node has been notified of this connection
        self.offered: Offset | None = None  # the offset that the engine reported in PSYNC
        self.answered = False  # PSYNC has been answered, so effects may follow

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=FEED_HIGH_BYTES, low=FEED_LOW_BYTES)
        self._deadline = self._incarnation.loop.call_later(HANDSHAKE_TIMEOUT_S, self.close)

    def data_received(self, data: bytes) -> None:
        if self._asked:
            return
        self._handshake_bytes += len(data)
        if self._handshake_bytes > HANDSHAKE_BYTES_MAX:
            self.close()
            return
        self._reader.feed(data)
        try:
            while not self._asked and (words := self._reader.gets()) is not False:
                self._on_command(words)
        except hiredis.ProtocolError:
            self.close()

    def _on_command(self, words: object) -> None:
        match words:
            case [bytes(name), *rest]:
                pass
            case _:
                self.close()
                return
        match name.upper(), rest:
            case b"AUTH", [bytes(secret)] if hmac.compare_digest(secret, self._incarnation.secret):
                self._trusted = True
                self.write(b"+OK\r\n")
            case b"PING", _:
                self.write(b"+PONG\r\n" if self._trusted else b"-NOAUTH Authentication required.\r\n")
            case b"REPLCONF", _ if self._trusted:
                self.write(b"+OK\r\n")
            case b"PSYNC", [bytes(replication_id), bytes(position)] if self._trusted:
                self._asked = True
                self._cancel_deadline()
                self._incarnation.on_psync(self, replication_id, position)
            case _:
                self._incarnation.log.warning("feed_refused", command=name[:16].decode(errors="replace"))
                self.close()

    @property
    def full_up(self) -> bool:
        return self._paused or self._behind is not None

    @property
    def is_starved(self) -> bool:
        """Whether the engine is waiting for snapshot data that the node is still reading from disk."""
        return self._behind is not None and not self.taken_slowly

    def pause_writing(self) -> None:
        self._paused = True

    def resume_writing(self) -> None:
        self._paused = False
        if self._behind is None:
            self._incarnation.on_feed_drained(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._cancel_deadline()
        self._incarnation.on_feed_lost(self)

    @property
    def is_open(self) -> bool:
        return self._transport is not None

    def write(self, data: bytes | memoryview) -> None:
        if self._behind is not None:
            self._behind.append(data)
        elif self._transport is not None:
            self._transport.write(data)

    def hold(self) -> None:
        """Start buffering the replication stream to the engine, so that a snapshot can be sent first.
        `release` ends the buffering."""
        self._behind = []

    async def hand_off(self, head: bytes) -> int | None:
        """Return a duplicate of the socket's descriptor, so that the caller can write a snapshot directly to
        the engine.

        The header bytes `head` are sent and flushed first. The caller must close the descriptor. Returns None
        if the connection is lost.
        """
        if self._transport is not None:
            self._transport.write(head)
        while self._transport is not None:
            if self._transport.get_write_buffer_size() == 0:
                return os.dup(cast(int, self._transport.get_extra_info("socket").fileno()))
            await asyncio.sleep(FLUSH_POLL_S)
        return None

    def release(self) -> None:
        """Send the writes that were buffered during the snapshot, and stop buffering."""
        behind, self._behind = self._behind or [], None
        for data in behind:
            self.write(data)
        if not self._paused:
            self._incarnation.on_feed_drained(self)

    def close(self) -> None:
        self._cancel_deadline()
        if self._transport is not None:
            self._transport.abort()

    def _cancel_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None


class Tap(asyncio.Protocol):
    """The connection on which the node receives the engine's writes, by acting as a Redis replica. `offset`
    is the replication offset received so far."""

    def __init__(self, incarnation: Owner, replication_id: str, offset: Offset) -> None:
        self._incarnation = incarnation
        self._replication_id = replication_id
        self._transport: asyncio.WriteTransport | None = None
        self._head: bytes = b""
        self._asked = False
        self._closed = False
        self.offset = offset
        self.open = False
        self._handed_off: int | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.WriteTransport, transport)
        if self._closed:
            self._transport.abort()
            return
        self._transport.write(command("REPLCONF", "capa", "eof", "capa", "psync2"))

    def data_received(self, data: bytes) -> None:
        if self._closed:
            return
        if not self.open:
            data = self._take_head(data)
            if not data:
                return
        self.offset = Offset(self.offset + len(data))
        self._incarnation.events.on_effects(data)

    def _take_head(self, data: bytes) -> bytes:
        """Process the engine's replies in the replication handshake, and return any replication data after
        them.

        Also sends PSYNC once the engine has answered REPLCONF. The two commands cannot be pipelined, because
        the engine refuses PSYNC while an earlier reply is pending.
        """
        line, ending, rest = (self._head + data).lstrip(b"\r\n").partition(b"\r\n")
        self._head = line if not ending else b""
        if not ending:
            return b""
        if not self._asked and line == b"+OK":
            self._asked = True
            assert self._transport is not None
            self._transport.write(command("PSYNC", self._replication_id, self.offset + 1))
            return self._take_head(rest)
        if not line.startswith(b"+CONTINUE"):
            self._incarnation.on_tap_refused(self, line[:80])
            return b""
        self.open = True
        self._incarnation.on_tap_open(self)
        return b"" if self._closed else rest

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        if not self._closed:
            self._closed = True
            self._incarnation.on_tap_lost(self)

    def set_paused(self, is_paused: bool) -> None:
        """Pause or resume reading. Does nothing unless the connection is open and Python reads it."""
        if self.open and not self._closed and self._transport is not None and self._handed_off is None:
            transport = cast(asyncio.Transport, self._transport)
            (transport.pause_reading if is_paused else transport.resume_reading)()

    def hand_off(self) -> int | None:
        """Let the C extension take over reading the engine's replication stream. Returns a duplicate of the
        socket's descriptor, or None if the connection is not open or no descriptor is free."""
        if not self.open or self._closed or self._transport is None:
            return None
        transport = cast(asyncio.Transport, self._transport)
        try:
            self._handed_off = os.dup(cast(int, transport.get_extra_info("socket").fileno()))
        except OSError:
            return None
        transport.pause_reading()
        return self._handed_off

    def resume(self, offset: Offset) -> None:
        assert self._handed_off is not None
        os.close(self._handed_off)
        self._handed_off, self.offset = None, offset
        if not self._closed and self._transport is not None:
            cast(asyncio.Transport, self._transport).resume_reading()

    def acknowledge(self) -> None:
        """Send REPLCONF ACK, because the engine drops a replica that is silent for repl-timeout."""
        if self.open and self._transport is not None:
            self._transport.write(command("REPLCONF", "ACK", self.offset))

    def close(self) -> None:
        self._closed = True
        if self._transport is not None:
            self._transport.abort()
