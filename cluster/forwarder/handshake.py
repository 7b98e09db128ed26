"""Opens a forwarder's connections to a primary for one client.

Each connection begins with a check of the leader's identity (front/forwarding/identity.py), and an
introduction of the client, which needs a node's token (access/node_tokens.py). One command carries both
(front/forwarding/opening.py), except for a settlement and for a client with a long name. No data command is
sent until the handshake is answered, so a command is in doubt only if the leader may have seen it. Only C
sends commands behind a pipelined opening.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple, Protocol

from azimuth.cluster.access.tickets.protocol import NO_PASSWORD, RESUME
from azimuth.cluster.engine.protocol import Lane
from azimuth.cluster.errors import ClientRefused
from azimuth.cluster.front.forwarding.identity import CONFIRMED, Identify
from azimuth.cluster.front.forwarding.opening import Opening, split_ticket
from azimuth.cluster.front.forwarding.protocol import (
    ACCEPTS_RETURNS,
    INTRODUCTION,
    Connect,
    returned_reply,
)
from azimuth.cluster.front.protocol.resp import OK, encode_command
from azimuth.cluster.front.session.command_queue import BEFORE_AUTH
from azimuth.cluster.front.settlement.protocol import SESSION, UNBOUND
from azimuth.cluster.types import NodeId

HOLDS_SHARED_STATE = False

_UNKNOWN = b"-ERR unknown command"
_FULL = b"-ERR max number of clients"


class ForwardedClient(Protocol):
    """The state of a client that its session at the leader must have too."""

    @property
    def client_id(self) -> int: ...
    @property
    def address(self) -> str: ...
    @property
    def credentials(self) -> tuple[bytes, bytes] | None: ...
    @property
    def name(self) -> bytes: ...
    @property
    def library(self) -> Mapping[bytes, bytes]: ...
    @property
    def database(self) -> int: ...


class Greeting(NamedTuple):
    """The commands that give a connection its client's state."""

    login: list[bytes]  # empty if the client needs none
    introduction: list[bytes]  # empty for the temporary connection of a settlement
    settings: Sequence[bytes] = ()  # further commands, already encoded. Each must have a one-line reply.


def greeting_for_settlement(client: ForwardedClient, ticket: bytes, settings: Sequence[bytes]) -> Greeting:
    """Return the commands that give a connection the client's user, database and `settings`. Without a
    `ticket` (access/tickets/protocol.py), the client's password must still be valid."""
    command = [RESUME, ticket] if ticket else [b"AUTH"]
    credentials = client.credentials or (NO_PASSWORD if ticket else None)
    selects = [encode_command([b"SELECT", b"%d" % client.database])] if client.database else []
    return Greeting([*command, *credentials] if credentials else [], [], [*selects, *settings])


def greeting_for(client: ForwardedClient, token: bytes, ticket: bytes) -> Greeting:
    """Return the commands that give a connection the client's user, identity and database."""
    library = [client.library.get(field, b"") for field in (b"lib-name", b"lib-ver")]
    identity = [ACCEPTS_RETURNS + b"%d" % client.client_id, client.address.encode(), client.name, *library]
    greeting = greeting_for_settlement(client, ticket, ())
    return greeting._replace(introduction=[INTRODUCTION, token, *identity])


class BindRequest(NamedTuple):
    """The request to bind a connection with `key`. At the end of the handshake, `on_reply` gets the line of
    the node's answer."""

    key: bytes
    on_reply: Callable[[bytes], None]


class LoginRequest(NamedTuple):
    """The request to check a new login with the opening of a connection. If the node answers, `on_reply` gets
    a ticket, OK or an error, as for AZIMUTH.LOGIN. After an error, the connection's owner must close it."""

    command: list[bytes]  # for `Opening.login`
    on_reply: Callable[[bytes], None]


