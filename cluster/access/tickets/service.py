"""Decides whether a ticket is valid, and keeps the tickets of this node's sessions.

1. A ticket is issued only for a password that was checked against the current users. A node that is cut off
   may still accept an old password, and its ticket would make that login valid at all other nodes.
2. A session has a ticket if it has presented one. At a node of a plain cluster, a session that has logged in
   with a password gets one too, for the time when this node forwards its commands.
3. A revocation is final: the password does not replace a revoked ticket, and its connections are closed.
4. After CLIENT KILL USER, every node also closes that user's sessions that have neither a ticket nor a
   password that is still valid.
"""

import hmac
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from copy import copy
from enum import Enum, auto
from functools import partial
from itertools import count, islice
from typing import Final, NamedTuple

from azimuth.cluster.access.node_tokens import ROUTER_CLIENT_IDS
from azimuth.cluster.access.tickets.keys import TicketKeys
from azimuth.cluster.access.tickets.protocol import LIFETIME_MS, NO_PASSWORD, RENEWABLE_MS, renewal_digest
from azimuth.cluster.access.tickets.revocations import Revocations
from azimuth.cluster.access.tickets.ticket import Ticket, verify
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.clients.work_budget import run_gradually
from azimuth.cluster.front.native.admission import SessionlessClient
from azimuth.cluster.front.session.host import Authority
from azimuth.cluster.front.session.local_commands import LOGIN_US
from azimuth.cluster.front.session.session import Session, give_up_all
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.types import NodeId

HOLDS_SHARED_STATE = False

CONNECTIONS_MAX: Final = 8  # of one ticket at one node; a further one replaces the oldest
CONFIRMATION_GAP_US: Final = 20_000  # between a follower's requests, each of which covers many logins
# A router sends CLIENT KILL to one shard after another, and each must still find the client's connection.
CLOSE_DELAY_US: Final = 1_000_000
CONFIRMED_LOGINS_MAX: Final = 16_384  # a router that asks for an older one needs another confirmation


class Validity(Enum):
    """A node's judgement of a ticket."""

    VALID = auto()
    VOID = auto()  # it is forged or has expired, so only the password counts
    ENDED = auto()  # it was revoked, or its IAM login is over, so the client must be disconnected
    UNKNOWN = auto()  # this node is behind


class _RouterLogin(NamedTuple):
    """The login of a router's client, for which the router repeats its request until it gets a ticket."""

    user: str
    client_id: int
    renewal_digest: str


_Awaiting = dict[Session | _RouterLogin, None]


