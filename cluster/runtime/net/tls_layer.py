"""A TLS layer between a TCP transport and its protocol. Unlike asyncio's, it exposes the TLS state.

All state is in an `ssl.SSLObject` that reads and writes memory buffers. The C extension
(cluster/native/c/tls.c) can therefore continue the TLS session on the same socket, and hand it back.
"""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, cast

from azimuth.cluster import native

HOLDS_SHARED_STATE = False

READ_BYTES = 16 << 10  # one TLS record
# A memory BIO never shrinks, so data pass through it in pieces of this size.
PIECE_BYTES = 8 << 10


class Tls:
    """The TLS state of one connection. `server_name` is the server's expected host name on the client side,
    and None on the server side."""

    def __init__(self, context: ssl.SSLContext, server_name: str | None = None) -> None:
        self.has_ended = False  # the peer has sent close_notify
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        wrap_bio = partial(
            context.wrap_bio,
            self._incoming,
            self._outgoing,
            server_side=server_name is None,
            server_hostname=server_name,
        )
        self.object: ssl.SSLObject
        self.for_core: object  # the argument for the C extension, which accepts it if `native.HAS_TLS`
        if native.core is None:
            self.object = self.for_core = wrap_bio()
        else:
            connection = native.core.create_tls(wrap_bio)
            self.object, self.for_core = connection.owner, connection

    async def handshake(
        self, connection: socket.socket, receive: Callable[[], Awaitable[bytes]] | None = None
    ) -> None:
        """Perform the TLS handshake on `connection`. Raises OSError. The caller must apply a timeout.

        `receive()`, if given, must return the next input from `connection`.
        """
        loop = asyncio.get_running_loop()
        while True:
            try:
                self.object.do_handshake()
                is_over = True
            except ssl.SSLWantReadError:
                is_over = False
            finally:
                if output := self._outgoing.read():  # also sends the alert after a failure
                    await loop.sock_sendall(connection, output)
            if is_over:
                return
            received = await (loop.sock_recv(connection, READ_BYTES) if receive is None else receive())
            if not received:
                raise ConnectionResetError("closed during the TLS handshake")
            self._incoming.write(received)

    def decrypt(self, data: bytes) -> bytes:
        """Decrypt the received bytes `data`, and return all plaintext that is now available. Sets `has_ended`
        if the peer has closed the TLS session behind that plaintext. Raises OSError."""
        parts = []
        for start in range(0, len(data) or 1, PIECE_BYTES):
            self._incoming.write(data[start : start + PIECE_BYTES])
            try:
                while part := self.object.read(READ_BYTES):
                    parts.append(part)
            except ssl.SSLWantReadError:
                continue
            self.has_ended = True
            break
        return b"".join(parts)

    def encrypt(self, data: bytes) -> bytes:
        """Encrypt `data` and return the bytes to write to the socket. The result also includes earlier
        pending output, such as TLS control records or bytes that the C extension did not send."""
        parts = []
        for start in range(0, len(data), PIECE_BYTES):
            self.object.write(data[start : start + PIECE_BYTES])
            parts.append(self._outgoing.read())
        return b"".join(parts) or self._outgoing.read()

    def end(self) -> bytes:
        with suppress(ssl.SSLError):
            self.object.unwrap()
        return self._outgoing.read()


class TlsLayer(asyncio.Protocol, asyncio.Transport):
    """A TLS layer between an asyncio TCP transport and the protocol `inner`. It decrypts input and encrypts
    output. The TLS handshake must already be complete."""

    def __init__(self, tls: Tls, inner: asyncio.Protocol) -> None:
        super().__init__()
        self.tls = tls
        self._inner: asyncio.BaseProtocol = inner
        self._tcp: asyncio.Transport
        self._stays_open: bool | None = None  # the answer of `inner` to the end of the input

    # -- the protocol ------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._tcp = cast(asyncio.Transport, transport)  # uvloop's is not a subclass
        self._inner.connection_made(self)
        self.data_received(b"")  # process data that arrived with the end of the handshake

    def data_received(self, data: bytes) -> None:
        if self._stays_open is not None:
            return
        try:
            received = self.tls.decrypt(data)
        except OSError:
            self._tcp.abort()
            return
        self.write(b"")
        if received:
            cast(asyncio.Protocol, self._inner).data_received(received)
        if self.tls.has_ended and not self.eof_received():
            self.close()

    def eof_received(self) -> bool:
        """Report the end of the input once, whether close_notify or TCP shows it. Returns whether the
        connection stays open for output."""
        if self._stays_open is None:
            self._stays_open = bool(cast(asyncio.Protocol, self._inner).eof_received())
        return self._stays_open

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._inner.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._inner.connection_lost(exc)

    # -- the transport -----------------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        try:
            output = b"" if self._tcp.is_closing() else self.tls.encrypt(bytes(data))
        except OSError:  # the peer has left the session in a state that allows no more data
            self._tcp.abort()
            return
        if output:
            self._tcp.write(output)

    def close(self) -> None:
        if not self._tcp.is_closing():
            self._tcp.write(self.tls.end())
            self._tcp.close()

    def abort(self) -> None:
        self._tcp.abort()

    def is_closing(self) -> bool:
        return self._tcp.is_closing()

    def pause_reading(self) -> None:
        self._tcp.pause_reading()

    def resume_reading(self) -> None:
        self._tcp.resume_reading()

    def get_write_buffer_size(self) -> int:
        return self._tcp.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._tcp.set_write_buffer_limits(high, low)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self.tls.object if name == "ssl_object" else self._tcp.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._inner = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._inner
