"""A client on raw sockets. It parses RESP with hiredis and follows redirects. It retries an operation only if
a node replied that it was not executed.

It classifies each operation as the simulator's clients do (`cluster/sim/client.py`), by the same error codes:

| what happens | result |
|---|---|
| a reply | OK |
| an error in `DEFINITE_LIVE`, too many redirects, or no node accepts the connection | FAIL |
| INDOUBT, or a lost connection or timeout after the first byte was sent | DOUBT |
| any other error | DOUBT, with the text in `unexpected_error`; no workload should cause such an error |

The commands of a transaction (`MULTI` … `EXEC`) are sent in one write on one connection, and the reply to
`EXEC` decides the result. If that is an error, the first refusal before it gives the reason. The transaction
has definitely failed only if each command before `EXEC` was queued or refused.

The client also works with a stock Valkey Cluster, where the error codes mean the same: `processCommand`
returns each of them before the command is executed, and inside `MULTI` it makes `EXEC` fail.

A pipeline (`cluster/scenario/workloads/pipelines.py`) is sent once, often in several pieces, and its answer
holds every reply that arrived.

Left out: reads from replicas, and a slot map (the client learns each shard's primary from `MOVED`).
"""

import random
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple, Protocol

import hiredis

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.clients.oplog import now_us
from azimuth.cluster.scenario.workloads.base import DEFINITE, REDIRECTS_MAX, RETRY_US, Request
from azimuth.cluster.scenario.workloads.history import Result
from azimuth.cluster.scenario.workloads.kinds import LISTEN, LISTEN_S, MESSAGES
from azimuth.cluster.scenario.workloads.pipelines import PIPELINE, needs_reconnect, result_of
from azimuth.cluster.scenario.workloads.users import PASSWORD, WRITER
from azimuth.cluster.sim.faults.splitting import split_at_random
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.types import ShardId

# Definite errors from the engine itself: too few replicas, an unwritable disk, no memory, a busy script.
DEFINITE_LIVE = (*DEFINITE, "NOREPLICAS", "MISCONF", "OOM")
RECEIVE_BYTES = 1 << 16
CONNECT_SHARE = 3  # one connection attempt may take at most 1/3 of an operation's timeout
SPLIT_PERCENT = 50  # share of pipelines that are sent in several pieces
PIECE_PAUSE_S = 0.002  # so that the node reads each piece separately

Address = tuple[str, int]


@dataclass(frozen=True)
class Security:
    """A client's login and TLS settings."""

    logs_in: bool = False  # authenticate as the user WRITER
    authority: str | None = None  # path of the CA certificate; None disables TLS

    @cached_property
    def context(self) -> ssl.SSLContext | None:
        return None if self.authority is None else ssl.create_default_context(cafile=self.authority)


OPEN = Security()


class Answer(NamedTuple):
    """The outcome of one operation as its client saw it (succeeded, certainly failed, or unknown), with the
    reply."""

    result: Result
    reply: object = None  # a RESP2 reply as hiredis parses it: bytes, int, list or None
    unexpected_error: str = ""  # an error that no workload should cause
    by: str = ""  # "host:port" of the node that answered, if the client knows it
    # Behind a forwarder: when a subscription was confirmed, and when its confirmed end was requested
    subscription: tuple[int, int | None] | None = None


class Caller(Protocol):
    """A client that performs one operation at a time."""

    def call(self, request: Request) -> Answer: ...
    def close(self) -> None: ...


class Lost(AzimuthError):
    """The connection broke or timed out after a request was sent on it."""

    replies: Sequence[object] = ()  # the replies received before that


