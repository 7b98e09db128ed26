"""A minimal Redis Cluster client with one socket per node and no retries, which reports every outcome.

`call` follows MOVED, which is safe because the command was not executed. It returns the reply, or an error
reply as hiredis.ReplyError. A lost connection or a timeout raises `InDoubtError`, and a failed connect raises
`NotSentError`.
"""

import binascii
import socket
import time
from collections.abc import Sequence

import hiredis

from azimuth.cluster.control.slowness import slowness
from tests.support.waiting import DEADLINE_S

SILENT_S = 5.0 * slowness()  # timeout after which a command counts as lost


class InDoubtError(Exception):
    """The command may or may not have been executed."""


class NotSentError(Exception):
    """The command was certainly not executed."""


class Connection:
    """A connection to one node. `send` and `read` are separate, so a test can leave bytes in a paused node's
    buffer."""

    def __init__(self, address: tuple[str, int], timeout_s: float = DEADLINE_S) -> None:
        try:
            self._socket = socket.create_connection(address, timeout=timeout_s)
        except OSError as error:
            raise NotSentError(str(error)) from None
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader = hiredis.Reader()

    def send(self, *args: str | bytes | int) -> None:
        try:
            self._socket.sendall(hiredis.pack_command(args))  # type: ignore[arg-type]  # stub: one-tuples
        except OSError as error:
            raise InDoubtError(str(error)) from None

    def read(self) -> object:
        try:
            while (reply := self._reader.gets()) is False:
                data = self._socket.recv(65536)
                if not data:
                    raise InDoubtError("the connection was closed")
                self._reader.feed(data)
        except OSError as error:
            raise InDoubtError(str(error)) from None
        return reply

    def call(self, *args: str | bytes | int) -> object:
        self.send(*args)
        return self.read()

    def close(self) -> None:
        self._socket.close()


def slot_of(key: str) -> int:
    start = key.find("{")
    end = key.find("}", start + 1)
    hashed = key[start + 1 : end] if start >= 0 and end > start + 1 else key
    return binascii.crc_hqx(hashed.encode(), 0) & 16383


def code(reply: object) -> str:
    """Return the first word of an error reply, or "" for any other reply."""
    return str(reply).split(" ", 1)[0] if isinstance(reply, hiredis.ReplyError) else ""


class Client:
    """A client that starts at any node, follows MOVED, and remembers the node that serves each slot."""

    def __init__(self, addresses: Sequence[tuple[str, int]], timeout_s: float = SILENT_S) -> None:
        self._addresses = list(addresses)
        self._timeout_s = timeout_s
        self._connections: dict[tuple[str, int], Connection] = {}
        self._turn = 0
        self._guess: dict[int, tuple[str, int]] = {}

    def call(self, key: str, *args: str | bytes | int) -> object:
        slot = slot_of(key)
        address = self._guess.get(slot) or self._next()
        reply: object = None
        for _ in range(8):
            try:
                reply = self._connection(address).call(*args)
            except InDoubtError, NotSentError:
                self._drop(address)
                self._guess.pop(slot, None)
                raise
            if code(reply) != "MOVED":
                self._guess[slot] = address
                return reply
            host, _, port = str(reply).split(" ")[2].rpartition(":")
            address = (host, int(port))
        return reply

    def until_answered(self, key: str, *args: str | bytes | int) -> object:
        """Retry a command until a node answers without an error. The command must be safe to repeat."""
        deadline = time.monotonic() + DEADLINE_S
        while True:
            try:
                reply = self.call(key, *args)
                if not isinstance(reply, hiredis.ReplyError):
                    return reply
            except (InDoubtError, NotSentError) as error:
                reply = error
            assert time.monotonic() < deadline, f"{args}: {reply!r}"
            time.sleep(0.02)

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    def _next(self) -> tuple[str, int]:
        self._turn += 1
        return self._addresses[self._turn % len(self._addresses)]

    def _connection(self, address: tuple[str, int]) -> Connection:
        if address not in self._connections:
            self._connections[address] = Connection(address, self._timeout_s)
        return self._connections[address]

    def _drop(self, address: tuple[str, int]) -> None:
        connection = self._connections.pop(address, None)
        if connection is not None:
            connection.close()
