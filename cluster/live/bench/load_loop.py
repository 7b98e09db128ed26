"""The load generator's inner loop: each connection sends its next request when the last one is answered.

The loop exists twice. load_loop.c needs about half the CPU time, and less than a Valkey server does. It is
compiled when a benchmark starts. The Python loop is used for TLS, and if there is no compiler or no epoll.

Only a window of fixed length is measured. It opens when the first operation ends after the warm-up. After it,
the loop finishes the operations in progress and waits until every subscriber has received every message. The
start and the end must not count: while all connections wait in WAITAOF, Valkey can stall for a second.
"""

import atexit
import ctypes
import os
import random
import selectors
import shlex
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import hiredis

from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.workloads import KEY_DIGITS, Request, key_number_offset

RECEIVE_BYTES = 1 << 16
REPLY_TIMEOUT_S = 10.0


class Outcome(NamedTuple):
    latencies_ns: Sequence[int]  # one for each operation in the window
    deliveries: int  # messages that subscribers received in the window
    all_operations: int  # including those before and after the window


@dataclass(slots=True)
class Connection:
    """A client connection, and the requests that it sends in rotation. A subscriber has none."""

    socket: socket.socket
    requests: Sequence[Request] = ()
    reconnects: bool = False  # after each operation
    key_count: int = 0  # if not 0, the key of each request is replaced by a random one of so many
    _reader: hiredis.Reader = field(default_factory=hiredis.Reader)

    def reconnect(self) -> None:
        """Replace the TCP connection by a new one to the same server. The file descriptor stays the same."""
        try:
            with socket.socket(self.socket.family) as new:
                new.settimeout(self.socket.gettimeout())
                new.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                new.connect(self.socket.getpeername())
                os.dup2(new.fileno(), self.socket.fileno(), inheritable=False)
        except OSError as error:
            raise BenchError(f"cannot connect again: {error.strerror or error}") from None

    def send(self, request: Request) -> None:
        try:
            self.socket.sendall(request.data)
        except OSError:
            raise BenchError("the server closed a connection") from None

    def receive(self) -> Iterator[Any]:
        """Read from the socket once, and yield the complete replies. Raises BenchError if it is closed."""
        try:
            data = self.socket.recv(RECEIVE_BYTES)
        except TimeoutError:
            raise BenchError("the server stopped answering") from None
        except OSError:
            data = b""
        if not data:
            raise BenchError("the server closed a connection")
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            yield reply

    def exchange(self, request: Request) -> list[Any]:
        """Send `request` and return its replies, including errors."""
        self.send(request)
        replies: list[Any] = []
        while len(replies) < request.replies:
            replies += self.receive()
        return replies

    def call(self, request: Request) -> list[Any]:
        """Send `request` and return its replies. Raises BenchError if one has an error or a null."""
        replies = self.exchange(request)
        check_reply(replies)
        return replies


def check_reply(reply: object) -> None:
    """Raise BenchError if `reply` is or contains an error or a null, such as that of an aborted EXEC."""
    if isinstance(reply, list):
        for element in reply:
            check_reply(element)
    elif isinstance(reply, hiredis.ReplyError):
        raise BenchError(f"the server answered {reply}")
    elif reply is None:
        raise BenchError("the server answered with a null, so data are missing")


# -- in Python ---------------------------------------------------------------------------------------------


@dataclass(slots=True)
class _Progress:
    connection: Connection
    began_ns: int  # of the operation in progress
    current: int = -1  # the index of the request in flight
    replies_missing: int = 0

    def send_next(self) -> None:
        self.current = (self.current + 1) % len(self.connection.requests)
        request = self.connection.requests[self.current]
        self.replies_missing = request.replies
        if self.connection.key_count:
            at, data = key_number_offset(request), request.data
            number = b"%0*d" % (KEY_DIGITS, random.randrange(self.connection.key_count))
            request = request._replace(data=data[:at] + number + data[at + KEY_DIGITS :])
        self.connection.send(request)