class Connection:
    """A test client's blocking connection to one node. Each call of `exchange` sends requests and waits for
    all their replies."""

    def __init__(self, address: Address, timeout_s: float, security: Security = OPEN) -> None:
        """Connect to `address` and log in if required. Raises OSError if connecting fails or the login is
        refused."""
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
        """Return False if the connection is known to be closed or has unexpected data to read."""
        if self._reader.has_data():
            return False
        self._socket.setblocking(False)  # with a timeout set, recv would wait
        try:
            self._socket.recv(1)
        except BlockingIOError, ssl.SSLWantReadError:
            return True
        except OSError:
            return False
        return False

    def exchange(self, data: bytes, replies: int, deadline: float) -> list[object]:
        """Send `data` and return the next `replies` replies.

        Raises Lost on a timeout or a broken connection. The request may then have been executed, and the
        connection must be closed.
        """
        return self.exchange_in_pieces([data], replies, deadline)

    def exchange_in_pieces(self, pieces: Sequence[bytes], replies: int, deadline: float) -> list[object]:
        """Send `pieces` with a short pause between them and return the next `replies` replies. Raises Lost on
        a timeout or a broken connection."""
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
        """Return the pub/sub messages that arrive within `seconds`, or before the connection closes."""
        messages: list[bytes] = []
        self._read_messages(messages, time.monotonic() + seconds)
        return messages

    def unsubscribe(self, command: bytes, messages: list[bytes], timeout_s: float) -> bool:
        """Send `command`, which ends the subscription, and add the messages before its confirmation to
        `messages`. Returns whether the confirmation has arrived."""
        try:
            self._socket.settimeout(timeout_s)
            self._socket.sendall(pack([command]))
        except OSError:
            return False
        return self._read_messages(messages, time.monotonic() + timeout_s)

    def _read_messages(self, messages: list[bytes], deadline: float) -> bool:
        """Add the messages that arrive until `deadline` to `messages`. Returns True as soon as the end of the
        subscription is confirmed."""
        try:
            while True:
                while (reply := self._reader.gets()) is not False:
                    if isinstance(reply, list) and reply[0] in MESSAGES:
                        messages.append(reply[2])
                    elif isinstance(reply, list) and reply[0].endswith(b"unsubscribe"):
                        return True
                self._receive(deadline)
        except OSError, hiredis.HiredisError, Lost:
            return False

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
    """A MOVED or ASK reply: the node did not execute the operation, and names the node to try next."""

    word: str  # MOVED or ASK
    host: str  # "" means the host that sent the redirect
    port: int


def understand(replies: Sequence[object]) -> Answer | Redirect:
    """Classify the replies to one command or transaction. `replies` has one entry per command.

    Returns a Redirect for MOVED or ASK. Otherwise returns an Answer that says whether the operation
    succeeded, certainly failed, or has an unknown outcome.
    """
    *before, last = replies
    refusals = [reply for reply in before if isinstance(reply, hiredis.ReplyError)]
    granted = [reply for reply in before if not isinstance(reply, hiredis.ReplyError)]
    if any(reply not in (b"OK", b"QUEUED") for reply in granted):
        return Answer(Result.DOUBT, unexpected_error=f"executed outside of its transaction: {before!r:.200}")
    if not isinstance(last, hiredis.ReplyError):
        return _understand_reply(last, transaction=bool(before), refusals=refusals)
    text = str(last)
    if refusals and not text.startswith("INDOUBT"):
        text = str(refusals[0])
    word = text.split(" ", 1)[0]
    if word in ("MOVED", "ASK"):
        return _redirect(word, text)
    if word in ("INDOUBT", "EXECUTED"):
        return Answer(Result.DOUBT)
    if word in DEFINITE_LIVE:
        return Answer(Result.FAIL)
    return Answer(Result.DOUBT, unexpected_error=text)


def _understand_reply(reply: object, *, transaction: bool, refusals: Sequence[object]) -> Answer:
    if refusals:
        return Answer(Result.DOUBT, unexpected_error=f"executed in spite of {refusals[0]}")
    if transaction and not isinstance(reply, list):
        return Answer(Result.DOUBT, unexpected_error=f"EXEC answered {reply!r:.200}")
    if isinstance(reply, list) and any(isinstance(part, hiredis.ReplyError) for part in reply):
        return Answer(Result.DOUBT, unexpected_error=f"an error among the replies: {reply!r:.200}")
    return Answer(Result.OK, reply)


def _redirect(word: str, text: str) -> Answer | Redirect:
    host, colon, port = text.rsplit(" ", 1)[-1].rpartition(":")
    if not colon or not port.isdecimal() or host == "?":
        return Answer(Result.FAIL)  # it was not executed, and the reply names no other node
    return Redirect(word, host.strip("[]"), int(port))


