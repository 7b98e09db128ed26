"""Checks a client's first login by opening its link to the first shard's primary.

One AZIMUTH.OPEN (front/forwarding/opening.py) then answers the login, yields the ticket, and begins the
connection for the client's commands.

1. The session gets the link only after it has accepted the same login, because HELLO can still fail.
2. WRONGPASS is final, because that primary checks a login in this way only under its lease. After any other
   failure, or without a timely answer, the `LoginChecker` decides.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import Final

from azimuth.cluster.access.router.logins import ANSWER_US, Login
from azimuth.cluster.access.tickets.protocol import LOGIN
from azimuth.cluster.forwarder.forwarder import Forwarder, Link
from azimuth.cluster.forwarder.handshake import LoginRequest
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.client_record import ClientRecord
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.router.routing_table import RoutingTable

HOLDS_SHARED_STATE = False

GIVEN_UP_PER_TICK_MAX: Final = 64
_FINAL_REPLIES: Final = (b"+", b"-WRONGPASS ")

# Gives a session a link that has this record at its primary, and returns the callback for the link's loss
Adopt = Callable[[Session, Link, ClientRecord], Callable[[], None]]


@dataclass(slots=True, eq=False)
class _Attempt:
    """A link that was opened with a login."""

    record: ClientRecord  # that the link has at the primary if the login succeeds
    deadline_us: int
    on_done: Callable[[bytes | None], None]
    link: Link | None = None  # set as soon as it is opened
    on_lost: Callable[[], None] | None = None  # set once the session has the link


class LoginLinks:
    """The owner of the links that are opened with a login, until their sessions get them."""

    def __init__(
        self, now_us: Callable[[], int], routes: RoutingTable, forwarder: Forwarder, adopt: Adopt
    ) -> None:
        self.now_us = now_us
        self._routes = routes
        self._forwarder = forwarder
        self._adopt = adopt
        self._unanswered: dict[Session, _Attempt] = {}  # the oldest first
        self._answered_us = 0  # when a primary last answered the oldest login
        self._accepted: dict[Session, _Attempt] = {}

    def maybe_open(
        self, session: Session, login: Login, digest: bytes, on_done: Callable[[bytes | None], None]
    ) -> bool:
        """Open a link with `login` if that is possible, and return whether it is. `digest` is that of the
        renewal secret. `on_done` receives the reply as for AZIMUTH.LOGIN, or None if the link gave none."""
        if not (self._accepts_logins and _is_new(session)):
            return False
        record = replace(session.record, user=login[0].decode(errors="replace"), credentials=login)
        attempt = self._unanswered[session] = _Attempt(record, self.now_us() + ANSWER_US, on_done)
        request = LoginRequest(
            [LOGIN, digest, *login], lambda reply: call_for(session, self._on_reply, session, reply)
        )
        attempt.link = self._forwarder.open_link_with_login(
            session, request, partial(call_for, session, self._on_lost, session, attempt)
        )
        return True

    @property
    def _accepts_logins(self) -> bool:
        """Whether the first shard's primary can be reached, and has users."""
        routes = self._routes
        if (node := routes.first_primary) is None or not self._forwarder.reachable_primary(routes.shards[0]):
            return False
        return routes.reports[node].accepts_tickets

    def on_login_dispatched(self, session: Session) -> None:
        """Give the session its link if it has accepted that link's login, and otherwise close the link."""
        if (attempt := self._accepted.pop(session, None)) is None:
            return
        assert attempt.link is not None, "the link has answered"
        if session.credentials == attempt.record.credentials and not (session.closed or session.engine_links):
            attempt.on_lost = self._adopt(session, attempt.link, attempt.record)
        else:
            _close(attempt)

    def on_session_closed(self, session: Session) -> None:
        for attempts in (self._unanswered, self._accepted):
            if session in attempts:
                _close(attempts.pop(session))

    def on_tick(self) -> None:
        """Give up some of the links whose primary has not answered in time. A primary that keeps answering
        earlier logins is only busy, and another check would add to its work."""
        now_us = self.now_us()
        if now_us >= self._answered_us + ANSWER_US:
            oldest = islice(self._unanswered, GIVEN_UP_PER_TICK_MAX)
            for session in [one for one in oldest if now_us >= self._unanswered[one].deadline_us]:
                call_for(session, self._on_reply, session, b"")

    def _on_reply(self, session: Session, reply: bytes) -> None:
        oldest = next(iter(self._unanswered), None)
        if (attempt := self._unanswered.pop(session, None)) is None:
            return
        if reply and session is oldest:
            self._answered_us = self.now_us()
        if reply[:1] == b"+":
            self._accepted[session] = attempt
        else:
            _close(attempt)
        attempt.on_done(reply if reply.startswith(_FINAL_REPLIES) else None)

    def _on_lost(self, session: Session, attempt: _Attempt) -> None:
        if attempt.on_lost is not None:
            attempt.on_lost()
        elif self._accepted.get(session) is attempt:
            _close(self._accepted.pop(session))
        elif self._unanswered.get(session) is attempt:
            self._on_reply(session, b"")


def _is_new(session: Session) -> bool:
    """Return whether the client has no login, no connection to a node, and no state that a link must get."""
    has_state = session.database or session.lanes.has_settings or session.transactions.is_in_progress
    return not (session.credentials or session.engine_links or has_state)


def _close(attempt: _Attempt) -> None:
    if attempt.link is not None:
        attempt.link.lane.close()
