"""A plain cluster answers on every node's port: what the node that leads is to the sessions of the others.

A session's lanes usually lead to the engine of its node. Here they lead to another node's front, where the
client then has a session as if it had connected there. So all that a session carries over from one engine to
the next (WATCH, subscriptions, tracking, its user) it carries over from one leader to the next as well.

Each connection begins with the client's name. Until that is answered nothing else is sent, so that a command
is in doubt only if the leader may have seen it.

A node that no longer leads passes commands on to its successor, except blocking ones: these would keep a
chain of connections open, and count twice against the connection limit. It returns them to the client's own
node, which sends them to the new leader.
"""

import hashlib
from collections.abc import Callable, Sequence
from typing import Protocol

from azimuth.cluster.engine.protocol import Lane
from azimuth.cluster.types import NodeId

INTRODUCTION = b"AZIMUTH.CLIENT"  # token, id, address, name, library, its version
# Before the id: this node accepts returned commands. Version 0.2 allows no further argument, but a sign.
ACCEPTS_RETURNS = b"+"


def farewell_of(token: bytes) -> bytes:
    """A reply that no client can have made up."""
    return b"-" + token + b"\r\n"


def returned_reply(farewell: bytes) -> bytes:
    """Returns the reply for a blocking command that was not executed and belongs at another node."""
    return farewell.removesuffix(b"\r\n") + b" returned\r\n"


Connect = Callable[[NodeId, Callable[[bytes], None], Callable[[], None]], Lane]


def token_of(cluster_id: str) -> bytes:
    """By which the nodes of a cluster know each other's introductions."""
    return hashlib.sha256(f"{cluster_id}/clients".encode()).hexdigest().encode()


class Guest(Protocol):
    """The session whose commands another node executes."""

    def retry(self) -> None:
        """The leader answers: commands may go there."""
        ...

    def disconnect(self) -> None: ...


class LeaderFront:
    """At one node, for one lane or subscription of one session: to these it is an engine."""

    def __init__(
        self,
        node: NodeId,
        connect: Connect,
        guest: Guest,
        greeting: Callable[[], Sequence[bytes]],
        on_unreached: Callable[[], None],
        farewell: bytes,
    ) -> None:
        """`greeting`: commands whose replies are one line each. `on_unreached`: it got no answer.
        `farewell`: the last that the leader says when CLIENT KILL there has ended this client."""
        self.node = node
        self.reached = False
        self.is_left = False  # it does not lead any more
        self.returned_reply = returned_reply(farewell)
        self._connect = connect
        self._guest = guest
        self._greeting = greeting
        self._on_unreached = on_unreached
        self._farewell = farewell

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        greeting = self._greeting()
        due, early = len(greeting), b""

        def hear(data: bytes) -> None:
            nonlocal due, early
            if data.endswith(self._farewell):
                self._guest.disconnect()
                return
            if not due:
                on_data(data)
                return
            early += data
            while due and b"\r\n" in early:
                line, _, early = early.partition(b"\r\n")
                due -= 1
                if line[:1] == b"-":  # its password was changed, or there are too many clients
                    lane.close()
                    self._guest.disconnect()
                    return
            if not due:
                self.reached = True
                if early:
                    on_data(early)
                self._guest.retry()

        def end() -> None:
            if due:
                self._on_unreached()
            on_closed()

        lane = self._connect(self.node, hear, end)
        lane.write(b"".join(greeting))
        return lane
