"""AZIMUTH.OPEN, the command with which a forwarder begins a client's connection to a primary.

It does what AZIMUTH.EXPECT, a login, AZIMUTH.CLIENT and AZIMUTH.SESSION do one after another, and has one
reply. The node closes the connection after any error.

An opening with `Conditions` is *pipelined*: the client's commands follow without a wait for its reply
(cluster/native/include/opening.h). They run only if that reply is `bound`.

An opening with AZIMUTH.LOGIN checks a new login for a router (router/login_links.py). Its reply ends with the
ticket, if the node has issued one.
"""

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from azimuth.cluster.access.tickets.protocol import LOGIN, RESUME
from azimuth.cluster.errors import Err
from azimuth.cluster.front.forwarding.protocol import INTRODUCTION

HOLDS_SHARED_STATE = False

OPEN: Final = b"AZIMUTH.OPEN"
_LOGIN_WORDS: Final = {b"AUTH": 3, LOGIN: 4, RESUME: 4}  # the id for LOGIN is in the introduction
_BEFORE_TICKET: Final = b" ticket "
_INTRODUCTION_WORDS: Final = 7
_CONDITIONS: Final = re.compile(rb"(\d{1,18}) (\d{1,18}) ([23]) (\d{1,9})")


class Conditions(NamedTuple):
    """The state on which the commands behind a pipelined opening rely."""

    term: int  # in which the node must bind the connection, so that it can be settled before the reply
    epoch: int  # `NodeReport.opening_epoch`, so that no opening takes effect after it has been settled
    protocol: int
    database: int


class Opening(NamedTuple):
    """The arguments of AZIMUTH.OPEN."""

    node: Sequence[bytes]  # the arguments of AZIMUTH.EXPECT
    introduction: list[bytes]  # the whole AZIMUTH.CLIENT
    key: bytes  # the argument of AZIMUTH.SESSION; empty if the connection is not to be bound
    login: list[bytes]  # AUTH, AZIMUTH.LOGIN or AZIMUTH.RESUME; empty if the client has needed no login
    conditions: Conditions | None = None  # only with a key, and with no login other than AUTH

    @property
    def args(self) -> list[bytes]:
        """The whole command. The introduction is one argument, because only ten may precede a login."""
        return [OPEN, *self.node, b" ".join(self.introduction[1:]), self.key, *self._last_args]

    @property
    def shared_args(self) -> list[bytes]:
        """The command without the arguments in which the clients of one user differ."""
        return [OPEN, *self.node, *self._last_args]

    @property
    def _last_args(self) -> list[bytes]:
        return self.login if self.conditions is None else [b"%d %d %d %d" % self.conditions, *self.login]


def parse_opening(args: list[bytes]) -> Opening:
    """Parse an AZIMUTH.OPEN command. Raises Err if it is malformed."""
    found = _CONDITIONS.fullmatch(args[6]) if args[6:] else None
    conditions, login = (
        (None, args[6:]) if found is None else (Conditions(*map(int, found.groups())), args[7:])
    )
    introduction = [INTRODUCTION, *args[4].rsplit(b" ", _INTRODUCTION_WORDS - 2)] if len(args) >= 6 else []
    if len(introduction) != _INTRODUCTION_WORDS or (login and _LOGIN_WORDS.get(login[0]) != len(login)):
        raise Err("syntax error")
    if conditions is not None and (not args[5] or login[:1] in ([LOGIN], [RESUME])):
        raise Err("syntax error")
    return Opening(args[1:4], introduction, args[5], login, conditions)


def with_ticket(reply: bytes, ticket: bytes) -> bytes:
    """Return the reply to AZIMUTH.OPEN with `ticket` at its end, unless that is empty."""
    return b"%b%b%b\r\n" % (reply[:-2], _BEFORE_TICKET, ticket) if ticket else reply


def split_ticket(line: bytes) -> tuple[bytes, bytes]:
    """Split the line of a reply to AZIMUTH.OPEN into the reply without its ticket, and the ticket or b""."""
    reply, _, ticket = line.partition(_BEFORE_TICKET)
    return reply, ticket
