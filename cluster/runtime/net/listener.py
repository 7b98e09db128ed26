"""A TCP listener for clients and peers. A connection counts against the limits as soon as it is accepted.

An asyncio server does not report a connection until its TLS handshake is complete. A client could open
thousands of silent connections and use up all file descriptors, and a node exits if its WAL cannot open the
next segment.
"""

import asyncio
import errno
import os
import socket
import ssl
import sys
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Protocol

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.net.tls_layer import READ_BYTES, Tls, TlsLayer
from azimuth.cluster.types import Log, Subscribers

BACKLOG = 4096  # Linux's default limit. A client whose connection does not fit waits for a second
# As long as a login may take. In a burst, the clients' machines are as short of CPU time as this process.
TLS_HANDSHAKE_S = 60.0
LAST_HANDSHAKES_S = 1.0
HANDSHAKE_GRACE_S = 1.0  # at the connection limit, an older TLS handshake gives way to a new connection
# Like Valkey's tcp-keepalive of 300: three probes after 300 s of silence.
KEEPALIVE = {"TCP_KEEPIDLE": 300, "TCP_KEEPINTVL": 100, "TCP_KEEPCNT": 3}
INHERITS_OPTIONS = sys.platform == "linux"  # an accepted socket has the TCP options of the listening one
UNIX_PEER = ("localhost", 0)  # the address of a client on a Unix socket
NO_DESCRIPTOR_PAUSE_S = 0.1
ACCEPTED_A_ROUND = 16  # per turn of the event loop, so that a burst of clients does not delay heartbeats
# The same for TLS. A handshake has two steps, and the first takes about a millisecond.
HANDSHAKE_STEPS_A_ROUND = 4
HANDSHAKES_A_ROUND_S = 0.004  # no further step begins after this time, which a process short of CPU needs


def prepare(connection: socket.socket) -> None:
    """Enable TCP_NODELAY and TCP keepalive on `connection`. Raises OSError if the client has already gone."""
    if connection.family == socket.AF_UNIX:
        return
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in KEEPALIVE.items():
        if hasattr(socket, name):  # macOS uses another name, and Windows has none
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def cork(descriptor: int, corked: bool) -> None:
    """Set or clear TCP_CORK, which holds output back until the connection closes or 200 ms have passed. Does
    nothing outside Linux."""
    if hasattr(socket, "TCP_CORK"):
        with suppress(OSError), socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, corked)


class OtherAcceptor(Protocol):
    """A thread that can accept on a listening TCP socket, as long as it can admit the clients by itself."""

    def maybe_start(self, listening: int, on_stopped: Callable[[], None]) -> bool:
        """Begin to accept, and return whether that is possible. `on_stopped` is called when the thread has
        met an error or a client that it cannot admit. The caller must then call `stop`."""
        ...

    def stop(self) -> tuple[int, str] | None:
        """Stop accepting. Returns the descriptor and the host:port of a client that is accepted but not
        admitted, or None."""
        ...


class _HandshakeSteps:
    """The queue of the TLS handshakes whose next message has arrived.

    Only a few continue in each turn of the event loop, and fewer if they are slow. Those that have begun
    come first, so that clients get through one after another instead of all at the end.
    """

    def __init__(self) -> None:
        self.per_turn = HANDSHAKE_STEPS_A_ROUND
        self.turn_s = HANDSHAKES_A_ROUND_S
        self._first_step_s: float | None = None  # when the first step of this turn began
        self._loop = asyncio.get_running_loop()
        self._begun, self._new = deque[asyncio.Future[None]](), deque[asyncio.Future[None]]()

    async def receive(self, connection: socket.socket, *, has_begun: bool) -> bytes:
        """Return the next input from `connection` when it is that handshake's turn. Raises OSError."""
        while True:
            turn, descriptor = self._loop.create_future(), connection.fileno()
            self._loop.add_reader(descriptor, self._on_readable, descriptor, turn, has_begun)
            try:
                await turn
            finally:
                self._loop.remove_reader(descriptor)
            while self._is_turn_over():
                self._queue_for(has_begun).appendleft(turn := self._loop.create_future())
                await turn
            self._first_step_s = self._first_step_s or time.monotonic()
            with suppress(BlockingIOError):
                return connection.recv(READ_BYTES)

    def _on_readable(self, descriptor: int, turn: asyncio.Future[None], has_begun: bool) -> None:
        self._loop.remove_reader(descriptor)
        self._queue_for(has_begun).append(turn)

    def _queue_for(self, has_begun: bool) -> deque[asyncio.Future[None]]:
        """Return the queue to which the caller must add a handshake, and schedule its processing."""
        if not (self._begun or self._new):
            self._loop.call_soon(self._continue_some)
        return self._begun if has_begun else self._new

    def _is_turn_over(self) -> bool:
        return self._first_step_s is not None and time.monotonic() - self._first_step_s > self.turn_s

    def _continue_some(self) -> None:
        self._loop.call_soon(self._begin_turn)  # it runs right before the steps
        for _ in range(min(self.per_turn, len(self._begun) + len(self._new))):
            if not (turn := (self._begun or self._new).popleft()).cancelled():
                turn.set_result(None)
        if self._begun or self._new:
            self._loop.call_soon(self._continue_some)

    def _begin_turn(self) -> None:
        self._first_step_s = None


