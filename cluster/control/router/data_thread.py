"""The native path's thread in a router. It serves the clients' sockets, and their connections to the primary
of a plain cluster.

A follower carries all its clients on one multiplexed connection, but a node accepts that only from another
node. So each client of a router has its own socket to the primary.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable

from azimuth.cluster import native
from azimuth.cluster.front.engine.native_path import NativePathHost
from azimuth.cluster.front.engine.upstreams import OpenLane, ProxyCore, Upstream
from azimuth.cluster.router.without_engine import needs_engine
from azimuth.cluster.runtime.net.multiplexing import ThreadedUpstreams
from azimuth.cluster.runtime.net.native_clients import ThreadedNativePath
from azimuth.cluster.types import Log, NodeId

OpenSocket = Callable[[NodeId], Awaitable[socket.socket]]


class SocketUpstreams(ThreadedUpstreams):
    """Upstreams that each have a socket, which the thread reads and writes."""

    def __init__(self, core: ProxyCore, open_socket: OpenSocket, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(core, needs_engine, loop)
        self._open_socket = open_socket

    def _connect_to_leader(self, upstream: Upstream, node: NodeId, open_lane: OpenLane) -> None:
        task = self._loop.create_task(self._attach_socket(upstream, node))
        self._handshakes.add(task)
        task.add_done_callback(self._handshakes.discard)

    async def _attach_socket(self, upstream: Upstream, node: NodeId) -> None:
        try:
            connection = await self._open_socket(node)
        except OSError:
            upstream.end()
            return
        with connection:
            if not upstream.is_closed and self._core.attach_socket(upstream.number, connection.fileno()):
                connection.detach()
            else:
                upstream.end()


def start_data_thread(
    host: NativePathHost,
    command_bytes_max: int,
    open_socket: OpenSocket | None,
    log: Log,
    *,
    serves_tls: bool,
) -> ThreadedNativePath | None:
    """Start the thread. Returns None if that is not possible. Without `open_socket`, the event loop does the
    I/O to the primary."""
    if native.core is None or (serves_tls and not native.HAS_TLS):
        return None
    loop, core = asyncio.get_running_loop(), native.make_core(command_bytes_max)
    try:
        native_path = ThreadedNativePath(core, host, needs_engine, loop)
    except OSError as error:  # no epoll
        log.info("no_client_thread", reason=str(error))
        return None
    if open_socket is not None:
        native_path.upstreams = SocketUpstreams(core.upstreams, open_socket, loop)
    return native_path
