"""Forwards clients' commands to the leader, so that a plain cluster answers on every node's port.

A session's lanes usually lead to the local engine. Here they lead to the leader's front, where the client
gets a session as if it had connected directly. So the state that a session carries from one engine to the
next (WATCH, subscriptions, tracking, its user) is also carried from one leader to the next.

Each connection begins with an introduction of the client. Nothing else is sent until that is answered, so a
command is in doubt only if the leader may have seen it.

A node that no longer leads forwards commands to its successor, except blocking ones: these would keep a chain
of connections open, and count twice against the connection limit. It returns them to the client's own node,
which sends them to the new leader.
"""

import hashlib
from collections.abc import Callable, Sequence
from typing import Protocol

from azimuth.cluster.engine.protocol import Lane
from azimuth.cluster.types import NodeId

INTRODUCTION = b"AZIMUTH.CLIENT"  # arguments: token, id, address, name, library, library version
# A prefix of the id: this node accepts returned commands. Version 0.2 allows no further argument, but accepts
# a sign.
ACCEPTS_RETURNS = b"+"


def farewell_of(token: bytes) -> bytes:
    """Build the special reply that means "disconnect this client". The leader sends it to the node that
    forwards the client's commands. It contains the cluster's secret token, so no client can forge it."""
    return b"-" + token + b"\r\n"


def returned_reply(farewell: bytes) -> bytes:
    """Build the special reply that means "blocking command not executed, send it to the new leader".

    A former leader sends it to the node that forwarded the command. It is built from the disconnect reply
    `farewell`, so it also contains the cluster's secret token.
    """
    return farewell.removesuffix(b"\r\n") + b" returned\r\n"


Connect = Callable[[NodeId, Callable[[bytes], None], Callable[[], None]], Lane]


def token_of(cluster_id: str) -> bytes:
    """Derive the secret token that authenticates a node when it forwards a client's commands to the
    leader."""
    return hashlib.sha256(f"{cluster_id}/clients".encode()).hexdigest().encode()


class Guest(Protocol):
    """A session whose commands are forwarded to another node."""

    def retry(self) -> None:
        """Retry the waiting command, now that the leader has accepted the connection."""
        ...

    def disconnect(self) -> None: ...


class LeaderFront:
    """A factory for the connections on which one client's commands are forwarded to the leader. It has the
    same interface as the local engine, so a session can use either."""

    def __init__(
        self,
        node: NodeId,
        connect: Connect,
        guest: Guest,
        greeting: Callable[[], Sequence[bytes]],
        on_unreached: Callable[[], None],
        farewell: bytes,
    ) -> None:
        """Set up the forwarding of a client's commands to the leader `node`.

        * `guest` is the client's session.
        * `greeting` returns the handshake commands for each new connection. Each must have a one-line reply.
        * `on_unreached` is called if a connection closes during the handshake.
        * `farewell` is the special reply with which the leader asks this node to disconnect the client, after
          a CLIENT KILL.
        """
        self.node = node
        self.reached = False
        self.is_former_leader = False  # that node is no longer the leader
        self.returned_reply = returned_reply(farewell)
        self._connect = connect
        self._guest = guest
        self._greeting = greeting
        self._on_unreached = on_unreached
        self._farewell = farewell

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        greeting = self._greeting()
        due, early = len(greeting), b""

        def on_leader_data(data: bytes) -> None:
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

        lane = self._connect(self.node, on_leader_data, end)
        lane.write(b"".join(greeting))
        return lane
