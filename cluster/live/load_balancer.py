"""A TCP load balancer in front of the nodes of a test cluster.

A client without cluster support knows one address. In production that is a load balancer's, and this module
gives tests the same: each new connection goes to the next node that accepts it. Bytes pass unchanged, and
nothing is retried, so a client whose node dies loses its connection as it would in production.

An `Observer` can watch the bytes, and drop them. With TLS, the load balancer then has to decrypt and encrypt
them again.
"""

import asyncio
import socket
import ssl
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Protocol

HOST: Final = "127.0.0.1"
CONNECT_TIMEOUT_S: Final = 5.0
READ_BYTES: Final = 64 << 10
BACKLOG: Final = 1024
SILENCE_POLL_S: Final = 0.02

Address = tuple[str, int]
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Observer(Protocol):
    """A receiver of the bytes of one client connection. Its methods run in the load balancer's thread."""

    def on_request_bytes(self, data: bytes) -> bool:
        """Record bytes from the client, and return whether to forward them."""

    def on_reply_bytes(self, data: bytes) -> bool:
        """Record bytes from the node, and return whether to forward them."""

    def on_requests_ended(self) -> None:
        """Record that the client has closed its side."""

    def hides_close(self) -> bool:
        """Return whether the client's connection must stay open although it has no node. It is polled."""

    def on_closed(self) -> None: ...


class Observers(Protocol):
    """A source of observers. Its methods run in the load balancer's thread."""

    def observe(self, backend: Address) -> Observer:
        """Return the observer of a new connection to `backend`."""

    def is_silent(self, backend: Address) -> bool:
        """Return whether a connection to `backend` must hang instead of being refused."""

    def on_refused(self, backends: Sequence[Address]) -> None:
        """Record that none of `backends` has accepted a connection."""


@dataclass(frozen=True, slots=True)
class Tls:
    """The TLS contexts of a load balancer that terminates TLS."""

    for_clients: ssl.SSLContext
    for_nodes: ssl.SSLContext


class LoadBalancer:
    """A listener on a loopback port that forwards connections to the nodes. Always call `close`.

    `backends` returns the nodes' current addresses, and `tls` the contexts for a new connection. Both are
    called from another thread. Without `rotates`, every connection goes to the first node that accepts it.
    """

    def __init__(
        self,
        backends: Callable[[], Sequence[Address]],
        observers: Observers | None = None,
        tls: Callable[[], Tls] | None = None,
        *,
        rotates: bool = True,
        port: int = 0,
    ) -> None:
        self._backends = backends
        self._observers = observers
        self._rotates = rotates
        self._tls = tls
        self._accepted = 0
        self._listener = socket.create_server((HOST, port), backlog=BACKLOG)
        self._listener.setblocking(False)
        self.address: Address = self._listener.getsockname()
        self._stop_sender, self._stop_receiver = socket.socketpair()
        self._stop_receiver.setblocking(False)
        self._thread = threading.Thread(
            target=asyncio.run, args=(self._run(),), name="load-balancer", daemon=True
        )
        self._thread.start()

    def close(self) -> None:
        """Stop listening and close all connections. Idempotent."""
        self._stop_sender.close()
        self._thread.join()

    async def _run(self) -> None:
        """Accept connections until `close` is called. `asyncio.run` then cancels those that are open."""
        with self._listener, self._stop_receiver:
            accepting = asyncio.create_task(self._accept())
            await asyncio.get_running_loop().sock_recv(self._stop_receiver, 1)
            accepting.cancel()
            await asyncio.wait([accepting])

    async def _accept(self) -> None:
        connections: set[asyncio.Task[None]] = set()  # the event loop keeps only weak references
        while True:
            try:
                client, _ = await asyncio.get_running_loop().sock_accept(self._listener)
            except OSError:  # the client has already gone, or there are too many open files
                await asyncio.sleep(0.01)
                continue
            task = asyncio.create_task(self._serve(client))
            connections.add(task)
            task.add_done_callback(connections.discard)

    async def _serve(self, accepted: socket.socket) -> None:
        """Forward the bytes of one client in both directions, until the node closes the connection."""
        tls = None if self._tls is None else self._tls()
        node = client = observer = None
        try:
            backend, node = await self._connect(tls)
            if backend is not None:
                observer = None if self._observers is None else self._observers.observe(backend)
                client = await _open_accepted(accepted, tls)
                await _exchange(client, node, observer)
        except OSError:
            pass  # the TLS handshake has failed, which the client reports itself
        finally:
            for _, writer in filter(None, (node, client)):
                writer.transport.abort()
            if client is None:
                accepted.close()
            if observer is not None:
                observer.on_closed()

    async def _connect(self, tls: Tls | None) -> tuple[Address | None, Streams | None]:
        """Connect to the next node that accepts, and return its address and the connection.

        Silent nodes are skipped, as health checks would cause. If no other node accepts, returns a silent
        one without a connection, or else neither.
        """
        backends, turn, observers = self._backends(), self._accepted, self._observers
        self._accepted += self._rotates
        silent = [backend for backend in backends if observers is not None and observers.is_silent(backend)]
        for offset in range(len(backends)):
            if (backend := backends[(turn + offset) % len(backends)]) in silent:
                continue
            with suppress(OSError):  # the node is down
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    context = tls.for_nodes if tls else None
                    return backend, await asyncio.open_connection(*backend, ssl=context)
        if observers is not None:
            observers.on_refused(backends)
        return next(iter(silent), None), None


async def _open_accepted(accepted: socket.socket, tls: Tls | None) -> Streams:
    """Return streams for an accepted socket, after the TLS handshake if there is one."""
    loop, reader = asyncio.get_running_loop(), asyncio.StreamReader()
    accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    transport, protocol = await loop.connect_accepted_socket(
        lambda: asyncio.StreamReaderProtocol(reader), accepted, ssl=tls.for_clients if tls else None
    )
    return reader, asyncio.StreamWriter(transport, protocol, reader, loop)


async def _exchange(client: Streams, node: Streams | None, observer: Observer | None) -> None:
    """Copy requests and replies until the node's side ends, and then deliver the remaining replies. `node` is
    None if it is silent."""
    requests = asyncio.create_task(_forward_requests(client[0], node, observer))
    try:
        if node is not None:
            await _forward(node[0], client[1], observer.on_reply_bytes if observer else None)
        while observer is not None and observer.hides_close() and not requests.done():
            await asyncio.wait([requests], timeout=SILENCE_POLL_S)
        client[1].close()
        await client[1].wait_closed()
    finally:
        requests.cancel()


async def _forward_requests(
    client: asyncio.StreamReader, node: Streams | None, observer: Observer | None
) -> None:
    """Copy the client's bytes to the node until the client ends, and then pass the end on."""
    await _forward(client, node and node[1], observer.on_request_bytes if observer else None)
    if observer is not None:
        observer.on_requests_ended()
    if node is not None:
        with suppress(OSError):  # already disconnected
            if node[1].can_write_eof() and not (observer and observer.hides_close()):
                node[1].write_eof()
            else:
                node[1].close()


async def _forward(
    source: asyncio.StreamReader, sink: asyncio.StreamWriter | None, passes: Callable[[bytes], bool] | None
) -> None:
    """Copy those bytes from `source` to `sink` that `passes` allows, until either fails or `source` ends."""
    with suppress(OSError):
        while data := await source.read(READ_BYTES):
            if passes is not None and not passes(data):
                continue
            if sink is None or sink.is_closing():
                return
            sink.write(data)
            await sink.drain()