class Refusal(NamedTuple):
    """A node's refusal of one client. Unless the node `is_full`, it refuses the login or the database."""

    error: ClientRefused  # for the commands that needed the connection
    is_full: bool

    @classmethod
    def from_reply(cls, node: NodeId, line: bytes) -> Refusal:
        cause = line[1:].removeprefix(b"ERR ").decode(errors="replace")
        error = ClientRefused.because(f"the primary {node} refuses this client: {cause}")
        return cls(error, line.startswith(_FULL))


class _Verdict(Enum):
    """The meaning of a reply in the handshake."""

    ACCEPTED = auto()
    UNREACHED = auto()  # a later connection may succeed
    CLIENT_REFUSED = auto()


class _Step(NamedTuple):
    """A command of the handshake, and the function that interprets the line of its reply."""

    command: bytes
    judge: Callable[[bytes], _Verdict]
    binds: bool = False  # its reply answers the `BindRequest`


def _has_ticket(greeting: Greeting) -> bool:
    return greeting.login[:1] == [RESUME]


def _judge_confirmation(line: bytes) -> _Verdict:
    return _Verdict.ACCEPTED if line + b"\r\n" == CONFIRMED else _Verdict.UNREACHED


def _judge_greeting(line: bytes) -> _Verdict:
    # The node lacks this node's hello, or is starting and cannot check a login yet, or a script is running,
    # or the node was removed from the cluster. REFUSED comes from a node that forwards, and so does not lead.
    if line.startswith((_UNKNOWN, b"-LOADING ", b"-BUSY ", b"-CLUSTERDOWN ", b"-REFUSED ")):
        return _Verdict.UNREACHED
    # The client's password was changed, or there are too many clients.
    return _Verdict.CLIENT_REFUSED if line[:1] == b"-" else _Verdict.ACCEPTED


def _judge_opening(line: bytes) -> _Verdict:
    if line.startswith((b"+bound ", UNBOUND.rstrip(), CONFIRMED.rstrip())):
        return _Verdict.ACCEPTED
    # Any other reply may come from another server.
    return _Verdict.CLIENT_REFUSED if line.startswith((b"-WRONGPASS ", b"-NOPERM ")) else _Verdict.UNREACHED


def _judge_binding(line: bytes) -> _Verdict:
    return _Verdict.UNREACHED if line[:1] == b"-" else _Verdict.ACCEPTED


class Guest(Protocol):
    """A session whose commands are forwarded to another node."""

    @property
    def has_ended(self) -> bool:
        """Whether the client has closed its connection, or its sending side."""
        ...

    def retry(self) -> None:
        """Retry the waiting command, now that the leader has accepted the connection."""
        ...


