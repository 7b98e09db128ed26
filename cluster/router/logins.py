"""Checks clients' logins at a node, because a router knows no users.

The check only decides the reply to AUTH. Each connection that carries the client's commands logs in again, so
the nodes alone decide what a client may do.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from azimuth.cluster.errors import Loading
from azimuth.cluster.front.commands.routes import Address
from azimuth.cluster.front.engine.lane import ClientLane, ReplyTo
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.session.command_queue import BEFORE_AUTH
from azimuth.cluster.front.session.state_commands import is_transient
from azimuth.cluster.router.host import RouterHost, open_control_lane

Login = tuple[bytes, bytes]  # user and password
LOGINS_KEPT_MAX: Final = 64
ANSWER_US: Final = 500_000  # then another node is asked
_WRONG: Final = b"-WRONGPASS invalid username-password pair or user is disabled.\r\n"


class AcceptedLogins:
    """The logins that nodes have accepted most recently."""

    def __init__(self) -> None:
        self._may_poll: dict[Login, bool] = {}  # oldest first

    def __contains__(self, login: Login) -> bool:
        return login in self._may_poll

    def add(self, login: Login) -> None:
        self._may_poll.pop(login, None)
        self._may_poll[login] = True
        if len(self._may_poll) > LOGINS_KEPT_MAX:
            del self._may_poll[next(iter(self._may_poll))]

    def newest(self) -> Login | None:
        """Return the login with which to poll the nodes, or None if there is none."""
        return next((login for login, may_poll in reversed(self._may_poll.items()) if may_poll), None)

    def stop_polling_with(self, login: Login) -> None:
        if login in self._may_poll:
            self._may_poll[login] = False


class _Check(NamedTuple):
    raw: bytes
    deadline_us: int
    on_done: Callable[[bytes], None]


class LoginChecker:
    """One connection to a node, on which the AUTH commands of all clients are checked in order."""

    def __init__(self, host: RouterHost, wait_us: int, candidates: Callable[[], Sequence[Address]]) -> None:
        """Start without a connection. `candidates` returns the addresses of the nodes to ask, the best first.
        A check fails with LOADING if none has answered within `wait_us`."""
        self._host = host
        self._wait_us = wait_us
        self._candidates = candidates
        self._checks: deque[_Check] = deque()
        self._lane: ClientLane | None = None
        self._address: Address | None = None
        self._failures = 0  # of the connections since the last answer
        self._progress_us = 0  # when the oldest check began to wait on the current connection

    def check(self, arguments: Sequence[bytes], on_done: Callable[[bytes], None]) -> None:
        """Send AUTH with `arguments` to a node, and later pass its reply to `on_done`."""
        if max(map(len, arguments)) > BEFORE_AUTH.bulk_bytes_max:  # the node would close the connection
            self._host.call_soon(lambda: on_done(_WRONG))
            return
        if not self._checks:
            self._progress_us = self._host.now_us()
            if [self._address] != list(self._candidates()[:1]):
                self._close()
        check = _Check(encode_command([b"AUTH", *arguments]), self._host.now_us() + self._wait_us, on_done)
        self._checks.append(check)
        if self._lane is None:
            self._connect()
        else:
            self._lane.submit(ReplyTo(self._on_reply), check.raw)

    def on_tick(self, now_us: int) -> None:
        if (
            self._checks
            and self._lane is not None
            and now_us - self._progress_us >= ANSWER_US << self._failures
        ):
            self._on_lost()
        while self._lane is None and self._checks and now_us >= self._checks[0].deadline_us:
            self._checks.popleft().on_done(Loading("No node answers, so the login cannot be checked").resp())
        if self._lane is None and self._checks:
            self._connect()

    def _connect(self) -> None:
        if candidates := self._candidates():
            self._address, self._progress_us = (
                candidates[self._failures % len(candidates)],
                self._host.now_us(),
            )
            self._lane = open_control_lane(self._host, self._address, self._on_lost)
            for check in self._checks:
                self._lane.submit(ReplyTo(self._on_reply), check.raw)

    def _on_reply(self, reply: bytes) -> None:
        if self._lane is None:  # an earlier reply of the same read has closed it
            return
        if is_transient(reply):
            self._on_lost()
        else:
            self._failures, self._progress_us = 0, self._host.now_us()
            self._checks.popleft().on_done(reply)

    def _on_lost(self) -> None:
        self._failures = (self._failures + 1) % 3 if self._checks else 0
        self._close()

    def _close(self) -> None:
        if self._lane is not None:
            self._lane.close()
        self._lane = self._address = None
