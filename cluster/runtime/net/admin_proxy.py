"""A proxy from the peer port to grpcio's server, which runs the Admin service.

Raft messages and administration share the peer port, but only Raft needs a fast gRPC implementation. A
connection that requests anything other than the Raft stream is forwarded to grpcio's server, which listens on
a unix socket in the node's directory. That server receives the caller's bytes from the first one on,
unencrypted: TLS ends at the peer port.

**The caller's identity.** Each forwarded connection is bound to its own file name in that directory.
`caller_names` uses this name to look up the names in the caller's certificate.

**One frame is dropped.** A client waits for the server's SETTINGS, so the peer port has already sent some,
and the client acknowledges them. grpcio's server sends its own SETTINGS and would treat the extra
acknowledgement as a protocol error.
"""

import asyncio
import itertools
import os
import secrets
import shutil
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from grpc import aio

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.net.grpc_stream import PREFACE
from azimuth.cluster.system.socket_directory import make_socket_directory, remove_socket_directory
from azimuth.cluster.system.valkey.binary import SOCKET_PATH_BYTES_MAX

HOLDS_SHARED_STATE = False

LISTENING: Final = "grpc.sock"
MESSAGE_BYTES_MAX: Final = 80 << 20
CLOSE_GRACE_S: Final = 0.2
_SETTINGS, _ACKNOWLEDGED = 4, 1
_HEAD = struct.Struct(">HBBBL")
_OPTIONS: Final = [
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.bdp_probe", 0),
]


class AdminPort:
    def __init__(self, directory: Path, register: Callable[[aio.Server], None]) -> None:
        """Prepare the gRPC server for administrative calls, without starting it. `register(server)` adds the
        services. `directory` will hold the server's unix sockets, and nothing else may use it."""
        self._directory = directory
        self._sockets = directory
        self._register = register
        self._server: aio.Server | None = None
        self._numbers = itertools.count(1)
        # The certificate names and address of each caller, by the file name that its connection is bound to.
        self._callers: dict[str, tuple[frozenset[str], str]] = {}

    async def start(self) -> None:
        """Start grpcio's server on a unix socket. Raises ConfigError if the directory cannot be created."""
        try:
            remove_socket_directory(self._directory)  # left behind if the node was killed
            shutil.rmtree(self._directory, ignore_errors=True)
            self._directory.mkdir(mode=0o700, parents=True)
            if len(os.fsencode(self._directory / LISTENING)) > SOCKET_PATH_BYTES_MAX:
                self._sockets = make_socket_directory(self._directory)
        except OSError as error:
            raise ConfigError(f"{error.filename}: {(error.strerror or '').lower()}") from None
        self._server = aio.server(options=_OPTIONS)
        self._register(self._server)
        self._server.add_insecure_port(f"unix:{self._sockets / LISTENING}")
        await self._server.start()

    async def close(self) -> None:
        """Stop the server and remove its temporary socket directory. Idempotent."""
        if self._server is not None:
            server, self._server = self._server, None
            await server.stop(CLOSE_GRACE_S)
            remove_socket_directory(self._directory)

    def caller_names(self, context: Any) -> frozenset[str]:
        """Return the names in the caller's certificate."""
        return self._caller(context)[0]

    def caller(self, context: Any) -> dict[str, str]:
        """Return the caller's address and certificate names, for logs."""
        names, address = self._caller(context)
        return {"address": address, "certificate": ", ".join(sorted(names))}

    def _caller(self, context: Any) -> tuple[frozenset[str], str]:
        return self._callers.get(context.peer().rpartition("/")[2], (frozenset(), ""))

    async def pass_on(
        self, outside: asyncio.Transport, received: Callable[[], bytes], names: frozenset[str]
    ) -> None:
        """Proxy the client connection `outside` to the local admin gRPC server, until either side closes.

        The caller must have paused reading from `outside`. `received()` returns the bytes already read from
        that connection. `names` are the DNS names in the client's certificate.
        """
        loop = asyncio.get_running_loop()
        name = str(next(self._numbers))
        own, ended = self._sockets / name, asyncio.Event()
        connection = socket.socket(socket.AF_UNIX)
        inside: asyncio.Transport | None = None
        self._callers[name] = names, ":".join(map(str, (outside.get_extra_info("peername") or ())[:2]))
        try:
            connection.setblocking(False)
            _bind(connection, own)
            await loop.sock_connect(connection, str(self._sockets / LISTENING))
            inside, _ = await loop.create_unix_connection(lambda: _Pipe(outside, ended), sock=connection)
            if not outside.is_closing():
                towards_server = _Pipe(inside, ended, _WithoutAcknowledgement())
                outside.set_protocol(towards_server)
                towards_server.data_received(received())
                outside.resume_reading()
                await ended.wait()
        except OSError:  # the server is closing
            connection.close()
        finally:
            outside.close()
            if inside is not None:
                inside.close()
            self._callers.pop(name, None)
            with suppress(OSError):
                own.unlink()


def _bind(connection: socket.socket, path: Path) -> None:
    """Bind `connection` to `path`, or on Linux to an abstract address with the same last component if the
    disk cannot take another file. The node must still be able to report that disk."""
    try:
        connection.bind(str(path))
    except OSError:
        if sys.platform != "linux":
            raise
        connection.bind(f"\0azimuth-{secrets.token_hex(8)}/{path.name}")


class _Pipe(asyncio.Protocol):
    """A protocol that copies its input to the transport `other`, with backpressure."""

    def __init__(
        self,
        other: asyncio.Transport,
        ended: asyncio.Event,
        change: Callable[[bytes], bytes] = lambda data: data,
    ) -> None:
        self._other = other
        self._ended = ended
        self._change = change

    def data_received(self, data: bytes) -> None:
        if not self._other.is_closing():
            self._other.write(self._change(data))

    def pause_writing(self) -> None:
        if not self._other.is_closing():
            self._other.pause_reading()

    def resume_writing(self) -> None:
        if not self._other.is_closing():
            self._other.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self._ended.set()


class _WithoutAcknowledgement:
    """A filter that removes the first SETTINGS acknowledgement from a client's HTTP/2 byte stream."""

    def __init__(self) -> None:
        self._passing = len(PREFACE)  # bytes up to the next frame
        self._kept = b""
        self._is_out = False

    def __call__(self, data: bytes) -> bytes:
        if self._is_out:
            return data
        data = self._kept + data
        at = 0
        while len(data) - at >= self._passing + _HEAD.size:
            at += self._passing
            high, low, kind, flags, _ = _HEAD.unpack_from(data, at)
            self._passing = _HEAD.size + (high << 8 | low)
            if kind == _SETTINGS and flags & _ACKNOWLEDGED:
                self._is_out = True
                return data[:at] + data[at + self._passing :]
        whole = min(len(data), at + self._passing)
        self._passing -= whole - at
        self._kept = data[whole:]
        return data[:whole]
