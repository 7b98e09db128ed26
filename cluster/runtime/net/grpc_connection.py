"""The asyncio side of a connection that carries one `MessageStream`.

1. **Backpressure.** While the socket buffer is full or the peer gives no flow-control credit, `has_room` is
   false, and `on_room` is called when sending may continue. A peer that sends pings and never reads is
   disconnected.
2. **Keepalive.** A ping is sent after QUIET_S without input. The connection is aborted if the silence lasts
   several times as long.
3. `ended` is set once, whichever side ends the connection.
4. On a shared port, only SETTINGS are sent until the request shows which service the caller wants.
5. A bug that the peer's bytes trigger ends only this connection (front/clients/client_errors.py).
"""

import asyncio
import os
from collections.abc import Callable
from typing import cast

from azimuth.cluster import native
from azimuth.cluster.front.clients.client_errors import ClientErrors, contained
from azimuth.cluster.runtime.net.grpc_stream import (
    OK,
    UNAVAILABLE,
    MessageStream,
    Received,
    Status,
    StreamState,
)
from azimuth.cluster.runtime.net.tls_layer import TlsLayer
from azimuth.cluster.types import Subscribers

HOLDS_SHARED_STATE = False

QUIET_S, QUIET_TIMES = 2.0, 2
REQUEST_BYTES_MAX = 64 << 10
BUFFER_BYTES = 1 << 20  # with more unsent bytes than this, `has_room` is false
OUTPUT_PIECES_MAX = 100_000  # that wait for a full buffer; far more than those of the largest message
CLOSE_S = 1.0


class CallEnded(Exception):
    def __init__(self, status: Status) -> None:
        super().__init__(f"{status.details} (status {status.code})")
        self.status = status


