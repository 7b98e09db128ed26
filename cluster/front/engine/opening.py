"""AZIMUTH.OPEN, the command with which a forwarder begins a client's connection to a primary.

It does what AZIMUTH.EXPECT, a login, AZIMUTH.CLIENT and AZIMUTH.SESSION do one after another, and has one
reply. The node closes the connection after any error. Nodes of releases up to 0.5.0 need the single commands.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from azimuth.cluster.errors import Err
from azimuth.cluster.front.commands.tickets import RESUME
from azimuth.cluster.front.engine.forwarding import INTRODUCTION

HOLDS_SHARED_STATE = False

OPEN: Final = b"AZIMUTH.OPEN"
_LOGIN_WORDS: Final = {b"AUTH": 3, RESUME: 4}
_INTRODUCTION_WORDS: Final = 7


class Opening(NamedTuple):
    """The arguments of AZIMUTH.OPEN."""

    node: Sequence[bytes]  # the arguments of AZIMUTH.EXPECT
    introduction: list[bytes]  # the whole AZIMUTH.CLIENT
    key: bytes  # the argument of AZIMUTH.SESSION; empty if the connection is not to be bound
    login: list[bytes]  # the whole AUTH or AZIMUTH.RESUME; empty if the client has needed no login

    @property
    def args(self) -> list[bytes]:
        """The whole command. The introduction is one argument, because only ten may precede a login."""
        return [OPEN, *self.node, b" ".join(self.introduction[1:]), self.key, *self.login]


def parse_opening(args: list[bytes]) -> Opening:
    """Parse an AZIMUTH.OPEN command. Raises Err if it is malformed."""
    login = args[6:]
    introduction = [INTRODUCTION, *args[4].rsplit(b" ", _INTRODUCTION_WORDS - 2)] if len(args) >= 6 else []
    if len(introduction) != _INTRODUCTION_WORDS or (login and _LOGIN_WORDS.get(login[0]) != len(login)):
        raise Err("syntax error")
    return Opening(args[1:4], introduction, args[5], login)
