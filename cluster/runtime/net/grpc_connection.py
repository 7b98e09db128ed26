"""A connection that carries one `MessageStream`: asyncio's side of it.

1. **Nothing piles up.** While the kernel does not take what is written, or the other side gives no credit,
   `has_room` is false, and `on_room` tells when to go on. A peer that sends pings and never reads is cut off.
2. **Silence is asked about**: a ping after QUIET_S, and the end if nothing has come for some times as long.
3. The end comes once, in `ended`, whichever side causes it.
4. On a port that is shared, nothing but our SETTINGS is said before it is clear which service is wanted.
"""

import asyncio
import os
from collections.abc import Callable
from typing import cast

from azimuth.cluster import native
from azimuth.cluster.runtime.net.grpc_stream import OK, UNAVAILABLE, MessageStream, Status, StreamState
from azimuth.cluster.runtime.security.tls_layer import TlsLayer

QUIET_S, QUIET_TIMES = 2.0, 2
REQUEST_BYTES_MAX = 64 << 10
BUFFER_BYTES = 1 << 20  # written and not taken by the kernel: then there is no room
BUFFER_BYTES_MAX = 96 << 20  # more than the largest message and a buffer
CLOSE_S = 1.0


class CallEnded(Exception):
    def __init__(self, status: Status) -> None:
        super().__init__(f"{status.details} (status {status.code})")
        self.status = status