class Wire(asyncio.Protocol):
    """An asyncio connection that carries one streaming gRPC call, as client or server.

    On the server side, the client may want another gRPC service that shares the port. The server must first
    await the `called()` method to find out whether the call is meant for it.
    """

    def __init__(
        self, stream: MessageStream, errors: ClientErrors, on_arrival: Callable[[Wire], None] | None = None
    ) -> None:
        self.ended = asyncio.Event()
        self.host = ""  # the peer's address
        self.transport: asyncio.Transport
        self._stream = stream
        self._errors = errors
        self._on_arrival = on_arrival
        self._changed = asyncio.Event()
        self._first: list[Received] = []  # messages received before `listen`
        self._on_message: Callable[[Received], None] = self._first.append
        self._on_room = Subscribers[[]]()
        # All bytes received, kept until the request shows which service the caller wants.
        self._received: list[bytes] | None = None if on_arrival is None else []
        self._is_full = False  # the write buffer is above its high-water mark
        self._quiet = 0  # intervals of QUIET_S without input
        self._watch: asyncio.TimerHandle | None = None
        # Ends the handoff; set while the C extension has the socket
        self.reclaim: Callable[[], None] | None = None
        self._handed_off: int | None = None
        self._resumes = False  # the handoff has ended, but its unread bytes are not processed yet
        self.on_part = Subscribers[[]]()  # notified when part of a large message arrives

    # ── public interface ────────────────────────────────────────────────────────────────────────────────────

    @property
    def has_room(self) -> bool:
        return not self._is_full and not self._stream.is_blocked and not self.ended.is_set()

    @property
    def reason(self) -> str:
        """The reason why the call ended, or ""."""
        return self._stream.ended.details if self._stream.ended is not None else ""

    @contained
    def send(self, *pieces: bytes) -> None:
        if not self.ended.is_set():
            self._stream.send(*pieces)
            self._write()

    async def called(self) -> bool:
        """Wait for the client's gRPC request, and return whether it names the method served here.

        For any other method, reading is paused so that the caller can proxy the connection to another server.
        Raises CallEnded if the connection ends first.
        """
        while not self._stream.is_open and not self._stream.is_foreign:
            await self._wait_for_input()
        return self._stream.is_open

    def received(self) -> bytes:
        return b"".join(self._received or ())

    async def first_message(self) -> Received:
        """Wait for the first message and return it. Raises CallEnded if the call ends first."""
        while not self._first:
            await self._wait_for_input()
        return self._first.pop(0)

    async def _wait_for_input(self) -> None:
        if self._stream.ended is not None or self.ended.is_set():
            raise CallEnded(self._stream.ended or Status(UNAVAILABLE, "connection lost"))
        self._changed.clear()
        await self._changed.wait()

    def listen(self, on_message: Callable[[Received], None], on_room: Callable[[], None]) -> None:
        """Start delivering messages to `on_message`, beginning with those already received. `on_room` is
        called whenever backpressure ends and sending may continue."""
        self._on_message = on_message
        self._on_room.add(on_room)
        self._watch_silence()
        for message in self._first:
            on_message(message)
        self._first.clear()
        on_room()

    @contained
    def close(self, code: int = OK, details: str = "") -> None:
        """End the call with this status and close the connection. No more messages are delivered.
        Idempotent."""
        if self.reclaim is not None:
            self.reclaim()
        if self.ended.is_set() or self._stream.is_foreign:
            return
        self._stream.end(code, details)
        self._hang_up(linger=code != OK)

    def abort(self) -> None:
        self.transport.abort()

    def on_internal_error(self, error: Exception) -> None:
        """Abort the connection because of the unexpected `error`. Raises `error` again if it is fatal."""
        self._errors.record(error, 0, self.host)
        if self.reclaim is not None:
            self.reclaim()
        self._end()
        self.abort()

    def hand_off(self, reclaim: Callable[[], None]) -> tuple[int, object, StreamState] | None:
        """Transfer this connection to the C extension until `resume` is called.

        Returns a duplicate of the socket's descriptor, the TLS object and the HTTP/2 stream state. Returns
        None if data is in flight, or if TLS is in use and the extension lacks TLS support. The `reclaim`
        callback is called when Python needs the connection back.
        """
        tls = self.transport.tls.for_core if isinstance(self.transport, TlsLayer) else None
        if self._resumes or not self.has_room or (tls is not None and not native.HAS_TLS):
            return None
        self._stream.return_credit(BUFFER_BYTES)  # the C extension starts counting at zero
        self._write()
        state = None if self.transport.get_write_buffer_size() else self._stream.hand_off()
        if state is None:
            return None
        try:
            self._handed_off = os.dup(self.transport.get_extra_info("socket").fileno())
        except OSError:  # no descriptor is free
            return None
        self.reclaim = reclaim
        self.transport.pause_reading()
        self._stop_watching()
        return self._handed_off, tls, state

    def resume(self, state: StreamState, unread: bytes, unsent: bytes) -> None:
        """Take the connection back from the C extension. `unread` is input that the extension has not parsed,
        and `unsent` is output that must be sent first."""
        assert self._handed_off is not None
        os.close(self._handed_off)
        self._handed_off = self.reclaim = None
        self._stream.resume(state)
        if not self.transport.is_closing():
            self.transport.write(unsent)
            self._resumes = True
            asyncio.get_running_loop().call_soon(self._resume_reading, unread)

    def _resume_reading(self, unread: bytes) -> None:
        if unread:
            self.data_received(unread)
        self._resumes = False
        if not self.ended.is_set():
            self._quiet = 0
            self._watch_silence()
            self.transport.resume_reading()

    # ── event loop callbacks ────────────────────────────────────────────────────────────────────────────────

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport = cast(asyncio.Transport, transport)  # uvloop's is not a subclass
        transport.set_write_buffer_limits(high=BUFFER_BYTES)
        self.host = str((transport.get_extra_info("peername") or ("",))[0])
        self._write()
        if self._on_arrival is not None:
            self._on_arrival(self)

    @contained
    def data_received(self, data: bytes) -> None:
        if self.ended.is_set():
            return
        self._quiet = 0
        stream = self._stream
        was_blocked = stream.is_blocked
        messages = stream.receive(data)
        if self._received is not None and not self._is_wanted(data, self._received):
            return
        for message in messages:
            self._on_message(message)
        if not messages and stream.is_inside_message:
            self.on_part.notify()
        self._write()
        if stream.ended is not None:
            self._hang_up()
        elif self._first:
            self._changed.set()
        elif was_blocked and self.has_room:
            self._on_room.notify()

    def _is_wanted(self, data: bytes, received: list[bytes]) -> bool:
        """Return whether the client has requested the gRPC method served here. Returns False while the
        request is incomplete. Also appends `data` to `received`, in case the connection must be proxied to
        another server."""
        received.append(data)
        if self._stream.is_foreign:  # the admin port takes over the connection
            self.transport.pause_reading()
            self._changed.set()
            return False
        if self._stream.ended is None and not self._stream.is_open:
            if sum(map(len, received)) > REQUEST_BYTES_MAX:
                self.abort()
            return False
        self._received = None
        self._changed.set()
        return True

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self._write()
        if self.has_room:
            self._on_room.notify()

    def connection_lost(self, exc: Exception | None) -> None:
        self._end()

    def _write(self) -> None:
        """Write the stream's output until the write buffer is full, so that a large message is copied only
        piece by piece. The rest follows in `resume_writing`."""
        stream, transport = self._stream, self.transport
        while stream.output_pieces and not self._is_full and not transport.is_closing():
            transport.write(stream.take(BUFFER_BYTES))
        if stream.output_pieces > OUTPUT_PIECES_MAX:
            transport.abort()

    def _write_all(self) -> None:
        data = self._stream.take()
        if data and not self.transport.is_closing():
            self.transport.write(data)

    def _hang_up(self, *, linger: bool = False) -> None:
        """Flush the output and close the connection. Abort the connection if it is still open after CLOSE_S.

        If `linger` is True, wait for the peer to close the connection instead. Closing first could make a
        grpcio peer discard the final gRPC status before reading it.
        """
        if not self.ended.is_set():
            self._write_all()
            if not linger:
                self.transport.close()
            asyncio.get_running_loop().call_later(CLOSE_S, self.transport.abort)
            self._end()

    def _end(self) -> None:
        self.ended.set()
        self._changed.set()
        self._stop_watching()

    @contained
    def _watch_silence(self) -> None:
        if self._quiet > QUIET_TIMES:
            self.transport.abort()
            return
        if self._quiet == 1:
            self._stream.ping()
            self._write()
        self._quiet += 1
        loop = asyncio.get_running_loop()
        # Align the timers of all connections: waking up costs an idle node more than the check itself.
        self._watch = loop.call_at((round(loop.time() / QUIET_S) + 1) * QUIET_S, self._watch_silence)

    def _stop_watching(self) -> None:
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None
