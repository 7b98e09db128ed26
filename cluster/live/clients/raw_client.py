"""A client on plain sockets. It parses RESP with hiredis and follows redirects. It retries an operation only
if a node said that it was not executed.

It says of each operation what the simulator's clients say (`cluster/sim/client.py`), by the same code words:

| what happens | answer |
|---|---|
| a reply | OK |
| an error of `DEFINITE_LIVE`, redirects without end, no node takes the connection | FAIL |
| INDOUBT; the connection ends or the time is over after the first byte was sent | DOUBT |
| any other error | DOUBT, and `trouble` says which: nothing in the workloads may cause one |

Commands that belong together (`MULTI` … `EXEC`) go out in one piece on one connection. Their answer is that
of `EXEC`. If it is an error, the first refusal before it says why; but nothing is refused for certain unless
each command before `EXEC` was queued or refused.

Also for a stock Valkey Cluster. There the words mean the same: `processCommand` answers each of them before
the command is executed, and inside `MULTI` it marks the transaction as one that `EXEC` will refuse.

A pipeline (`cluster/sim/workloads/pipelines.py`) is sent once, often in several pieces, and its answer holds
every reply that came.

Left out: reads from replicas, and a map of the slots (a client learns from `MOVED` where each shard is).
"""

import random
import socket
import ssl
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple, Protocol

import hiredis

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.sim.faults.splitting import split_at_random
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.sim.workloads.base import DEFINITE, REDIRECTS_MAX, RETRY_US, Request
from azimuth.cluster.sim.workloads.history import Result
from azimuth.cluster.sim.workloads.kinds import LISTEN, LISTEN_S, MESSAGES
from azimuth.cluster.sim.workloads.pipelines import PIPELINE, needs_reconnect, result_of
from azimuth.cluster.sim.workloads.users import PASSWORD, WRITER
from azimuth.cluster.types import ShardId

# Words of an engine on its own: too few replicas, a disk that it cannot write, its memory full, a script.
DEFINITE_LIVE = (*DEFINITE, "NOREPLICAS", "MISCONF", "OOM", "BUSY")
RECEIVE_BYTES = 1 << 16
CONNECT_SHARE = 3  # waiting for one connection takes at most this part of an operation's time
SPLIT_PERCENT = 50  # of the pipelines
PIECE_PAUSE_S = 0.002  # so that the node reads each piece separately

Address = tuple[str, int]


@dataclass(frozen=True)
class Security:
    """How a client connects."""

    logs_in: bool = False  # as WRITER
    authority: str | None = None  # the file of the certificate authority; None: no TLS

    @cached_property
    def context(self) -> ssl.SSLContext | None:
        return None if self.authority is None else ssl.create_default_context(cafile=self.authority)


OPEN = Security()


class Answer(NamedTuple):
    """What a client may conclude about one operation."""

    result: Result
    reply: object = None  # as hiredis makes it of RESP2: bytes, int, list, None
    trouble: str = ""  # an error that no workload should cause
    by: str = ""  # "host:port" of the node that answered, if the client knows it


class Caller(Protocol):
    """Does one operation after the other."""

    def call(self, request: Request) -> Answer: ...
    def close(self) -> None: ...


class Lost(AzimuthError):
    """The connection is gone, or too slow, after something was sent on it."""

    replies: Sequence[object] = ()  # that had come before


