"""A RESP2 connection to one node, with limits on the time and the memory that a reply may take.

Stock clients read a reply whole, and may resend a command. This one never resends, and keeps only the start
of a long string. It stops reading a reply that exceeds its limits, and then closes the connection.
"""

import select
import socket
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.system.security.pem import client_context

CONNECT_S: Final = 2.0
RECEIVE_BYTES: Final = 1 << 16
LINE_BYTES_MAX: Final = 1 << 20
DEPTH_MAX: Final = 32


class ConnectionLost(AzimuthError):
    """The connection failed or timed out. A command that was sent may have been executed."""


class ReplyTimeout(ConnectionLost):
    """No complete reply arrived in time."""


@dataclass(frozen=True, slots=True)
class Bulk:
    """A bulk string of `size` bytes. `data` is shorter than that if the string was truncated."""

    data: bytes
    size: int


@dataclass(frozen=True, slots=True)
class ErrorReply:
    text: str

    @property
    def code(self) -> str:
        return self.text.partition(" ")[0]


@dataclass(frozen=True, slots=True)
class Omitted:
    """The last item of an array whose remaining `count` items were not read."""

    count: int


# A `str` is a status reply, such as "OK".
type Reply = "Bulk | ErrorReply | Omitted | str | int | list[Reply] | None"
type Command = Sequence[bytes | str | int]


class Limits(NamedTuple):
    """The limits for one reply."""

    seconds: float = 10.0
    string_bytes: int = 1 << 16  # kept of each string
    total_bytes: int = 8 << 20  # kept of all strings
    items: int = 100_000  # in all arrays


DEFAULT_LIMITS: Final = Limits()


class Connection:
    """A connection to a node. Not thread-safe."""

    def __init__(self, host: str, port: int, authority: str) -> None:
        """Connect, with TLS if the CA certificate `authority` is given. Raises ConnectionLost."""
        self.is_closed = False
        self._buffer = bytearray()
        self._limits = DEFAULT_LIMITS
        self._deadline = 0.0
        self._bytes_left = self._items_left = 0
        self._is_truncated = False
        try:
            context = client_context(authority) if authority else None
            self._socket = socket.create_connection((host, port), CONNECT_S * slowness())
            if context is not None:
                self._socket = context.wrap_socket(self._socket, server_hostname=host)
        except OSError as error:
            raise ConnectionLost(f"cannot connect to {host}:{port}: {error.strerror or error}") from None

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.is_closed = True
        self._socket.close()

    def is_usable(self) -> bool:
        """Return whether the connection is open at both ends, and has no unread data."""
        if self.is_closed or self._buffer:
            return False
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        return not poll.poll(0)

    def call(self, command: Command, limits: Limits = DEFAULT_LIMITS) -> Reply:
        """Send a command and return its reply. Raises ConnectionLost."""
        return self.pipeline([command], limits)[0]

    def pipeline(self, commands: Sequence[Command], limits: Limits = DEFAULT_LIMITS) -> list[Reply]:
        """Send commands and return their replies. Raises ConnectionLost."""
        words = ([it if isinstance(it, bytes) else str(it).encode() for it in each] for each in commands)
        try:
            self._socket.settimeout(limits.seconds)
            self._socket.sendall(b"".join(map(encode_command, words)))
        except OSError as error:
            raise self._lost(error) from None
        return [self.receive(limits) for _ in commands]

    def receive(self, limits: Limits) -> Reply:
        """Return the next reply. If it exceeds `limits`, its arrays end with `Omitted`, and the connection is
        closed. Raises ConnectionLost, and closes the connection, if it fails or the time is up."""
        self._limits, self._deadline = limits, time.monotonic() + limits.seconds
        self._bytes_left, self._items_left, self._is_truncated = limits.total_bytes, limits.items, False
        try:
            reply = self._reply(0)
        except (OSError, ValueError) as error:
            raise self._lost(error) from None
        if self._is_truncated:
            self.close()
        return reply

    def _lost(self, error: Exception) -> ConnectionLost:
        self.close()
        if isinstance(error, TimeoutError):
            return ReplyTimeout("the node did not reply in time")
        return ConnectionLost(f"the connection to the node failed: {error}")

    def _reply(self, depth: int) -> Reply:
        line = self._line()
        kind, rest = line[:1], line[1:]
        if kind in (b"+", b"-"):
            text = rest[: self._limits.string_bytes].decode(errors="backslashreplace")
            self._bytes_left -= len(text)
            return text if kind == b"+" else ErrorReply(text)
        number = int(rest)
        if kind == b":":
            return number
        if kind not in (b"$", b"*"):
            raise ValueError(f"unexpected reply type {kind!r}")
        if number < 0:
            return None
        return self._bulk(number) if kind == b"$" else self._array(number, depth)

    def _array(self, count: int, depth: int) -> list[Reply]:
        items: list[Reply] = []
        while len(items) < count:
            self._is_truncated |= self._items_left <= 0 or self._bytes_left <= 0 or depth >= DEPTH_MAX
            if self._is_truncated:
                return [*items, Omitted(count - len(items))]
            self._items_left -= 1
            items.append(self._reply(depth + 1))
        return items

    def _bulk(self, size: int) -> Bulk:
        kept = min(size, self._limits.string_bytes)
        while len(self._buffer) < kept:
            self._fill()
        data, skipped = bytes(self._buffer[:kept]), size + len(b"\r\n")
        while len(self._buffer) < skipped:
            skipped -= len(self._buffer)
            self._buffer.clear()
            self._fill()
        del self._buffer[:skipped]
        self._bytes_left -= kept
        return Bulk(data, size)

    def _line(self) -> bytes:
        while (end := self._buffer.find(b"\r\n")) < 0:
            if len(self._buffer) > LINE_BYTES_MAX:
                raise ValueError("a line of the reply is too long")
            self._fill()
        line = bytes(self._buffer[:end])
        del self._buffer[: end + 2]
        return line

    def _fill(self) -> None:
        left_s = self._deadline - time.monotonic()
        if left_s <= 0:
            raise TimeoutError
        self._socket.settimeout(left_s)
        data = self._socket.recv(RECEIVE_BYTES)
        if not data:
            raise ConnectionResetError("the node closed it")
        self._buffer += data