class Tickets(Part):
    """A node's authority over tickets."""

    def __init__(
        self,
        context: NodeContext,
        settings: ClusterSettings,
        authority: Authority,
        sessions: Mapping[int, Session],
        open_sessions_where: Callable[[Callable[[SessionlessClient], bool]], None],
    ) -> None:
        self._context = context
        self._settings = settings
        self._authority = authority
        self._sessions = sessions
        self._open_sessions_where = open_sessions_where
        self._own_kills: dict[str, Sequence[int]] = {}  # the spared ids of this node's last kill of each user
        self._seed = context.settings.ticket_seed or context.settings.node_token
        self._serials = count()
        self._held: dict[Session, Ticket] = {}
        self._presenters: dict[str, list[Session]] = {}  # of each serial, the oldest first
        self._pollers: dict[Session, Ticket] = {}  # they have no login, but have renewed this ticket
        self._unconfirmed: _Awaiting = {}  # they wait for the next request for a confirmation
        self._confirming: _Awaiting = {}  # they wait for its answer
        self._confirmed: dict[_RouterLogin, None] = {}  # they wait for the router, the oldest first
        self._has_request = False  # one is scheduled, or is not answered yet
        self._requested_us = -CONFIRMATION_GAP_US
        self._review_us: int | None = None  # when to apply new revocations to the sessions
        self._keys = TicketKeys(context, settings, self._seed)
        self._revocations = Revocations(context.node_id, settings, self._review_later)

    def on_slow_tick(self, now_us: int) -> None:
        self._maintain_keys()
        self._revocations.publish()
        self._grant_to_default_user()
        if self._review_us is not None and now_us >= self._review_us:
            self._review_us = None
            self._review_sessions()
        if self._review_us is None and self._context.users.is_known:
            for user, spared in self._revocations.take_kills(self._context.users.access.version).items():
                self._close_outdated_logins(user, spared)

    def _maintain_keys(self) -> None:
        if not self._context.installing:
            self._keys.maybe_rotate()
            self._record_users()

    # -- issuing and judging ---------------------------------------------------------------------------------

    @property
    def _is_issuer(self) -> bool:
        """Whether this node is the primary that commits the changes of users."""
        return self._context.is_primary and self._context.shard.id == self._context.topology.shards[0].id

    @property
    def _has_current_users(self) -> bool:
        """Whether this node is the issuer, and no successor can have been elected."""
        return self._is_issuer and self._context.raft.lease_valid(self._context.host.now_us())

    def issue(self, user: str, client_id: int, digest: str) -> bytes:
        """Return a signed ticket for a login that has just succeeded. `digest` is that of the secret that
        may renew it. Returns b"" if this node may not issue a ticket now.

        An issuer can lack its lease for a whole term. It then confirms its users after the router's first
        request, and issues the ticket for a later one.
        """
        if self._context.users.is_open or not self._is_issuer:
            return b""
        login = _RouterLogin(user, client_id, digest)
        if login in self._confirmed:
            del self._confirmed[login]
        elif not self._has_current_users:
            self._await_confirmation(login)
            return b""
        return self.sign(self._new_ticket(user, client_id)._replace(renewal_digest=digest))

    def _new_ticket(self, user: str, client_id: int) -> Ticket:
        context = self._context
        now_ms = context.wall_ms()
        label = b"serial %d of %b at %d" % (next(self._serials), context.node_id.encode(), now_ms)
        serial = hmac.digest(self._seed, label, "sha256")[:8].hex()
        versions = context.users.access.version, self._revocations.kill_version(user)
        return Ticket(user, client_id, serial, now_ms, *versions)

    def sign(self, ticket: Ticket) -> bytes:
        """Encode `ticket` with a full lifetime. Returns b"" if there is no key yet."""
        key = self._keys.signing
        return key and ticket._replace(signed_ms=self._context.wall_ms()).sign(key)

    def judge(self, word: bytes, secret: bytes | None) -> tuple[Validity, Ticket | None]:
        """Return the validity of an encoded ticket, and its fields if it is valid. With a renewal `secret`,
        which must be the right one, the ticket is valid for longer."""
        keys, users = self._keys.accepted, self._context.users
        if not (keys and users.is_known and self._settings.is_current):
            return Validity.UNKNOWN, None
        if (ticket := verify(word, keys)) is None:
            return Validity.VOID, None
        if ticket.access_version > users.access.version:
            return Validity.UNKNOWN, None
        # The grace lets a router close a client whose IAM login is over while that client is idle.
        if self._is_revoked(ticket) or self.has_expired_login(ticket, grace_ms=LIFETIME_MS):
            return Validity.ENDED, None
        if secret is not None and not hmac.compare_digest(
            renewal_digest(secret), ticket.renewal_digest.encode()
        ):
            return Validity.VOID, None
        age_ms = self._context.wall_ms() - ticket.signed_ms  # negative if the signer's clock is ahead
        if not -LIFETIME_MS <= age_ms < (LIFETIME_MS if secret is None else RENEWABLE_MS):
            return Validity.VOID, None
        return Validity.VALID, ticket

    def _is_revoked(self, ticket: Ticket) -> bool:
        users = self._context.users
        return users.is_open or not users.may_stay(ticket.user) or self._revocations.covers(ticket)

    def has_expired_login(self, ticket: Ticket, grace_ms: int = 0) -> bool:
        """Return whether `ticket` is for an IAM login that has been over for `grace_ms`."""
        return self._context.users.by_token(ticket.user) and self._login_left_us(ticket, grace_ms) <= 0

    def _login_left_us(self, ticket: Ticket, grace_ms: int) -> int:
        return LOGIN_US + 1000 * (ticket.login_ms + grace_ms - self._context.wall_ms())

    # -- the sessions that present a ticket ------------------------------------------------------------------

    def log_in(self, session: Session, ticket: Ticket, credentials: tuple[bytes, bytes]) -> None:
        """Log `session` in with a valid ticket."""
        session.log_in(ticket.user, credentials)
        if self._context.users.by_token(ticket.user):
            session.login_ends_us = self._context.host.now_us() + self._login_left_us(ticket, LIFETIME_MS)
        self._held[session] = ticket
        presenters = self._presenters.setdefault(ticket.serial, [])
        presenters.append(session)
        if len(presenters) > CONNECTIONS_MAX:
            oldest = presenters[0]
            self.forget(oldest)
            oldest.disconnect()

    def presented_by(self, session: Session) -> Ticket | None:
        """Return the ticket with which `session` has logged in, or None."""
        ticket = self._held.get(session)
        return ticket if ticket is not None and session in self._presenters.get(ticket.serial, ()) else None

    def presented(self) -> dict[Session, Ticket]:
        """Return the sessions that have logged in with a ticket, and their tickets."""
        return {one: self._held[one] for sessions in self._presenters.values() for one in sessions}

    def allow_polls(self, session: Session, ticket: Ticket) -> None:
        """Let a session without a login read the routes, because it has renewed `ticket`."""
        self._pollers[session], session.may_poll = ticket, True

    def forget(self, session: Session) -> None:
        """Drop the ticket of a session that has been closed, or whose login has changed."""
        if (ticket := self.presented_by(session)) is not None:
            self._presenters[ticket.serial].remove(session)
            if not self._presenters[ticket.serial]:
                del self._presenters[ticket.serial]
        for tickets in (self._held, self._pollers):
            tickets.pop(session, None)
        for awaiting in (self._unconfirmed, self._confirming):
            awaiting.pop(session, None)

    # -- the clients that this node may forward --------------------------------------------------------------

    def on_login_changed(self, session: Session) -> None:
        """Drop the ticket of a session that has logged in or out. In a plain cluster, give it a new one."""
        self.forget(session)
        if self.forwards_logins and session.credentials:
            self._grant_when_confirmed(session)

    def on_session_continued(self, session: Session) -> None:
        """Give a ticket to a client that C has logged in before it had a session, if it may be forwarded."""
        if self.forwards_logins and session.user:
            self._grant_when_confirmed(session)

    def prepare_late_grants(self) -> Callable[[Session], None]:
        """Return a function that gives a session the ticket that its client would get now, unless it has one.
        The function may be called after the users have changed, or after a failover."""
        if not self._has_current_users:
            return lambda session: None
        users, now_ms = copy(self._context.users), self._context.wall_ms()
        kill_versions = {name: self._revocations.kill_version(name) for name in users.access.users}

        def grant(session: Session) -> None:
            user, password = session.user, (session.credentials or NO_PASSWORD)[1]
            if session not in self._held and users.accepts(user, password):
                ticket = self._held[session] = self._new_ticket(user, session.client_id)._replace(
                    login_ms=now_ms, access_version=users.access.version, kill_version=kill_versions[user]
                )
                if self._is_revoked(ticket):
                    self._review_later()

        return grant

    @property
    def forwards_logins(self) -> bool:
        """Whether this node's own clients need tickets, because it may have to forward their commands."""
        return not (self._context.cluster_enabled or self._context.users.is_open)

    def _grant_to_default_user(self) -> None:
        """Give tickets to the clients that have needed no login, in case `default` gets a password."""
        if self.forwards_logins and self._context.users.first_user():
            for session in self._sessions.values():
                if session.user and not (session.credentials or session in self._held):
                    self._grant_when_confirmed(session)

    def _grant_when_confirmed(self, session: Session) -> None:
        if self._has_current_users:
            self._grant_if_accepted(session)
        else:
            self._await_confirmation(session)

    @property
    def are_pending(self) -> bool:
        """Whether a client's login still waits for its ticket."""
        return bool(self._unconfirmed or self._confirming)

    def ticket_for(self, session: Session, node: NodeId) -> bytes:
        """Return the signed ticket with which to log a client in at `node`, or b"" if there is none."""
        ticket = self._held.get(session)
        if ticket is None:
            return b""
        # A ticket that was presented keeps its expiry, or any copy of it could be extended in this way.
        return self.sign(ticket) if self.presented_by(session) is None else ticket.sign(self._keys.signing)

    def _has_valid_password(self, session: Session) -> bool:
        return self._context.users.accepts(session.user, (session.credentials or NO_PASSWORD)[1])

    def _grant_if_accepted(self, session: Session) -> None:
        if self._has_valid_password(session):
            self._held[session] = self._new_ticket(session.user, session.client_id)

    # -- confirming that the users are current ---------------------------------------------------------------

    def _await_confirmation(self, login: Session | _RouterLogin) -> None:
        self._unconfirmed[login] = None
        self._schedule_request()

    def _schedule_request(self) -> None:
        if self._unconfirmed and not self._has_request:
            self._has_request = True
            host = self._context.host
            host.call_later(max(0, self._requested_us + CONFIRMATION_GAP_US - host.now_us()), self._request)

    def _request(self) -> None:
        self._requested_us = self._context.host.now_us()
        self._confirming, self._unconfirmed = self._unconfirmed, {}
        if self._confirming:
            self._authority.confirm(self._on_answer, all_shards=True)
        else:
            self._has_request = False

    def _on_answer(self, is_confirmed: bool) -> None:
        run_gradually(self._context.host, self._take_confirming(), partial(self._pass_answer, is_confirmed))

    def _pass_answer(self, is_confirmed: bool, login: Session | _RouterLogin) -> None:
        if isinstance(login, _RouterLogin):
            if is_confirmed:  # otherwise the router's next request begins again
                self._confirmed[login] = None
        elif is_confirmed:
            self._grant_if_accepted(login)
        else:
            self._unconfirmed[login] = None

    def _take_confirming(self) -> Iterator[Session | _RouterLogin]:
        """Remove and yield the logins of the answered request, and then allow the next request."""
        for login in list(self._confirming):
            if login in self._confirming:  # otherwise the client has left or logged in again
                del self._confirming[login]
                yield login
        self._has_request = False
        for oldest in list(islice(self._confirmed, max(0, len(self._confirmed) - CONFIRMED_LOGINS_MAX))):
            del self._confirmed[oldest]
        self._schedule_request()

    # -- revoking --------------------------------------------------------------------------------------------

    @property
    def revocations_version(self) -> int:
        """A number that changes whenever all tickets of a user may have been revoked."""
        return self._revocations.users_version

    def on_users_changed(self) -> None:
        """Revoke the tickets of the users that may no longer log in, or create the first keys."""
        if self._keys.accepted:
            self._record_users()
        else:
            self._context.host.call_soon(self._maintain_keys)

    def _record_users(self) -> None:
        users = self._context.users
        if self._keys.accepted and users.is_known:  # a node that starts may replay old users
            self._revocations.record_users(users.access, may_skip=self._settings.accepts_changes)

    def revoke_clients(self, tickets: Iterable[Ticket]) -> None:
        """Revoke the tickets of clients that CLIENT KILL has disconnected."""
        self._revocations.kill_clients(tickets)

    def revoke_user(self, user: str, spared: Sequence[int], caller: str) -> None:
        """Revoke all tickets of `user` but those of the client ids `spared`, for a CLIENT KILL USER of the
        user `caller`. This affects all nodes, so it waits until the caller's permissions are confirmed."""
        users, at_ms = self._context.users, self._context.wall_ms()
        rules = users.rules_of(caller)

        def on_answer(is_confirmed: bool) -> None:
            if is_confirmed and users.rules_of(caller) == rules:
                self._revocations.kill_user(user, at_ms, users.access.version, spared)
            elif not is_confirmed and self._own_kills[user] is spared:  # no later kill has replaced it
                self._authority.confirm(on_answer, all_shards=True)

        if not (self._keys.accepted and user in users.access.users):
            return
        self._own_kills[user] = spared
        if self._has_current_users:
            on_answer(True)
        else:
            self._authority.confirm(on_answer, all_shards=True)

    def _close_outdated_logins(self, user: str, spared: set[int]) -> None:
        """Close the sessions of `user` that have no ticket and no valid password, except for the client ids
        `spared`."""
        if self._context.cluster_enabled:  # the direct clients of different nodes have the same ids
            own = self._own_kills.get(user, ())
            spared = {one for one in spared if one in ROUTER_CLIENT_IDS or one in own}
        self._open_sessions_where(lambda client: client.user == user)
        without_ticket = [
            one for one in self._sessions.values() if one.user == user and one not in self._held
        ]
        give_up_all(
            (one for one in without_ticket if not (one.client_id in spared or self._has_valid_password(one))),
            CloseReason.KILLED,
        )

    def _review_later(self) -> None:
        if self._review_us is None:
            self._review_us = self._context.host.now_us() + CLOSE_DELAY_US

    def _review_sessions(self) -> None:
        """Close the connections of revoked tickets. One that only polls stays as long as its user, because
        the router's other clients need it."""
        users = self._context.users
        pollers = [one for one, ticket in self._pollers.items() if not users.may_stay(ticket.user)]
        revoked = [*pollers, *(one for one, ticket in self._held.items() if self._is_revoked(ticket))]
        for session in revoked:
            self.forget(session)
        give_up_all(revoked, CloseReason.KILLED)