class Connection:
    """One socket to one node, with nothing under way between two calls of `exchange`."""

    def __init__(self, address: Address, timeout_s: float, security: Security = OPEN) -> None:
        """Raises OSError if the node cannot be reached in that time, or refuses the login."""
        self._socket = socket.create_connection(address, timeout_s)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader = hiredis.Reader()
        if security.context is not None:
            self._socket = security.context.wrap_socket(self._socket, server_hostname=address[0])
        if security.logs_in:
            self._log_in(time.monotonic() + timeout_s)

    def _log_in(self, deadline: float) -> None:
        try:
            (reply,) = self.exchange(pack([b"AUTH", WRITER.encode(), PASSWORD.encode()]), 1, deadline)
        except Lost as error:
            reply = error
        if reply != b"OK":
            self.close()
            raise ConnectionError(f"the login failed: {reply}")

    def usable(self) -> bool:
        """False if the connection is known to be closed, or has unexpected data."""
        if self._reader.has_data():
            return False
        self._socket.setblocking(False)  # with a timeout, Python waits before it asks the kernel
        try:
            self._socket.recv(1)
        except (BlockingIOError, ssl.SSLWantReadError):
            return True
        except OSError:
            return False
        return False

    def exchange(self, data: bytes, replies: int, deadline: float) -> list[object]:
        """Send, and wait for so many replies. Lost: it may have been executed; the connection is useless."""
        return self.exchange_in_pieces([data], replies, deadline)

    def exchange_in_pieces(self, pieces: Sequence[bytes], replies: int, deadline: float) -> list[object]:
        """Does what `exchange` does, with a short pause between the pieces of the data."""
        found: list[object] = []
        try:
            self._socket.settimeout(max(deadline - time.monotonic(), 0.001))
            for number, piece in enumerate(pieces):
                if number:
                    time.sleep(PIECE_PAUSE_S)
                self._socket.sendall(piece)
            while True:
                while len(found) < replies and (reply := self._reader.gets()) is not False:
                    found.append(reply)
                if len(found) == replies:
                    return found
                self._receive(deadline)
        except (OSError, hiredis.HiredisError, Lost) as error:
            lost = Lost(str(error) or type(error).__name__)
            lost.replies = found
            raise lost from None

    def gather(self, seconds: float) -> list[bytes]:
        """The messages that come in that time, or until the connection ends."""
        heard: list[bytes] = []
        deadline = time.monotonic() + seconds
        try:
            while True:
                while (reply := self._reader.gets()) is not False:
                    if isinstance(reply, list) and reply[0] in MESSAGES:
                        heard.append(reply[2])
                self._receive(deadline)
        except (OSError, hiredis.HiredisError, Lost):
            return heard

    def _receive(self, deadline: float) -> None:
        left = deadline - time.monotonic()
        if left <= 0:
            raise Lost("no reply in time")
        self._socket.settimeout(left)
        data = self._socket.recv(RECEIVE_BYTES)
        if not data:
            raise Lost("closed by the node")
        self._reader.feed(data)

    def close(self) -> None:
        self._socket.close()


@dataclass(frozen=True, slots=True)
class Redirect:
    """A reply that the node did not execute the operation, and which node might."""

    word: str  # MOVED or ASK
    host: str  # "" = the host that said so
    port: int


def understand(replies: Sequence[object]) -> Answer | Redirect:
    """What the replies to the commands of one operation say about it. `replies` has one for each command."""
    *before, last = replies
    refusals = [reply for reply in before if isinstance(reply, hiredis.ReplyError)]
    granted = [reply for reply in before if not isinstance(reply, hiredis.ReplyError)]
    if any(reply not in (b"OK", b"QUEUED") for reply in granted):
        return Answer(Result.DOUBT, trouble=f"executed outside of its transaction: {before!r:.200}")
    if not isinstance(last, hiredis.ReplyError):
        return _understand_reply(last, transaction=bool(before), refusals=refusals)
    text = str(last)
    if refusals and not text.startswith("INDOUBT"):
        text = str(refusals[0])
    word = text.split(" ", 1)[0]
    if word in ("MOVED", "ASK"):
        return _redirect(word, text)
    if word == "INDOUBT":
        return Answer(Result.DOUBT)
    if word in DEFINITE_LIVE:
        return Answer(Result.FAIL)
    return Answer(Result.DOUBT, trouble=text)


def _understand_reply(reply: object, *, transaction: bool, refusals: Sequence[object]) -> Answer:
    if refusals:
        return Answer(Result.DOUBT, trouble=f"executed in spite of {refusals[0]}")
    if transaction and not isinstance(reply, list):
        return Answer(Result.DOUBT, trouble=f"EXEC answered {reply!r:.200}")
    if isinstance(reply, list) and any(isinstance(part, hiredis.ReplyError) for part in reply):
        return Answer(Result.DOUBT, trouble=f"an error among the replies: {reply!r:.200}")
    return Answer(Result.OK, reply)


def _redirect(word: str, text: str) -> Answer | Redirect:
    host, colon, port = text.rsplit(" ", 1)[-1].rpartition(":")
    if not colon or not port.isdecimal() or host == "?":
        return Answer(Result.FAIL)  # it was not executed, and the reply names no other node
    return Redirect(word, host.strip("[]"), int(port))