def run_in_python(connections: Sequence[Connection], warmup_s: float, seconds: float) -> Outcome:
    """Generate load, and measure a window of `seconds`. Raises BenchError on a bad reply, a closed connection
    or a timeout."""
    warm_ns, end_ns, is_measuring = time.monotonic_ns() + int(warmup_s * 1e9), 0, False
    sending = sum(bool(connection.requests) for connection in connections)
    subscribers = len(connections) - sending
    deliveries = all_deliveries = all_operations = 0
    latencies_ns: list[int] = []
    with selectors.DefaultSelector() as selector:
        for connection in connections:
            progress = _Progress(connection, time.monotonic_ns())
            selector.register(connection.socket, selectors.EVENT_READ, progress)
            if connection.requests:
                progress.send_next()
        while sending or all_deliveries < all_operations * subscribers:
            if not (ready := selector.select(REPLY_TIMEOUT_S)):
                raise BenchError(
                    "the server stopped answering" if sending else "subscribers did not get every message"
                )
            for key, _ in ready:
                progress = key.data
                replies = list(progress.connection.receive())
                check_reply(replies)
                if not progress.connection.requests:
                    all_deliveries += len(replies)
                    deliveries += len(replies) * is_measuring
                    continue
                progress.replies_missing -= len(replies)
                if progress.replies_missing < 0:
                    raise BenchError("the server sent a reply to no command")
                if progress.replies_missing > 0:
                    continue
                if progress.connection.requests[progress.current].ends_operation:
                    now_ns = time.monotonic_ns()
                    if not end_ns and now_ns >= warm_ns:
                        end_ns = now_ns + int(seconds * 1e9)
                    all_operations += 1
                    if is_measuring := now_ns <= end_ns:
                        latencies_ns.append(now_ns - progress.began_ns)
                    progress.began_ns = now_ns
                    if end_ns and now_ns >= end_ns:
                        sending -= 1
                        continue
                    if progress.connection.reconnects:
                        selector.unregister(key.fileobj)
                        progress.connection.reconnect()
                        selector.register(key.fileobj, selectors.EVENT_READ, progress)
                progress.send_next()
    return Outcome(latencies_ns, deliveries, all_operations)


# -- in C --------------------------------------------------------------------------------------------------


class _CRequest(ctypes.Structure):
    _fields_ = (
        ("data", ctypes.POINTER(ctypes.c_char)),
        ("size", ctypes.c_int64),
        ("replies", ctypes.c_int64),
        ("ends_operation", ctypes.c_int64),
        ("key_number_offset", ctypes.c_int64),
    )


class _CPlan(ctypes.Structure):
    _fields_ = (
        ("socket", ctypes.c_int64),
        ("requests", ctypes.POINTER(_CRequest)),
        ("requests_count", ctypes.c_int64),
        ("reconnects", ctypes.c_int64),
        ("key_count", ctypes.c_int64),
    )


class _COutcome(ctypes.Structure):
    _fields_ = (
        ("latencies_ns", ctypes.POINTER(ctypes.c_int64)),
        ("operations", ctypes.c_int64),
        ("deliveries", ctypes.c_int64),
        ("all_operations", ctypes.c_int64),
        ("error", ctypes.c_char * 400),
    )


class Compiled(NamedTuple):
    library: str  # the path of the shared library; empty if it could not be built
    failure: str = ""  # why not


@cache
def compile_loop() -> Compiled:
    """Compile load_loop.c into a temporary file that exists until this process exits."""
    compiler = shlex.split(os.environ.get("CC") or "cc")
    if shutil.which(compiler[0]) is None:
        return Compiled("", f"the C compiler `{compiler[0]}` is not installed (Debian: gcc)")
    directory = tempfile.mkdtemp(prefix="azimuth-bench-")
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    source, library = Path(__file__).with_suffix(".c"), os.path.join(directory, "load_loop.so")
    done = subprocess.run(
        [*compiler, "-O2", "-shared", "-fPIC", str(source), "-o", library], capture_output=True, text=True
    )
    if done.returncode:
        return Compiled("", f"{source.name} does not compile: {done.stderr.strip().partition(chr(10))[0]}")
    try:
        ctypes.CDLL(library)
    except OSError as error:  # for example, the temporary directory is mounted with noexec
        return Compiled("", str(error))
    return Compiled(library)


def run_in_c(library: str, connections: Sequence[Connection], warmup_s: float, seconds: float) -> Outcome:
    """Do the same as `run_in_python` with the compiled loop at the path `library`, without TLS."""
    loop, plans, outcome = ctypes.CDLL(library), (_CPlan * len(connections))(), _COutcome()
    for plan, connection in zip(plans, connections, strict=True):
        connection.socket.setblocking(True)
        requests = [
            _CRequest(
                ctypes.create_string_buffer(each.data),
                len(each.data),
                each.replies,
                each.ends_operation,
                key_number_offset(each) if connection.key_count else 0,
            )
            for each in connection.requests
        ]
        plan.socket, plan.requests_count = connection.socket.fileno(), len(requests)
        plan.reconnects, plan.key_count = connection.reconnects, connection.key_count
        plan.requests = (_CRequest * len(requests))(*requests)
    numbers = len(plans), int(warmup_s * 1e9), int(seconds * 1e9), int(REPLY_TIMEOUT_S * 1000)
    loop.run_load(plans, *map(ctypes.c_int64, numbers), ctypes.byref(outcome))
    try:
        if outcome.error:
            raise BenchError(outcome.error.decode(errors="replace"))
        return Outcome(outcome.latencies_ns[: outcome.operations], outcome.deliveries, outcome.all_operations)
    finally:
        loop.free_outcome(ctypes.byref(outcome))
