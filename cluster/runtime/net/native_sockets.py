"""The native path's I/O on Linux: the operating system's sockets, which the data thread reads and writes
without the GIL.

The thread is unavailable without epoll, or if TLS uses an OpenSSL that the C extension cannot find. Then
asyncio owns the sockets (client_connection.py), and the event loop runs the same turns
(cluster/native/inline_io.py).
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from azimuth.cluster.engine.protocol import Lane, OpensLanes
from azimuth.cluster.front.native.core import Core
from azimuth.cluster.front.native.io import DIAL_US_MAX, Dialed
from azimuth.cluster.front.native.path import NativePath
from azimuth.cluster.front.session.native_client import SessionOwner, adopt_client
from azimuth.cluster.runtime.net.listener import cork
from azimuth.cluster.runtime.net.tls_layer import Tls
from azimuth.cluster.runtime.valkey.connections import LaneLink
from azimuth.cluster.types import NodeId

REPLY_BYTES_MAX: Final = 4096
# All clients of a follower depend on its multiplexed connection, so a dead one must be noticed soon.
TCP_OPTIONS: Final = {
    "TCP_KEEPIDLE": 10,
    "TCP_KEEPINTVL": 5,
    "TCP_KEEPCNT": 3,
    "TCP_USER_TIMEOUT": 25_000,
}
OpenSocket = Callable[[NodeId], Awaitable[tuple[socket.socket, Tls | None]]]


class _DetachedLane:
    """An engine connection that the thread has given up, and that a session continues on the event loop."""

    def __init__(
        self, descriptor: int, loop: asyncio.AbstractEventLoop, tasks: set[asyncio.Task[None]]
    ) -> None:
        self._socket = socket.socket(fileno=descriptor)
        self._loop = loop
        self._tasks = tasks  # keeps the task alive

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        link = LaneLink(on_data, on_closed, {})
        task = self._loop.create_task(self._register(link))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return link

    async def _register(self, link: LaneLink) -> None:
        try:
            await self._loop.create_unix_connection(lambda: link, sock=self._socket)
        except OSError:
            self._socket.close()
            link.end()


class ThreadIo:
    """The `NativeIo` of a core that has its own data thread."""

    adopts_lanes = True

    def __init__(
        self, core: Core, connect: Callable[[], socket.socket] | None, loop: asyncio.AbstractEventLoop
    ) -> None:
        """`connect()` must open a connection to the engine, or raise OSError if no engine is running. It is
        None in a router."""
        self.core = core
        self._connect = connect
        self._loop = loop
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, on_wakeup: Callable[[], None]) -> None:
        self._loop.add_reader(self.core.start(), on_wakeup)

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None:
        self._loop.call_later(delay_us / 1e6, callback)

    def connect_engine(self, engine: OpensLanes) -> int:
        assert self._connect is not None, "a router has no engine"
        return self._connect().detach()

    def to_lane(self, socket: int) -> OpensLanes:
        return _DetachedLane(socket, self._loop, self._tasks)

    def cork(self, socket: int, corked: bool) -> None:
        cork(socket, corked)

    def detect_dead_peer(self, socket: int) -> None:
        _set_tcp_options(socket)


def _set_tcp_options(descriptor: int) -> None:
    with suppress(OSError), socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as copy:
        for name, value in TCP_OPTIONS.items():
            copy.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def adopt_socket(
    native_path: NativePath, owner: SessionOwner, connection: socket.socket, address: str, tls: Tls | None
) -> bool:
    """Give a new client's socket to the data thread, and return whether C has admitted that client without a
    session. If `tls` is given, its handshake must be complete."""
    first = b"" if tls is None else tls.decrypt(b"")
    if tls is not None and tls.has_ended:
        connection.shutdown(socket.SHUT_RD)  # so that the data thread finds the end of the input
    client, sessionless = (address, connection.detach(), tls and tls.for_core, first), native_path.sessionless
    if sessionless is not None and sessionless.maybe_admit(owner, *client):
        return True
    adopt_client(native_path, owner, *client)
    return False


class ThreadAcceptor:
    """The data thread as a listener's `OtherAcceptor`."""

    def __init__(self, native_path: NativePath) -> None:
        self._admission = native_path.core.admission
        self._on_stopped: Callable[[], None] | None = None  # None unless the thread has the socket
        native_path.on_woken.add(self._report_stop)

    def maybe_start(self, listening: int, on_stopped: Callable[[], None]) -> bool:
        if self._admission.start_accepting(listening):
            self._on_stopped = on_stopped
        return self._on_stopped is not None

    def stop(self) -> tuple[int, str] | None:
        on_stopped, self._on_stopped = self._on_stopped, None
        return None if on_stopped is None else self._admission.stop_accepting()

    def _report_stop(self) -> None:
        if self._on_stopped is not None and not self._admission.is_accepting:
            self._on_stopped()


class SocketDialer:
    """A `Dial` on the event loop. `open_socket(node)` must connect to a node's client port, or raise
    OSError."""

    def __init__(self, open_socket: OpenSocket, loop: asyncio.AbstractEventLoop) -> None:
        self._open_socket = open_socket
        self._loop = loop
        self._tasks: set[asyncio.Task[None]] = set()

    def __call__(self, node: NodeId, request: bytes, on_done: Callable[[Dialed | None], None]) -> None:
        task = self._loop.create_task(self._dial(node, request, on_done))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _dial(self, node: NodeId, request: bytes, on_done: Callable[[Dialed | None], None]) -> None:
        dialed = None
        with suppress(OSError):  # includes TLS errors and the timeout
            async with asyncio.timeout(DIAL_US_MAX / 1e6):
                peer, tls = await self._open_socket(node)
                with peer:
                    reply = await self._ask(peer, tls, request) if request else b""
                    dialed = Dialed(peer.detach(), tls and tls.for_core, reply)
        self._loop.call_soon(on_done, dialed)  # so that a bug in it reaches the loop's exception handler

    async def _ask(self, peer: socket.socket, tls: Tls | None, request: bytes) -> bytes:
        """Send `request`, and return the line of the reply. Raises OSError."""
        await self._loop.sock_sendall(peer, request if tls is None else tls.encrypt(request))
        reply = b""
        while not reply.endswith(b"\r\n") and len(reply) < REPLY_BYTES_MAX:
            received = await self._loop.sock_recv(peer, REPLY_BYTES_MAX)
            reply += received if tls is None else tls.decrypt(received)
            if not (reply.endswith(b"\r\n") or (received and not (tls and tls.has_ended))):
                raise ConnectionResetError("closed during the handshake")
        return reply
