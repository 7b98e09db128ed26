"""Checks clients' logins at a node, because a router knows no users.

The check only decides the reply to AUTH, and yields a ticket (tickets.py). Each connection that carries the
client's commands logs in again, so the nodes alone decide what a client may do. A client's first login
usually needs no such check (login_links.py).

A node that is cut off has outdated users, so AZIMUTH.CONFIRM precedes each check:

1. Accepting a login needs the confirmation of any shard's primary, so that the other shards stay usable while
   the first one is down. But a node whose users are older than the router has seen needs that of the first
   shard's primary. A login without a ticket is provisional until that primary has checked it (tickets.py).
2. Refusing a login needs that of the first shard's primary, which commits the changes of users. Such checks
   have their own connection, so that they delay no valid login.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from azimuth.cluster.access.engine_users import DEFAULT
from azimuth.cluster.access.tickets.protocol import CONFIRM, LOGIN
from azimuth.cluster.errors import Loading
from azimuth.cluster.front.commands.routes import Address
from azimuth.cluster.front.forwarding.identity import NodeIdentity
from azimuth.cluster.front.lanes.lane import ClientLane, ReplyTo
from azimuth.cluster.front.protocol.resp import OK, encode_command
from azimuth.cluster.front.session.command_queue import BEFORE_AUTH
from azimuth.cluster.front.session.state_commands import is_transient
from azimuth.cluster.router.host import RouterHost, open_control_lane

HOLDS_SHARED_STATE = True

Login = tuple[bytes, bytes]  # user and password
LOGINS_KEPT_MAX: Final = 64
ANSWER_US: Final = 500_000  # then another node is asked, unless the nodes have been slower lately
NODES_ASKED_MAX: Final = 3  # before a login is refused, unless a node that knows all users refuses it
_UNCHECKED: Final = Loading("The login cannot be checked, because no node with current users answers").resp()
_WRONG: Final = b"-WRONGPASS invalid username-password pair or user is disabled.\r\n"


def login_in(arguments: Sequence[bytes]) -> Login:
    """Return the user and the password in the arguments of AUTH."""
    return arguments[0] if arguments[1:] else DEFAULT.encode(), arguments[-1]


def is_refusal(reply: bytes) -> bool:
    """Return whether a reply to AUTH means that the node does not know the login."""
    return reply.startswith((b"-WRONGPASS", b"-ERR AUTH"))  # the latter from a node that knows no users


class AcceptedLogins:
    """The logins that nodes have accepted most recently, and that are not known to be invalid."""

    def __init__(self) -> None:
        self._logins: dict[Login, None] = {}  # oldest first

    def __contains__(self, login: object) -> bool:
        return login in self._logins

    def __len__(self) -> int:
        return len(self._logins)

    def add(self, login: Login) -> None:
        self._logins.pop(login, None)
        self._logins[login] = None
        if len(self._logins) > LOGINS_KEPT_MAX:
            del self._logins[next(iter(self._logins))]

    def remove(self, login: Login) -> None:
        self._logins.pop(login, None)

    def newest(self, count: int) -> list[Login]:
        """Return at most `count` logins, the newest first."""
        return list(islice(reversed(self._logins), count))


class Candidate(NamedTuple):
    """A node that can check a login."""

    address: Address
    expected: NodeIdentity
    knows_all_users: bool  # it is the primary of the shard that keeps the users
    is_ticket_primary: bool = False  # it is a primary that accepts tickets
    # If the router lacks a login with which to poll the node, this receives those that the node accepts.
    on_accepted: Callable[[Login], None] | None = None
    users_version_min: int = 0  # with older users, the node is certainly behind


def _issues_tickets(candidate: Candidate | None) -> bool:
    return candidate is not None and candidate.knows_all_users and candidate.is_ticket_primary


def _pass_if_accepted(login: Login, on_accepted: Callable[[Login], None], reply: bytes) -> None:
    if reply == OK:
        on_accepted(login)


class _Check(NamedTuple):
    raw: bytes
    deadline_us: int
    on_done: Callable[[bytes], None]
    with_ticket: bytes = b""  # the command to send instead of `raw` to a node that issues tickets
    login: Login | None = None  # None if `raw` is not AUTH


class LoginChecker:
    """One connection to a node, on which the AUTH commands of all clients are checked in order."""

    def __init__(
        self, host: RouterHost, wait_us: int, candidates: Callable[[], Sequence[Candidate]], rank: int = 0
    ) -> None:
        """Start without a connection. `candidates` returns the nodes to ask, the best first, and `rank` is
        the position of the one to begin with. A check fails with LOADING if none has answered within
        `wait_us`."""
        self._host = host
        self._wait_us = max(wait_us, ANSWER_US)
        self._candidates = candidates
        self._rank = rank
        # Checks the logins that a node has refused although it may be behind
        self._next = LoginChecker(host, wait_us, candidates, rank + 1) if rank + 1 < NODES_ASKED_MAX else None
        self._checks: deque[_Check] = deque()
        self._lane: ClientLane | None = None
        self._asked: Candidate | None = None
        self._best: Candidate | None = None  # the first choice when the connection was opened
        self._failures = 0  # of the connections since the last answer
        self._progress_us = 0  # when the oldest check began to wait on the current connection
        self._timeout_us = ANSWER_US  # for an answer, which on a new connection includes the TLS handshake

    @property
    def reaches_ticket_primary(self) -> bool:
        """Whether the best node can renew tickets."""
        return (best := self._candidate(0)) is not None and best.is_ticket_primary

    @property
    def reaches_issuer(self) -> bool:
        """Whether the best node can issue tickets."""
        return _issues_tickets(self._candidate(0))

    def check(
        self,
        arguments: Sequence[bytes],
        on_done: Callable[[bytes], None],
        for_ticket: Sequence[bytes] = (),
        waited_us: int = 0,
    ) -> None:
        """Send AUTH with `arguments` to a node, and later pass its reply to `on_done`. With `for_ticket`, the
        first arguments of AZIMUTH.LOGIN, the reply may be a ticket instead of OK. The login has already
        waited for `waited_us`."""
        if max(map(len, arguments)) > BEFORE_AUTH.bulk_bytes_max:  # the node would close the connection
            self._host.call_soon(lambda: on_done(_WRONG))
            return
        with_ticket = encode_command([LOGIN, *for_ticket, *arguments]) if for_ticket else b""
        deadline_us = self._host.now_us() + max(self._wait_us - waited_us, ANSWER_US)
        raw = encode_command([b"AUTH", *arguments])
        self._add(_Check(raw, deadline_us, on_done, with_ticket, login_in(arguments)))

    def send(self, raw: bytes, on_done: Callable[[bytes], None]) -> None:
        """Send a command that needs no login to a node, in order with the checks."""
        self._add(_Check(raw, self._host.now_us() + self._wait_us, on_done))

    def _add(self, check: _Check) -> None:
        if not self._checks:
            self._progress_us = self._host.now_us()
            if self._asked != self._candidate(0):
                self._close()
        self._checks.append(check)
        if self._lane is None:
            self._connect()
        else:
            self._send(self._lane, [check])

    def on_tick(self, now_us: int) -> None:
        if self._checks and self._lane is not None and now_us - self._progress_us >= self._timeout_us:
            self._allow_twice(self._timeout_us)
            self._on_lost()
        if self._checks and (best := self._candidate(0)) != self._best and best and best.knows_all_users:
            self._failures = 0  # a new primary answers at once, while the current node may be cut off
            self._close()
        while self._checks and now_us >= self._checks[0].deadline_us:
            self._checks.popleft().on_done(_UNCHECKED)
        if self._lane is None and self._checks:
            self._connect()
        if self._next is not None:
            self._next.on_tick(now_us)

    def _candidate(self, skipped: int) -> Candidate | None:
        candidates = self._candidates()
        if candidates and candidates[0].knows_all_users:  # so the attempts soon return to that primary
            skipped %= NODES_ASKED_MAX
        return candidates[(self._rank + skipped) % len(candidates)] if candidates else None

    def _connect(self) -> None:
        if (asked := self._candidate(self._failures)) is None:
            return
        self._asked, self._best, self._progress_us = asked, self._candidate(0), self._host.now_us()
        lane = self._lane = open_control_lane(self._host, asked.address, self._on_lost)
        lane.submit_and_discard(asked.expected.command)  # another node closes the connection
        self._send(lane, self._checks)

    def _send(self, lane: ClientLane, checks: Sequence[_Check]) -> None:
        assert self._asked is not None, "the connection is open"
        logins = dict.fromkeys(check.login for check in checks if check.login)
        # Even a node that is cut off can report the addresses of the other nodes, but only after a login.
        if self._rank == 0 and (on_accepted := self._asked.on_accepted) is not None:
            for login in logins:
                on_reply = partial(_pass_if_accepted, login, on_accepted)
                lane.submit(ReplyTo(on_reply), encode_command([b"AUTH", *login]))
        if logins:
            words = [CONFIRM, b"ALL"] if self._rank else [CONFIRM, b"%d" % self._asked.users_version_min]
            lane.submit(ReplyTo(partial(self._on_confirmation, lane)), encode_command(words))
        for check in checks:
            raw = check.with_ticket if check.with_ticket and _issues_tickets(self._asked) else check.raw
            lane.submit(ReplyTo(partial(self._on_reply, lane, check)), raw)

    def _on_confirmation(self, lane: ClientLane, reply: bytes) -> None:
        if lane is self._lane and reply != OK:
            self._on_lost()

    def _allow_twice(self, waited_us: int) -> None:
        """Let the next answer take twice as long as the last wait, so that slow nodes can answer at all."""
        self._timeout_us = max(ANSWER_US, min(2 * waited_us, self._wait_us // 2))

    def _on_reply(self, lane: ClientLane, check: _Check, reply: bytes) -> None:
        if lane is not self._lane or self._asked is None:  # an earlier reply of the same read has closed it
            return
        if is_transient(reply):
            self._on_lost()
            return
        self._allow_twice(self._host.now_us() - self._progress_us)
        self._failures, self._progress_us = 0, self._host.now_us()
        if not self._checks or self._checks[0] is not check:  # it has timed out
            return
        self._checks.popleft()
        knows_all_users = self._asked.knows_all_users or self._rank > 0
        may_be_behind = is_refusal(reply) and not knows_all_users
        if may_be_behind and not self._checks and not self._asked.expected.node:
            self._close()  # the next connection to a load balancer may reach another node
        if may_be_behind and self._next is not None:
            self._next._add(check)
        else:
            check.on_done(reply)

    def _on_lost(self) -> None:
        self._failures = self._failures + 1 if self._checks else 0
        self._close()

    def _close(self) -> None:
        if self._lane is not None:
            self._lane.close()
        self._lane = self._asked = None