class LeaderFront:
    """A factory for the connections on which one client's commands are forwarded to the leader. It has the
    same interface as the local engine, so a session can use either."""

    def __init__(
        self,
        node: NodeId,
        connect: Connect,
        guest: Guest,
        greeting: Callable[[], Greeting],
        on_unreached: Callable[[], None],
        farewell: bytes,
        login: Callable[[NodeId], Greeting],
        identify: Identify,
        *,
        on_refused: Callable[[Refusal], None],
        on_farewell: Callable[[], None],
        has_sent_handshake: bool = False,
        new_login: LoginRequest | None = None,
    ) -> None:
        """Set up the forwarding of a client's commands to the leader `node`.

        * `guest` is the client's session.
        * `greeting` returns the handshake commands for each new connection.
        * `on_unreached` is called if a connection closes during the handshake, reaches another node, or
          the token is refused.
        * `farewell` is the special reply with which the leader asks this node to disconnect the client.
        * `login` is like `greeting`, for the temporary connections on which commands are settled at a node.
        * `identify` returns the identity that a node must prove on each connection.
        * `on_refused` is called if the node refuses the client, just before the connection is reported as
          closed.
        * `on_farewell` is called when the farewell arrives. The node then closes the connection.
        * `has_sent_handshake` means that `connect` returns an upstream that C has opened.
        * `new_login` replaces the login in `greeting`, and gets the node's answer in place of `guest`,
          `on_unreached` and `on_refused`.
        """
        self.node = node
        self.guest = guest
        self.login = login
        self.identify = identify
        self.returned_reply = returned_reply(farewell)
        self._connect = connect
        self._greeting = greeting
        self._on_unreached = on_unreached
        self._farewell = farewell
        self._on_refused = on_refused
        self._on_farewell = on_farewell
        self._has_sent_handshake = has_sent_handshake
        self._new_login = new_login

    def open_lane(
        self,
        on_data: Callable[[bytes], None],
        on_closed: Callable[[], None],
        bind: BindRequest | None = None,
    ) -> Lane:
        """Open a connection to the leader, and send the handshake. `on_data` receives all later replies."""
        greeting, new_login = self._greeting(), self._new_login
        if new_login is not None:
            greeting = greeting._replace(login=new_login.command)
        steps = deque(
            () if self._has_sent_handshake else self._handshake(greeting, b"" if bind is None else bind.key)
        )
        early = binding = b""
        tail, size = b"", len(self._farewell)  # the farewell may arrive in pieces
        has_farewell = False

        def on_leader_data(data: bytes) -> None:
            nonlocal early, binding, tail, has_farewell
            if has_farewell:
                return
            if (at := data.find(self._farewell)) >= 0 or self._farewell in tail + data[:size]:
                has_farewell = True
                if at > 0 and not steps:
                    on_data(data[:at])
                self._on_farewell()
                return
            tail = (tail + data[-size:])[-size:]
            if not steps:
                on_data(data)
                return
            early += data
            while steps and b"\r\n" in early:
                line, _, early = early.partition(b"\r\n")
                verdict = _Verdict.CLIENT_REFUSED if line.startswith(_FULL) else steps[0].judge(line)
                if verdict is _Verdict.ACCEPTED:
                    binding = line if steps.popleft().binds else binding
                    continue
                on_rejected(verdict, line)
                return
            if not steps:
                on_accepted(*split_ticket(binding))

        def on_accepted(line: bytes, ticket: bytes) -> None:
            if bind is not None:
                bind.on_reply(line)
            if early:
                on_data(early)
            if new_login is None:
                self.guest.retry()
            else:
                new_login.on_reply(b"+%b\r\n" % ticket if ticket else OK)

        def on_rejected(verdict: _Verdict, line: bytes) -> None:
            lane.close()
            if new_login is not None:
                new_login.on_reply(b"-%b\r\n" % line.removeprefix(b"-"))
                return
            # A follower's client can get its ticket, and lose its password, during the handshake.
            lacked_ticket = line.startswith(b"-WRONGPASS") and not _has_ticket(greeting)
            can_resume = lacked_ticket and _has_ticket(self._greeting())
            if verdict is _Verdict.CLIENT_REFUSED and not can_resume:
                steps.clear()
                self._on_refused(Refusal.from_reply(self.node, line))
            end()

        def end() -> None:
            if steps and new_login is None:  # a client without a login must not be able to delay the others
                self._on_unreached()
            on_closed()

        lane = self._connect(self.node, on_leader_data, end)
        if steps:
            lane.write(b"".join(step.command for step in steps))
        return lane

    def _handshake(self, greeting: Greeting, key: bytes) -> list[_Step]:
        """Return the commands with which a connection begins. With a `key`, they bind the connection."""
        expected = self.identify(self.node)
        settings = [_Step(command, _judge_greeting) for command in greeting.settings]
        opening = Opening(expected.words, greeting.introduction, key, greeting.login).args
        fits = max(map(len, opening)) <= BEFORE_AUTH.bulk_bytes_max  # a client's name may be longer
        if greeting.introduction and fits:
            return [_Step(encode_command(opening), _judge_opening, binds=True), *settings]
        commands = filter(None, [greeting.login, greeting.introduction])
        greetings = (_Step(encode_command(words), _judge_greeting) for words in commands)
        steps = [_Step(expected.command, _judge_confirmation), *greetings, *settings]
        return [*steps, _Step(encode_command([SESSION, key]), _judge_binding, binds=True)] if key else steps