class Wire(asyncio.Protocol):
    """For the side that calls, and for the side that is called, which may find that it is not the one that is
    wanted (`called`)."""

    def __init__(self, stream: MessageStream, on_arrival: Callable[["Wire"], None] | None = None) -> None:
        self.ended = asyncio.Event()
        self.host = ""  # of the other side
        self.transport: asyncio.Transport
        self._stream = stream
        self._on_arrival = on_arrival
        self._news = asyncio.Event()
        self._first: list[bytes] = []  # messages that have no listener yet
        self._on_message: Callable[[bytes], None] = self._first.append
        self._on_room: Callable[[], None] = lambda: None
        # Until it is clear what is wanted.
        self._heard: list[bytes] | None = None if on_arrival is None else []
        self._is_full = False  # what was written has not left
        self._quiet = 0  # how many times QUIET_S nothing has come
        self._watch: asyncio.TimerHandle | None = None
        self.reclaim: Callable[[], None] | None = None  # while a borrower reads and writes: what ends that
        self._handed_off: int | None = None
        self._resumes = False  # it has come back, and what was not read then is still to be read
        self.on_part: Callable[[], None] = lambda: None  # something large is on its way

    # ── what users do ───────────────────────────────────────────────────────────────────────────────────────

    @property
    def has_room(self) -> bool:
        return not self._is_full and not self._stream.is_blocked and not self.ended.is_set()

    @property
    def reason(self) -> str:
        """Why it ended."""
        return self._stream.ended.details if self._stream.ended is not None else ""

    def send(self, *pieces: bytes) -> None:
        if not self.ended.is_set():
            self._stream.send(*pieces)
            self._write()

    async def called(self) -> bool:
        """Whether the stream is wanted; if not, the connection is no longer read, and `heard` has all of it.
        Raises CallEnded."""
        while not self._stream.is_open and not self._stream.is_foreign:
            await self._hear()
        return self._stream.is_open

    def heard(self) -> bytes:
        return b"".join(self._heard or ())

    async def first_message(self) -> bytes:
        """Raises CallEnded."""
        while not self._first:
            await self._hear()
        return self._first.pop(0)

    async def _hear(self) -> None:
        if self._stream.ended is not None or self.ended.is_set():
            raise CallEnded(self._stream.ended or Status(UNAVAILABLE, "connection lost"))
        self._news.clear()
        await self._news.wait()

    def listen(self, on_message: Callable[[bytes], None], on_room: Callable[[], None]) -> None:
        """From now on, and for what has come already."""
        self._on_message, self._on_room = on_message, on_room
        self._watch_silence()
        for message in self._first:
            on_message(message)
        self._first.clear()
        on_room()

    def close(self, code: int = OK, details: str = "") -> None:
        """Say why, and hang up. Nothing is delivered any more. Idempotent."""
        if self.reclaim is not None:
            self.reclaim()
        if self.ended.is_set() or self._stream.is_foreign:
            return
        self._stream.end(code, details)
        self._hang_up(patient=code != OK)

    def abort(self) -> None:
        self.transport.abort()

    def hand_off(self, reclaim: Callable[[], None]) -> tuple[int, object, StreamState] | None:
        """A socket on which a borrower continues until `resume`, and its TLS. None while anything is under
        way, or if the core can't do TLS."""
        tls = self.transport.tls.for_core if isinstance(self.transport, TlsLayer) else None
        if self._resumes or not self.has_room or (tls is not None and not native.HAS_TLS):
            return None
        self._stream.return_credit(BUFFER_BYTES)  # the borrower counts from nothing
        self._write()
        standing = None if self.transport.get_write_buffer_size() else self._stream.hand_off()
        if standing is None:
            return None
        self.reclaim = reclaim
        self.transport.pause_reading()
        self._stop_watching()
        self._handed_off = os.dup(self.transport.get_extra_info("socket").fileno())
        return self._handed_off, tls, standing

    def resume(self, standing: StreamState, unread: bytes, unsent: bytes) -> None:
        """`unread` was not looked at; `unsent` goes first."""
        assert self._handed_off is not None
        os.close(self._handed_off)
        self._handed_off = self.reclaim = None
        self._stream.resume(standing)
        if not self.transport.is_closing():
            self.transport.write(unsent)
            self._resumes = True
            asyncio.get_running_loop().call_soon(self._read_on, unread)

    def _read_on(self, unread: bytes) -> None:
        if unread:
            self.data_received(unread)
        self._resumes = False
        if not self.ended.is_set():
            self._quiet = 0
            self._watch_silence()
            self.transport.resume_reading()

    # ── what the loop does ──────────────────────────────────────────────────────────────────────────────────

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport = cast(asyncio.Transport, transport)  # uvloop's is not a subclass
        transport.set_write_buffer_limits(high=BUFFER_BYTES)
        self.host = str((transport.get_extra_info("peername") or ("",))[0])
        self._write()
        if self._on_arrival is not None:
            self._on_arrival(self)

    def data_received(self, data: bytes) -> None:
        if self.ended.is_set():
            return
        self._quiet = 0
        stream = self._stream
        was_blocked = stream.is_blocked
        messages = stream.receive(data)
        if self._heard is not None and not self._is_wanted(data, self._heard):
            return
        for message in messages:
            self._on_message(message)
        if not messages:
            self.on_part()
        self._write()
        if stream.ended is not None:
            self._hang_up()
        elif self._first:
            self._news.set()
        elif was_blocked and self.has_room:
            self._on_room()

    def _is_wanted(self, data: bytes, heard: list[bytes]) -> bool:
        """Whether the request is there, and for this stream."""
        heard.append(data)
        if self._stream.is_foreign:  # from here on the admin port reads and writes
            self.transport.pause_reading()
            self._news.set()
            return False
        if self._stream.ended is None and not self._stream.is_open:
            if sum(map(len, heard)) > REQUEST_BYTES_MAX:
                self.abort()
            return False
        self._heard = None
        self._news.set()
        return True

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        if self.has_room:
            self._on_room()

    def connection_lost(self, exc: Exception | None) -> None:
        self._end()

    def _write(self) -> None:
        data = self._stream.take()
        if data and not self.transport.is_closing():
            self.transport.write(data)
            if self._is_full and self.transport.get_write_buffer_size() > BUFFER_BYTES_MAX:
                self.transport.abort()

    def _hang_up(self, *, patient: bool = False) -> None:
        """The connection goes once what is written has left, or CLOSE_S later. `patient`: once the other side
        has read why; grpcio forgets what it has not read when a connection ends."""
        if not self.ended.is_set():
            self._write()
            if not patient:
                self.transport.close()
            asyncio.get_running_loop().call_later(CLOSE_S, self.transport.abort)
            self._end()

    def _end(self) -> None:
        self.ended.set()
        self._news.set()
        self._stop_watching()

    def _watch_silence(self) -> None:
        if self._quiet > QUIET_TIMES:
            self.transport.abort()
            return
        if self._quiet == 1:
            self._stream.ping()
            self._write()
        self._quiet += 1
        loop = asyncio.get_running_loop()
        # All connections at the same moments: waking up costs an idle node more than what it then does.
        self._watch = loop.call_at((round(loop.time() / QUIET_S) + 1) * QUIET_S, self._watch_silence)

    def _stop_watching(self) -> None:
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None
