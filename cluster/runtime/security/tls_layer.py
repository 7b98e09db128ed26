"""TLS between a plain connection and its protocol, where asyncio would hide it.

The handshake, the keys and what is encrypted are all in an object of Python's `ssl` that reads and writes in
memory. So the core in C (cluster/native/c/tls.c) can go on with it on the same socket, and give it back.
"""

import asyncio
import socket
import ssl
from contextlib import suppress
from functools import partial
from typing import Any, cast

from azimuth.cluster import native

READ_BYTES = 256 << 10


class Tls:
    """One side of a connection. `server_name`: of the node that we call; None: we are the server."""

    def __init__(self, context: ssl.SSLContext, server_name: str | None = None) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        wrap_bio = partial(
            context.wrap_bio,
            self._incoming,
            self._outgoing,
            server_side=server_name is None,
            server_hostname=server_name,
        )
        self.object: ssl.SSLObject
        self.for_core: object  # the argument for the C core, which accepts it if `native.HAS_TLS`
        if native.core is None:
            self.object = self.for_core = wrap_bio()
        else:
            connection = native.core.create_tls(wrap_bio)
            self.object, self.for_core = connection.owner, connection

    async def shake_hands(self, connection: socket.socket) -> None:
        """Raises OSError. The caller limits the time."""
        loop = asyncio.get_running_loop()
        while True:
            try:
                self.object.do_handshake()
                is_over = True
            except ssl.SSLWantReadError:
                is_over = False
            finally:
                if said := self._outgoing.read():  # also why it failed
                    await loop.sock_sendall(connection, said)
            if is_over:
                return
            heard = await loop.sock_recv(connection, READ_BYTES)
            if not heard:
                raise ConnectionResetError("closed during the TLS handshake")
            self._incoming.write(heard)

    def decrypt(self, data: bytes) -> bytes | None:
        """What `data` completes; None: the other side has closed. Raises OSError."""
        self._incoming.write(data)
        parts = []
        with suppress(ssl.SSLWantReadError):
            while part := self.object.read(READ_BYTES):
                parts.append(part)
            if not parts:
                return None
        return b"".join(parts)

    def encrypt(self, data: bytes) -> bytes:
        """Also what TLS has to say itself, and what the core has left."""
        if data:
            self.object.write(data)
        return self._outgoing.read()

    def end(self) -> bytes:
        with suppress(ssl.SSLError):
            self.object.unwrap()
        return self._outgoing.read()


class TlsLayer(asyncio.Protocol, asyncio.Transport):
    """The protocol of a plain transport, and the transport of `inner`. Hands are shaken."""

    def __init__(self, tls: Tls, inner: asyncio.Protocol) -> None:
        super().__init__()
        self.tls = tls
        self._inner: asyncio.BaseProtocol = inner
        self._plain: asyncio.Transport

    # -- the protocol ------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._plain = cast(asyncio.Transport, transport)  # uvloop's is not a subclass
        self._inner.connection_made(self)
        self.data_received(b"")  # what came with the end of the handshake

    def data_received(self, data: bytes) -> None:
        try:
            heard = self.tls.decrypt(data)
        except OSError:
            self._plain.abort()
            return
        self.write(b"")
        if heard is None:
            self.close()
        elif heard:
            cast(asyncio.Protocol, self._inner).data_received(heard)

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._inner.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._inner.connection_lost(exc)

    # -- the transport -----------------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self._plain.is_closing() and (said := self.tls.encrypt(bytes(data))):
            self._plain.write(said)

    def close(self) -> None:
        if not self._plain.is_closing():
            self._plain.write(self.tls.end())
            self._plain.close()

    def abort(self) -> None:
        self._plain.abort()

    def is_closing(self) -> bool:
        return self._plain.is_closing()

    def pause_reading(self) -> None:
        self._plain.pause_reading()

    def resume_reading(self) -> None:
        self._plain.resume_reading()

    def get_write_buffer_size(self) -> int:
        return self._plain.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._plain.set_write_buffer_limits(high, low)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self.tls.object if name == "ssl_object" else self._plain.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._inner = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._inner
