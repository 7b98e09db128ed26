"""The tickets that let the logins of a router's clients outlast their passwords (docs/internals/logins.md).

1. A ticket belongs to one login of one client, and is dropped when that client disconnects.
2. Tickets are renewed in the background, so no command waits for that. One that may have expired meanwhile is
   presented together with the renewal secret.
3. A login without a ticket is checked again until a node issues one, or refuses the password.
4. After a revocation of a user's tickets, all are renewed at once, which finds the clients that must go.
5. A login that C has repeated is checked in the same way as in 3, if its client stays for `TICKET_DELAY_US`.
   That client needs no session for it.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import islice
from typing import Final

from azimuth.cluster.access.router.login_links import LoginLinks
from azimuth.cluster.access.router.logins import Login, LoginChecker, is_refusal
from azimuth.cluster.access.tickets.protocol import (
    ENDED,
    LIFETIME_MS,
    NO_PASSWORD,
    RENEW,
    RENEWED_MAX,
    VOID,
    renewal_digest,
    ticket_in,
)
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.clients.timers import Timers
from azimuth.cluster.front.clients.work_budget import run_gradually
from azimuth.cluster.front.native.admission import NewLogin
from azimuth.cluster.front.protocol.resp import OK, encode_command
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.front.session.sessionless import SessionlessClients
from azimuth.cluster.router.routing_table import RoutingTable
from azimuth.cluster.types import NodeId

HOLDS_SHARED_STATE = False

RENEWAL_US: Final = LIFETIME_MS * 1000 // 4
FRESH_US: Final = 2 * RENEWAL_US  # a node accepts a younger ticket alone, even if the clocks differ a little
SCAN_US: Final = 1_000_000  # between two searches for the tickets that are due
URGENT_SCAN_US: Final = 100_000  # while a login has no ticket
# For each search, so that the checks of new logins do not wait for long
RENEWALS_MAX: Final = 64 * RENEWED_MAX
LOGINS_MAX: Final = 512
TICKET_DELAY_US: Final = 50_000  # longer than a connection for one request lasts
_IAM_TOKEN_PART: Final = b"X-Amz-Signature"  # the router does not know which users log in with a token


@dataclass(slots=True, eq=False)
class _Entry:
    """The router's record of a client's login and its ticket."""

    client_id: int
    login: Login
    ticket: bytes  # empty until a node has issued one
    received_us: int  # when the ticket arrived
    due_us: int  # when to renew the ticket, or to ask for one
    number: int = 0  # the client's id in C, if it had no session when this entry was made
    users_version: int | None = None  # as the router knew it before the client's own AUTH was checked
    is_provisional: bool = False  # only a shard that may be cut off has accepted the login


class ClientTickets:
    """The owner of the tickets of a router's clients."""

    def __init__(
        self,
        timers: Timers,
        sessions: Mapping[int, Session],
        sessionless: SessionlessClients,
        routes: RoutingTable,
        checker: LoginChecker,
        links: LoginLinks,
        new_secret: Callable[[], bytes],
    ) -> None:
        """Start without tickets. `timers` must also advance while the router is paused. `new_secret` must
        return an unpredictable word."""
        self._timers = timers
        self._now_us = timers.now_us
        self._sessions = sessions
        self._sessionless = sessionless
        self._routes = routes
        self._checker = checker
        self._links = links
        self._new_secret = new_secret
        # A client's current login, and a newer one that is checked but may never take effect
        self._entries: dict[int, dict[Login, _Entry]] = {}
        self._scan_us = self._native_scan_us = 0
        self._polling: list[_Entry] = []  # kept for a moment, because choosing them visits all clients
        self._polling_until_us = 0
        self._revocations_version = 0  # as the issuer has last reported it

    @cached_property
    def _secret(self) -> bytes:
        """The secret that permits renewals. It is drawn at the first login."""
        return self._new_secret()

    @cached_property
    def _digest(self) -> bytes:
        return renewal_digest(self._secret)

    def check(
        self,
        session: Session,
        login: Login,
        arguments: Sequence[bytes],
        on_done: Callable[[bytes], None],
        *,
        may_open_link: bool,
    ) -> None:
        """Check a client's AUTH with `arguments` at a node, and keep the ticket. `on_done` receives OK or an
        error. With `may_open_link`, first try to do that by opening the client's link."""
        users_version, began_us = self._routes.users_version, self._links.now_us()

        def on_reply(reply: bytes | None) -> None:
            if reply is None:
                request = [b"%d" % session.id, self._digest]
                self._checker.check(arguments, on_reply, request, self._links.now_us() - began_us)
                return
            if reply[:1] == b"+" and not session.closed:
                entry = self._add(session.id, login, ticket_in(reply), _login_of(session))
                entry.users_version = users_version
                has_one_shard = len(self._routes.shards) == 1
                entry.is_provisional = not (entry.ticket or has_one_shard)
            on_done(OK if reply[:1] == b"+" else reply)

        if not (may_open_link and self._links.maybe_open(session, login, self._digest, on_reply)):
            on_reply(None)

    def _add(self, client_id: int, login: Login, ticket: bytes, kept: Login | None = None) -> _Entry:
        """Add and return an entry, and drop the client's other entries except that for `kept`."""
        known = self._entries.get(client_id, {})
        entries = self._entries[client_id] = {one: known[one] for one in known if one == kept}
        now_us = self._now_us()
        entries[login] = _Entry(client_id, login, ticket, now_us, now_us + RENEWAL_US if ticket else 0)
        if not ticket:
            self._scan_us = 0
        return entries[login]

    def may_repeat_login(self, session: Session) -> bool:
        """Return whether C may repeat the client's login until the users change. A ticket proves that the
        login was checked against the current users. A token expires, so it is never repeated."""
        entry, version = self._current(session), self._routes.users_version
        if entry is None or not entry.ticket or version is None:
            return False
        return entry.users_version == version and _IAM_TOKEN_PART not in entry.login[1]

    def on_session_continued(self, session: Session) -> None:
        """Ask for the ticket of a client that C has logged in, unless that has been done."""
        if session.credentials and self._current(session) is None:
            self._add(session.id, session.credentials, b"")

    def ticket_for(self, session: Session, node: NodeId) -> bytes:
        """Return the ticket with which to log a client in at `node`, or b"" if there is none."""
        entry, report = self._current(session), self._routes.reports.get(node)
        if entry is None or not entry.ticket or report is None or not report.accepts_tickets:
            return b""
        is_fresh = self._now_us() - entry.received_us < FRESH_US
        return entry.ticket if is_fresh else b"%b %b" % (entry.ticket, self._secret)

    def _current(self, session: Session) -> _Entry | None:
        login = _login_of(session)
        return None if login is None else self._entries.get(session.id, {}).get(login)

    @property
    def are_pending(self) -> bool:
        """Whether a client's login still waits for its ticket."""
        return self._sessionless.has_new_logins or not all(entry.ticket for entry in self._newest_first())

    def on_session_closed(self, session: Session) -> None:
        self._entries.pop(session.id, None)

    def polling_command(self) -> list[bytes]:
        """Return a command that lets a connection without a login poll a node, or [] if no client has a
        ticket."""
        self._polling = [one for one in self._polling if one.ticket and one.client_id in self._entries]
        if not self._polling or self._now_us() >= self._polling_until_us:
            self._polling, self._polling_until_us = (
                self._choose_for_polling(),
                self._now_us() + URGENT_SCAN_US,
            )
        tickets = b" ".join(one.ticket for one in self._polling)
        return [RENEW, self._secret, tickets] if tickets else []

    def _choose_for_polling(self) -> list[_Entry]:
        """Return the newest login of each user, and then further new ones. All tickets of one user may have
        been revoked."""
        entries = [one for one in self._newest_first() if one.ticket]
        newest_of_user = {one.login[0]: one for one in reversed(entries)}
        return list(islice(dict.fromkeys([*newest_of_user.values(), *entries]), RENEWED_MAX))

    def _newest_first(self) -> Iterator[_Entry]:
        return (entry for entries in reversed(self._entries.values()) for entry in entries.values())

    # -- in the background -----------------------------------------------------------------------------------

    def on_tick(self) -> None:
        """Renew the tickets that are due, and ask for the missing ones."""
        now_us = self._now_us()
        if now_us >= self._native_scan_us:
            self._native_scan_us = now_us + TICKET_DELAY_US
            self._follow_native_logins(now_us)
        if not (self._sessions or self._entries) or now_us < self._scan_us:
            return
        if not self._checker.reaches_ticket_primary:
            self._scan_us = now_us if self._entries else now_us + SCAN_US
            return
        self._add_default_user()
        self._follow_revocations()
        due = sorted(
            (one for one in self._newest_first() if one.due_us <= now_us), key=lambda one: one.due_us
        )
        renewed = [one for one in due if one.ticket][:RENEWALS_MAX]
        lacking = [one for one in due if not one.ticket]
        missing = lacking[:LOGINS_MAX] if self._checker.reaches_issuer else []
        self._scan_us = now_us + (URGENT_SCAN_US if lacking else SCAN_US)
        for entry in (*renewed, *missing):
            entry.due_us = now_us + RENEWAL_US
        for at in range(0, len(renewed), RENEWED_MAX):
            batch = renewed[at : at + RENEWED_MAX]
            command = encode_command([RENEW, self._secret, b" ".join(one.ticket for one in batch)])
            self._checker.send(command, partial(self._on_renewed, batch))
        run_gradually(self._timers, missing, self._check_again)

    def _check_again(self, entry: _Entry) -> None:
        request = [b"%d" % entry.client_id, self._digest]
        self._checker.check(entry.login, partial(self._on_checked_again, entry), request)

    def _follow_native_logins(self, now_us: int) -> None:
        """Add the clients without a session that have stayed long enough, and drop those that have left."""
        for client_id in self._sessionless.take_closed_logins():
            self._entries.pop(client_id, None)
        if self._checker.reaches_ticket_primary:
            for login in self._sessionless.take_new_logins(now_us - TICKET_DELAY_US):
                self._add_native(login)

    def _add_native(self, login: NewLogin) -> None:
        if login.credentials or self._needs_no_login:
            self._add(login.client_id, login.credentials or NO_PASSWORD, b"").number = login.number

    @property
    def _needs_no_login(self) -> bool:
        issuer = self._routes.first_primary
        return issuer is not None and not self._routes.reports[issuer].needs_login

    def _add_default_user(self) -> None:
        """Add the clients that have needed no login, in case `default` gets a password."""
        if self._needs_no_login:
            for session in self._sessions.values():
                if _login_of(session) == NO_PASSWORD and self._current(session) is None:
                    self._add(session.id, NO_PASSWORD, b"")

    def _follow_revocations(self) -> None:
        """Make all tickets due if the issuer reports new revocations. A node can close only those clients
        that have a connection to it."""
        issuer = self._routes.first_primary
        version = None if issuer is None else self._routes.reports[issuer].revocations_version
        if version is not None and version != self._revocations_version:
            self._revocations_version = version
            for entry in self._newest_first():
                entry.due_us = 0

    def _on_renewed(self, batch: list[_Entry], reply: bytes) -> None:
        words = reply[1:-2].split(b" ") if reply[:1] == b"+" else [entry.ticket for entry in batch]
        for entry, word in zip(batch, words, strict=True):
            if word == ENDED:
                self._end(entry)
            elif word in (VOID, entry.ticket):
                entry.ticket, entry.due_us = b"" if word == VOID else word, 0
            else:
                entry.ticket, entry.received_us = word, self._now_us()

    def _on_checked_again(self, entry: _Entry, reply: bytes) -> None:
        if is_refusal(reply):
            if entry.is_provisional:
                self._end(entry)
            self._remove(entry)
        elif not (ticket := ticket_in(reply)):
            entry.due_us = 0
        else:
            entry.ticket, entry.received_us, entry.is_provisional = ticket, self._now_us(), False

    def _end(self, entry: _Entry) -> None:
        if entry.number:
            self._sessionless.open_session(entry.number)
        session = self._sessions.get(entry.client_id)
        if session is not None and self._current(session) is entry:
            session.give_up(CloseReason.ACCESS_ENDED)  # the ticket may still be needed for a settlement
        else:
            self._remove(entry)

    def _remove(self, entry: _Entry) -> None:
        entries = self._entries.get(entry.client_id, {})
        if entries.get(entry.login) is entry:
            del entries[entry.login]


def _login_of(session: Session) -> Login | None:
    return session.credentials or (NO_PASSWORD if session.user else None)