class Listener:
    """An accept loop on a listening socket, with optional TLS."""

    def __init__(
        self,
        listening: socket.socket,
        make_protocol: Callable[[], asyncio.Protocol],
        crowded: Callable[[str, int, int], str],
        context: Callable[[], ssl.SSLContext] | None,
        log: Log,
        adopt: Callable[[socket.socket, str, Tls | None], bool] | None = None,
        admits: Callable[[str], bool] = lambda host: True,
        other: OtherAcceptor | None = None,
    ) -> None:
        """Start accepting connections on the socket `listening`, which `listen` has set up.

        * `crowded(host, total, from_host)` returns a reason to refuse a new TLS connection, or "" to accept
          it. `total` counts all TLS handshakes in progress, and `from_host` counts those from `host`.
        * `context()` returns the TLS context for the next connection.
        * `adopt(connection, address, tls)`, if given, takes over each accepted socket instead of asyncio.
          It returns whether `other` could have admitted that client, and `other` then gets the socket.
        * `admits(host)` returns whether `host` is on the allowlist. Other hosts are disconnected immediately.
        """
        listening.setblocking(False)
        self.host = str(listening.getsockname()[0])
        self._listening = listening
        self._make_protocol = make_protocol
        self._crowded = crowded
        self._context = context
        self._adopt = adopt
        self._admits = admits
        self._other = other
        self._is_watching = False  # the event loop waits for connections
        self._log = log
        self.on_accept_failed = Subscribers[[]]()  # for lack of descriptors or memory, at each retry
        self._arriving: Counter[str] = Counter()
        self._tasks: OrderedDict[asyncio.Task[None], float] = OrderedDict()  # with their start times
        self._handshake_steps = _HandshakeSteps()
        self._loop = asyncio.get_running_loop()
        self._watch()

    @property
    def handshakes(self) -> int:
        """The number of TLS handshakes in progress."""
        return 0 if self._context is None else len(self._tasks)

    def pause(self) -> None:
        """Leave new connections in the kernel's backlog until `resume` is called."""
        self._unwatch()

    def resume(self) -> None:
        self._watch()

    def close(self) -> None:
        """Stop accepting connections. Established connections stay open. Idempotent."""
        self._unwatch()
        self._listening.close()
        for task in self._tasks:
            task.cancel()

    async def close_gently(self) -> None:
        """Accept the connections in the kernel's backlog, then stop listening.

        Closing the listening socket right away would reset those connections. A client that had already sent
        a command would then not know whether it had run.
        """
        self._unwatch()
        waiting = self._accepted(BACKLOG)
        self._listening.close()
        for connection, address in waiting:
            self._take(connection, *address[:2])
        self._handshake_steps.per_turn += len(self._tasks)  # no handshake may wait for another now
        self._handshake_steps.turn_s = LAST_HANDSHAKES_S
        if self._tasks:
            await asyncio.wait(list(self._tasks), timeout=LAST_HANDSHAKES_S)
        self.close()

    def _watch(self) -> None:
        if self._listening.fileno() >= 0:
            self._loop.add_reader(self._listening.fileno(), self._on_readable)
            self._is_watching = True

    def _unwatch(self) -> None:
        self._is_watching = False
        if self._listening.fileno() >= 0:
            self._loop.remove_reader(self._listening.fileno())
        if self._other is not None and (left := self._other.stop()) is not None:
            host, _, port = left[1].rpartition(":")
            self._take(socket.socket(fileno=left[0]), host, int(port))

    def _on_readable(self) -> None:
        is_admitted_by_other = False
        for connection, address in self._accepted(ACCEPTED_A_ROUND):
            is_admitted_by_other = self._take(connection, *address[:2])
        if is_admitted_by_other and self._is_watching and self._other is not None:
            self._hand_over(self._other)

    def _hand_over(self, other: OtherAcceptor) -> None:
        """Let `other` accept instead of the event loop."""
        self._unwatch()
        if not other.maybe_start(self._listening.fileno(), self._take_back):
            self._watch()

    def _take_back(self) -> None:
        self._unwatch()
        self._watch()

    def _accepted(self, most: int) -> list[tuple[socket.socket, Any]]:
        accepted = []
        for _ in range(most):
            try:
                connection, address = self._listening.accept()
                accepted.append((connection, address if isinstance(address, tuple) else UNIX_PEER))
            except OSError as error:  # the backlog is empty, the client has left, or no descriptor is free
                if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
                    self._log.warning("client_not_accepted", error=error.strerror)
                    self.on_accept_failed.notify()
                    self._unwatch()
                    self._loop.call_later(NO_DESCRIPTOR_PAUSE_S, self._watch)
                break
        return accepted

    def _take(self, connection: socket.socket, host: str, port: int) -> bool:
        """Set up or refuse an accepted connection. Returns whether `other` could have admitted it."""
        if not self._admits(host) or (self._context and not self._maybe_make_room(host)):
            connection.close()
            return False
        try:
            connection.setblocking(False)
            if not INHERITS_OPTIONS:
                prepare(connection)
        except OSError:  # the client has already gone
            connection.close()
            return False
        if self._adopt is not None and self._context is None:
            return self._adopt(connection, f"{host}:{port}", None)
        self._arriving[host] += 1
        task = self._loop.create_task(self._establish(connection, host, port))
        self._tasks[task] = self._loop.time()
        task.add_done_callback(lambda done: self._tasks.pop(done, None))
        return False

    def _maybe_make_room(self, host: str) -> bool:
        """Return whether a TLS handshake with `host` may start. If necessary, cancels the oldest handshake,
        so that silent connections cannot lock others out."""
        total, from_host = len(self._tasks), self._arriving.get(host, 0)
        if not self._crowded(host, total, from_host):
            return True
        oldest = next(iter(self._tasks), None)
        if oldest is None or self._loop.time() - self._tasks[oldest] < HANDSHAKE_GRACE_S:
            return False
        if self._crowded(host, total - 1, from_host):
            return False
        del self._tasks[oldest]
        oldest.cancel()
        return True

    async def _establish(self, connection: socket.socket, host: str, port: int) -> None:
        tls = None
        make = self._make_protocol
        try:
            if self._context is not None:
                tls, steps = Tls(self._context()), count()
                async with asyncio.timeout(TLS_HANDSHAKE_S):
                    await tls.handshake(
                        connection,
                        lambda: self._handshake_steps.receive(connection, has_begun=next(steps) > 0),
                    )
                if not self._admits(host):  # the allowlist changed during the handshake
                    connection.close()
                    return
                make = partial(_behind, tls, self._make_protocol)
            if self._adopt is not None:
                self._adopt(connection, f"{host}:{port}", tls)
                return
            await asyncio.get_running_loop().connect_accepted_socket(make, connection)
        except OSError, asyncio.CancelledError:  # includes TLS errors
            with suppress(OSError):
                connection.close()
        finally:
            self._arriving[host] -= 1
            if not self._arriving[host]:
                del self._arriving[host]


def _behind(tls: Tls, make_protocol: Callable[[], asyncio.Protocol]) -> asyncio.Protocol:
    return TlsLayer(tls, make_protocol())


def bind(host: str, port: int) -> socket.socket:
    """Return a socket that is bound to the address but not yet listening. Raises ConfigError."""
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        bound = socket.socket(family, kind, protocol)
    except OSError as error:
        raise ConfigError(f"cannot listen on {host}:{port}: {error.strerror}") from None
    try:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind(address)
    except OSError as error:
        bound.close()
        raise ConfigError(f"cannot listen on {host}:{port}: {error.strerror}") from None
    return bound


def listen(bound: socket.socket) -> None:
    """Start listening on `bound`. Raises ConfigError if another process bound the same address concurrently
    and listened first."""
    try:
        if INHERITS_OPTIONS:
            prepare(bound)
        bound.listen(BACKLOG)
    except OSError as error:
        host, port = bound.getsockname()[:2]
        raise ConfigError(f"cannot listen on {host}:{port}: {os.strerror(error.errno or 0)}") from None
