"""The parts of the forwarding protocol that both a forwarder (cluster/forwarder/) and a primary need.

A session's lanes usually lead to the local engine. Here they lead to the leader's front, where the client
gets a session as if it had connected directly. So the state that a session carries from one engine to the
next (WATCH, subscriptions, tracking, its user) is also carried from one leader to the next.

Reads are sent again if their connection is lost, and writes are settled (front/settlement/). To prevent that,
the leader sends a special reply, the farewell, before it closes the connection of a client that must go, as
after CLIENT KILL.

On a connection that is not bound, a node that no longer leads forwards commands to its successor, except
blocking ones: these would keep a chain of connections open, and count twice against the connection limit. It
returns them to the client's own node, which sends them to the new leader.
"""

import re
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from azimuth.cluster.engine.protocol import Lane
from azimuth.cluster.types import NodeId

HOLDS_SHARED_STATE = False

INTRODUCTION = b"AZIMUTH.CLIENT"  # arguments: token, id, address, name, library, library version
# A prefix of the id, without which a node of release 0.7.0 returns no blocking command
ACCEPTS_RETURNS = b"+"
_ID = re.compile(rb"\+?[1-9][0-9]{0,17}")
_PORT = re.compile(r"[1-9][0-9]{0,4}")
_VISIBLE = re.compile(rb"[!-~]*")  # what CLIENT LIST can show


def returned_reply(farewell: bytes) -> bytes:
    """Build the special reply that means "not executed, send it to the new leader". On a bound connection it
    covers all unanswered commands, and otherwise one blocking command.

    A former leader sends it to the node that forwarded the command. It is built from the disconnect reply
    `farewell`, so no client can forge it either.
    """
    return farewell.removesuffix(b"\r\n") + b" returned\r\n"


Connect = Callable[[NodeId, Callable[[bytes], None], Callable[[], None]], Lane]


class Introduction(NamedTuple):
    """The identity of a forwarded client, as the arguments of AZIMUTH.CLIENT give it."""

    id: int
    address: str
    name: bytes
    library: dict[bytes, bytes]

    def behind_router(self, router_address: str) -> Introduction:
        """Return the identity with the host of `router_address`, because a router cannot prove its client's
        host. The port stays the client's: all clients of a router share one connection, and CLIENT KILL must
        be able to tell them apart by their addresses."""
        host, port = router_address.rpartition(":")[0], self.address.rpartition(":")[2]
        return self._replace(address=f"{host}:{port}" if _PORT.fullmatch(port) else router_address)


def parse_introduction(words: Sequence[bytes]) -> Introduction | None:
    """Parse the arguments of AZIMUTH.CLIENT after the token. Returns None if they are invalid."""
    number, address, name, library, version = words
    if not (_ID.fullmatch(number) and address and all(map(_VISIBLE.fullmatch, words))):
        return None
    libraries = {b"lib-name": library, b"lib-ver": version}
    return Introduction(int(number), address.decode(), name, libraries)


class OtherNode(Protocol):
    """The connection on which a lane forwards its commands, as far as the client's session must know it."""

    returned_reply: bytes

    @property
    def was_accepted(self) -> bool:
        """Whether the node has answered the handshake."""
        ...

    @property
    def is_outdated(self) -> bool:
        """Whether the connection will never take a new command again."""
        ...