class RawClient:
    """What it believes of the cluster, and one connection to each node that it needed."""

    def __init__(
        self, addresses: Sequence[Address], timeout_s: float, rng: random.Random, security: Security = OPEN
    ) -> None:
        assert addresses
        self._security = security
        self._addresses = list(addresses)
        self._timeout_s = timeout_s
        self._rng = rng
        self._believes: dict[ShardId, Address] = {}
        self._connections: dict[Address, Connection] = {}

    def call(self, request: Request) -> Answer:
        """One operation, from the first attempt to the answer."""
        if request.command == LISTEN:
            return self._listen(request)
        if request.command == PIPELINE:
            return self._pipeline(request)
        deadline = time.monotonic() + self._timeout_s
        asked: Address | None = None  # by ASK: for this once
        for proxy in range(REDIRECTS_MAX + 1):
            if proxy > 2:
                time.sleep(RETRY_US / 1_000_000)
            left = deadline - time.monotonic()
            if left <= 0:
                break
            address = asked or self._believed(request.shard)
            connection = self._connect(address, min(left, self._timeout_s / CONNECT_SHARE))
            if connection is None:
                self._avoid(request.shard, address)
                asked = None
                continue
            try:
                replies = self._exchange(connection, request, asked is not None, deadline)
            except Lost:
                self._connections.pop(address).close()
                self._avoid(request.shard, address)
                return Answer(Result.DOUBT)
            said = understand(replies)
            if isinstance(said, Answer):
                if said.result is Result.FAIL:
                    self._avoid(request.shard, address)
                return said._replace(by=f"{address[0]}:{address[1]}")
            target = (said.host or address[0], said.port)
            asked = target if said.word == "ASK" else None
            if said.word == "MOVED":
                self._believes[request.shard] = target
        return Answer(Result.FAIL)  # each node so far has refused it, or was not reached

    def _pipeline(self, request: Request) -> Answer:
        """Sends a pipeline once. The answer holds all replies that came, whatever its result."""
        address = self._believed(request.shard)
        connection = self._connect(address, self._timeout_s / CONNECT_SHARE)
        if connection is None:
            self._avoid(request.shard, address)
            refusal = hiredis.ReplyError("TRYAGAIN the pipeline was not sent")
            return Answer(Result.FAIL, [refusal] * request.replies)
        pieces = split_at_random(request.data, SPLIT_PERCENT, self._rng)
        replies: Sequence[object]
        try:
            replies = connection.exchange_in_pieces(
                pieces, request.replies, time.monotonic() + self._timeout_s
            )
        except Lost as lost:
            replies = lost.replies
        if len(replies) < request.replies or needs_reconnect(request.argument, replies):
            self._connections.pop(address).close()
        result = result_of(request.replies, replies)
        if result is not Result.OK:
            self._avoid(request.shard, address)
        for reply in replies:
            if isinstance(reply, hiredis.ReplyError) and isinstance(said := understand([reply]), Redirect):
                self._believes[request.shard] = said.host or address[0], said.port
        return Answer(result, list(replies), by=f"{address[0]}:{address[1]}")

    def _listen(self, request: Request) -> Answer:
        """As subscriber of any node of the shard, on a connection of its own."""
        for _ in range(REDIRECTS_MAX):
            address = self._believed(request.shard)
            try:
                connection = Connection(address, self._timeout_s / CONNECT_SHARE, self._security)
            except OSError:
                self._avoid(request.shard, address)
                continue
            try:
                deadline = time.monotonic() + self._timeout_s
                said = understand(connection.exchange(request.data, 1, deadline))
                if isinstance(said, Redirect):
                    self._believes[request.shard] = said.host or address[0], said.port
                    continue
                if said.result is Result.OK:
                    said = Answer(Result.OK, connection.gather(LISTEN_S), by=f"{address[0]}:{address[1]}")
                return said
            except Lost:
                self._avoid(request.shard, address)
            finally:
                connection.close()
        return Answer(Result.FAIL)

    def _exchange(
        self, connection: Connection, request: Request, asking: bool, deadline: float
    ) -> Sequence[object]:
        if not asking:
            return connection.exchange(request.data, request.replies, deadline)
        data = pack([b"ASKING"]) + request.data
        return connection.exchange(data, request.replies + 1, deadline)[1:]

    def _believed(self, shard: ShardId) -> Address:
        if shard not in self._believes:
            self._believes[shard] = self._rng.choice(self._addresses)
        return self._believes[shard]

    def _avoid(self, shard: ShardId, address: Address) -> None:
        """Try another node next time."""
        others = [other for other in self._addresses if other != address]
        self._believes[shard] = self._rng.choice(others or self._addresses)

    def _connect(self, address: Address, timeout_s: float) -> Connection | None:
        """A connection on which nothing is under way; None if the node doesn't take one."""
        connection = self._connections.get(address)
        if connection is not None and not connection.usable():
            self._connections.pop(address).close()
            connection = None
        if connection is None:
            try:
                connection = self._connections[address] = Connection(address, timeout_s, self._security)
            except OSError:
                return None
        return connection

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()
        self._connections.clear()
