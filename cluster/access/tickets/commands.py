"""A node's replies to the commands that issue, use, renew or revoke tickets (access/tickets/protocol.py)."""

import re
from collections.abc import Mapping
from functools import partial
from typing import Final

from azimuth.cluster.access.node_tokens import ROUTER_CLIENT_IDS
from azimuth.cluster.access.tickets.protocol import ENDED, RENEWED_MAX, VOID
from azimuth.cluster.access.tickets.revocations import SPARED_MAX
from azimuth.cluster.access.tickets.service import Tickets, Validity
from azimuth.cluster.errors import Err, Loading, NoAuth
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.clients.work_budget import COMMAND_WORK
from azimuth.cluster.front.protocol.resp import OK, strict_integer
from azimuth.cluster.front.session.local_commands import Answer, NodeView, WrongPass, auth
from azimuth.cluster.front.session.session import Session

HOLDS_SHARED_STATE = False

_DIGEST: Final = re.compile(rb"[0-9a-f]{32}")
_BEHIND: Final = "this node cannot check the ticket until it has caught up with the cluster"


class TicketCommands:
    """The handler of the commands for tickets, and of the effects that other commands have on tickets."""

    def __init__(self, tickets: Tickets) -> None:
        self._tickets = tickets

    def added_to(self, answers: Mapping[str, Answer]) -> dict[str, Answer]:
        """Return a node's `answers` by command name, extended by tickets."""
        own: dict[str, Answer] = {
            "azimuth.login": self._login,
            "azimuth.renew": self._renew,
            "azimuth.resume": self._resume,
        }
        wrappers = {
            **dict.fromkeys(("auth", "hello", "reset"), self._change_login),
            **dict.fromkeys(("azimuth.commands", "azimuth.routes"), self._poll),
            "azimuth.client": self._introduce,
            "client": self._client,
        }
        return {
            **answers,
            **own,
            **{name: partial(wrapper, answers[name]) for name, wrapper in wrappers.items()},
        }

    def _login(self, session: Session, args: list[bytes], view: NodeView) -> bytes:
        """Answer AZIMUTH.LOGIN like AUTH, but with a ticket instead of OK if this node may issue one."""
        client_id = strict_integer(args[1])
        if client_id is None or client_id not in ROUTER_CLIENT_IDS or not _DIGEST.fullmatch(args[2]):
            raise Err("syntax error")
        auth(session, [b"AUTH", *args[3:]], view)
        self._tickets.forget(session)
        ticket = self._tickets.issue(session.user, client_id, args[2].decode())
        return b"+%b\r\n" % ticket if ticket else OK

    def _resume(self, session: Session, args: list[bytes], view: NodeView) -> bytes:
        """Answer AZIMUTH.RESUME: log in with the ticket, or with the password if the ticket is void."""
        if session.connection_record.commands != 1:
            raise Err("AZIMUTH.RESUME must be the first command of a connection")
        user, password = args[2:]
        word, has_secret, secret = args[1].partition(b" ")
        validity, ticket = self._tickets.judge(word, secret if has_secret else None)
        if validity is Validity.ENDED:
            raise WrongPass("invalid username-password pair or user is disabled.")
        if ticket is not None and ticket.user.encode() == user:
            self._tickets.log_in(session, ticket, (user, password))
            return OK
        try:
            return self._change_login(auth, session, [b"AUTH", user, password], view)
        except WrongPass:
            if validity is Validity.UNKNOWN:
                raise Loading(_BEHIND) from None
            raise

    def _renew(self, session: Session, args: list[bytes], view: NodeView) -> bytes:
        """Answer AZIMUTH.RENEW. A node other than a primary may be cut off, and returns valid tickets as they
        are."""
        given = args[2].split(b" ", RENEWED_MAX)
        if len(given) > RENEWED_MAX:
            raise Err(f"at most {RENEWED_MAX} tickets can be renewed at once")
        view.turns.spend(COMMAND_WORK * len(given))
        words = []
        for word in given:
            validity, ticket = self._tickets.judge(word, args[1])
            if validity is Validity.UNKNOWN:
                words.append(word if word.isascii() and word.decode().isprintable() else VOID)
            elif ticket is None or self._tickets.has_expired_login(ticket):
                words.append(VOID if validity is Validity.VOID else ENDED)
            else:
                words.append(self._tickets.sign(ticket) if view.is_primary else word)
                if not session.user:
                    self._tickets.allow_polls(session, ticket)
        return b"+%b\r\n" % b" ".join(words)

    def _change_login(self, answer: Answer, session: Session, args: list[bytes], view: NodeView) -> bytes:
        before = session.credentials, session.login_ends_us
        reply = answer(session, args, view)
        if (session.credentials, session.login_ends_us) != before:
            self._tickets.on_login_changed(session)
        return reply

    def _poll(self, answer: Answer, session: Session, args: list[bytes], view: NodeView) -> bytes:
        if not (session.user or session.may_poll):
            raise NoAuth("Authentication required.")
        return answer(session, args, view)

    def _introduce(self, answer: Answer, session: Session, args: list[bytes], view: NodeView) -> bytes:
        ticket = self._tickets.presented_by(session)
        if ticket is not None and args[2].removeprefix(b"+") != b"%d" % ticket.client_id:
            self._tickets.forget(session)
            session.reset()
            raise WrongPass("the ticket belongs to another client")
        return answer(session, args, view)

    def _client(self, answer: Answer, session: Session, args: list[bytes], view: NodeView) -> bytes:
        if args[1].lower() != b"kill":
            return answer(session, args, view)
        presented = {one: ticket for one, ticket in self._tickets.presented().items() if _is_open(one)}
        reply = answer(session, args, view)
        self._tickets.revoke_clients(ticket for one, ticket in presented.items() if not _is_open(one))
        selection = _whole_user(args[2:], session.client_id)
        if selection is not None and _spared_count(args[2:], session) < SPARED_MAX:
            self._tickets.revoke_user(*selection, caller=session.user)
        return reply


def _is_open(session: Session) -> bool:
    return not session.closed and session.closing.reason is not CloseReason.KILLED


def _spared_count(filters: list[bytes], session: Session) -> int:
    """Return how many ids the client has given to NOT-ID. A forwarder appends those of its own clients, which
    it disconnects itself, so a revocation need not spare them all."""
    if session.farewell and b"NOT-ID" in filters:
        filters = filters[: -1 - filters[::-1].index(b"NOT-ID")]
    return sum(word.isdigit() for word in filters)


def _whole_user(filters: list[bytes], caller_id: int) -> tuple[str, list[int]] | None:
    """Return the user and the ids of the spared clients, if the valid `filters` of CLIENT KILL select all
    other clients of one user. Returns None otherwise."""
    values: dict[bytes, bytes] = {}
    spared, words = [], iter(filters)
    for word in words:
        if word.isdigit():
            spared.append(int(word))
        elif word.upper() in (b"USER", b"SKIPME"):
            values[word.upper()] = next(words)
        elif word.upper() != b"NOT-ID":
            return None
    if b"USER" not in values:
        return None
    caller = [] if values.get(b"SKIPME", b"").lower() == b"no" else [caller_id]
    return values[b"USER"].decode(errors="replace"), [*caller, *spared]