class RawClient:
    """A Redis Cluster test client that uses plain sockets instead of a client library.

    It caches the address of each shard's primary, and keeps one connection per node.
    """

    def __init__(
        self,
        addresses: Sequence[Address],
        timeout_s: float,
        rng: random.Random,
        security: Security = OPEN,
        own_port: Callable[[int], int] = lambda port: port,
        *,
        are_forwarders: bool = False,
    ) -> None:
        """Create a client. `own_port` maps the ports that nodes announce to their own ports. With
        `are_forwarders`, the addresses are those of a router or of a plain cluster."""
        assert addresses
        self._are_forwarders = are_forwarders
        self._own_port = own_port
        self._security = security
        self._addresses = list(addresses)
        self._timeout_s = timeout_s
        self._rng = rng
        self._primaries: dict[ShardId, Address] = {}
        self._connections: dict[Address, Connection] = {}

    def call(self, request: Request) -> Answer:
        """Perform one operation, following redirects, and return its result."""
        if request.command == LISTEN:
            return self._listen(request)
        if request.command == PIPELINE:
            return self._pipeline(request)
        deadline = time.monotonic() + self._timeout_s
        asked: Address | None = None  # the target of an ASK redirect, valid for one attempt
        for attempt in range(REDIRECTS_MAX + 1):
            if attempt > 2:
                time.sleep(RETRY_US / 1_000_000)
            left = deadline - time.monotonic()
            if left <= 0:
                break
            address = asked or self._presumed_primary(request.shard)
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
            outcome = understand(replies)
            if isinstance(outcome, Answer):
                if outcome.result is Result.FAIL:
                    self._avoid(request.shard, address)
                return outcome._replace(by=f"{address[0]}:{address[1]}")
            target = self._target_of(outcome, address)
            asked = target if outcome.word == "ASK" else None
            if outcome.word == "MOVED":
                self._primaries[request.shard] = target
        return Answer(Result.FAIL)  # every node tried has redirected the operation or was unreachable

    def _pipeline(self, request: Request) -> Answer:
        """Send a pipeline once, without retries. The returned Answer holds every reply that arrived, even if
        the pipeline failed partway."""
        address = self._presumed_primary(request.shard)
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
            if isinstance(reply, hiredis.ReplyError) and isinstance(outcome := understand([reply]), Redirect):
                self._primaries[request.shard] = self._target_of(outcome, address)
        return Answer(result, list(replies), by=f"{address[0]}:{address[1]}")

    def _listen(self, request: Request) -> Answer:
        """Subscribe to a pub/sub channel on a new connection, and return an Answer with the messages received
        within LISTEN_S. Any node of the shard may serve the subscription."""
        for _ in range(REDIRECTS_MAX):
            address = self._presumed_primary(request.shard)
            try:
                connection = Connection(address, self._timeout_s / CONNECT_SHARE, self._security)
            except OSError:
                self._avoid(request.shard, address)
                continue
            try:
                deadline = time.monotonic() + self._timeout_s
                outcome = understand(connection.exchange(request.data, 1, deadline))
                if isinstance(outcome, Redirect):
                    self._primaries[request.shard] = self._target_of(outcome, address)
                    continue
                if outcome.result is Result.OK:
                    outcome = self._collect(connection, request)._replace(by=f"{address[0]}:{address[1]}")
                return outcome
            except Lost:
                self._avoid(request.shard, address)
            finally:
                connection.close()
        return Answer(Result.FAIL)

    def _collect(self, connection: Connection, request: Request) -> Answer:
        """Receive messages on a connection that has just subscribed. A forwarder must deliver every message,
        so its subscriber also reports in which period it was subscribed."""
        subscribed_us = now_us()
        messages = connection.gather(LISTEN_S)
        if not self._are_forwarders:
            return Answer(Result.OK, messages)
        command = request.commands[0][0].replace("SUBSCRIBE", "UNSUBSCRIBE").encode()
        leaving_us = now_us()
        is_confirmed = connection.unsubscribe(command, messages, self._timeout_s)
        return Answer(Result.OK, messages, subscription=(subscribed_us, leaving_us if is_confirmed else None))

    def _exchange(
        self, connection: Connection, request: Request, asking: bool, deadline: float
    ) -> Sequence[object]:
        if not asking:
            return connection.exchange(request.data, request.replies, deadline)
        data = pack([b"ASKING"]) + request.data
        return connection.exchange(data, request.replies + 1, deadline)[1:]

    def _target_of(self, redirect: Redirect, sender: Address) -> Address:
        return redirect.host or sender[0], self._own_port(redirect.port)

    def _presumed_primary(self, shard: ShardId) -> Address:
        if shard not in self._primaries:
            self._primaries[shard] = self._rng.choice(self._addresses)
        return self._primaries[shard]

    def _avoid(self, shard: ShardId, address: Address) -> None:
        """Choose a random other node for the shard's next request, after a request to `address` has
        failed."""
        others = [other for other in self._addresses if other != address]
        self._primaries[shard] = self._rng.choice(others or self._addresses)

    def _connect(self, address: Address, timeout_s: float) -> Connection | None:
        """Return an idle connection to `address`, opening one if needed. Return None if connecting fails."""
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
