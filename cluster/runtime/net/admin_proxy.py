"""Administration: grpcio's server, which other nodes and the command line reach through the peer port.

The log's messages and administration share a port, as they always have, but not their implementation: only
the log needs a fast one. A caller that opens the port and asks for something else than the log's stream is
passed on to grpcio's server, which listens on a socket in the node's own directory. It hears the caller from
the first byte on, in clear; TLS ends at the port.

**The caller's identity.** Each connection that is passed on comes from an address of its own, a file name in
that directory. `caller_names` finds by it what the certificate said.

**One thing is held back.** A client speaks only after a server's SETTINGS, so it has got some from the port,
and acknowledges them. grpcio's server sends its own, and takes one acknowledgement too many for a fault.
"""

import asyncio
import itertools
import os
import shutil
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from grpc import aio

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.net.grpc_stream import PREFACE
from azimuth.cluster.runtime.system.socket_directory import make_socket_directory, remove_socket_directory
from azimuth.cluster.runtime.valkey.binary import SOCKET_PATH_BYTES_MAX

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
        """`register` puts services on the server. `directory` is made, and belongs to this port alone."""
        self._directory = directory
        self._sockets = directory
        self._register = register
        self._server: aio.Server | None = None
        self._numbers = itertools.count(1)
        # By the file name that a connection comes from: what the certificate says, and the address.
        self._callers: dict[str, tuple[frozenset[str], str]] = {}

    async def start(self) -> None:
        """Raises ConfigError."""
        try:
            remove_socket_directory(self._directory)  # a node that was killed has left them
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
        """Idempotent."""
        if self._server is not None:
            server, self._server = self._server, None
            await server.stop(CLOSE_GRACE_S)
            remove_socket_directory(self._directory)

    def caller_names(self, context: Any) -> frozenset[str]:
        """What the certificate of the caller says."""
        return self._caller(context)[0]

    def caller(self, context: Any) -> dict[str, str]:
        """Describes the caller, for logs."""
        names, address = self._caller(context)
        return {"address": address, "certificate": ", ".join(sorted(names))}

    def _caller(self, context: Any) -> tuple[frozenset[str], str]:
        return self._callers.get(context.peer().rpartition("/")[2], (frozenset(), ""))

    async def pass_on(
        self, outside: asyncio.Transport, heard: Callable[[], bytes], names: frozenset[str]
    ) -> None:
        """Connect `outside`, which is not being read and has said `heard`, with grpcio's server until either
        hangs up."""
        loop = asyncio.get_running_loop()
        name = str(next(self._numbers))
        own, ended = self._sockets / name, asyncio.Event()
        connection = socket.socket(socket.AF_UNIX)
        inside: asyncio.Transport | None = None
        self._callers[name] = names, ":".join(map(str, (outside.get_extra_info("peername") or ())[:2]))
        try:
            connection.setblocking(False)
            connection.bind(str(own))
            await loop.sock_connect(connection, str(self._sockets / LISTENING))
            inside, _ = await loop.create_unix_connection(lambda: _Pipe(outside, ended), sock=connection)
            if not outside.is_closing():
                towards_server = _Pipe(inside, ended, _WithoutAcknowledgement())
                outside.set_protocol(towards_server)
                towards_server.data_received(heard())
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


class _Pipe(asyncio.Protocol):
    """What arrives on its connection goes out on the `other`, no faster than that one takes it."""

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
    """What a client says, from its preface on, without its first acknowledgement of SETTINGS."""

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
