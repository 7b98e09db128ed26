"""The multiplexed connections that carry a forwarder's upstreams to the primaries.

A follower of a plain cluster, or a router, opens one connection to a primary's client port. It names the node
that it expects (identity.py), and sends `preface`. The node answers OK. From then on the connection carries a
stream for each upstream (cluster/native/include/multiplex.h), and the node treats each stream as a new client
connection from the forwarder's address.

A follower presents its token. A router has none, so its connection is worth nothing by itself: each stream
logs in. Such a connection cannot take the places of the followers, and is closed if no stream logs in.

A node that is too old, has no epoll, refuses the token or has too many such connections answers with an
error. Each upstream then gets a connection of its own.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from azimuth.cluster.access.node_tokens import NodeTokens
from azimuth.cluster.front.forwarding.identity import Identify, NodeIdentity, is_wrong_node
from azimuth.cluster.front.forwarding.upstreams import OpenLane, Upstream, Upstreams
from azimuth.cluster.front.native.io import Dial, Dialed, NativeIo
from azimuth.cluster.front.protocol.resp import OK, encode_command
from azimuth.cluster.types import NodeId

HOLDS_SHARED_STATE = True

REFUSED_US: Final = 10_000_000  # after a refusal, upstreams to that node use their own connections this long
ROUTER: Final = b"router"  # replaces the token in a router's preface
ROUTERS_MAX: Final = 224  # connections at one node; the rest of MULTIPLEXED_MAX in proxy.h is for followers
FIRST_LOGIN_S: Final = 10  # the timeout for the first login on a router's connection
_TOKEN: Final = re.compile(rb"\*3\r\n\$17\r\nAZIMUTH\.MULTIPLEX\r\n\$\d+\r\n(\w+)\r\n")  # in a preface


def preface(token: bytes) -> bytes:
    """Return the command that turns a new connection into a multiplexed one. The 1 is the version of the
    framing."""
    return encode_command([b"AZIMUTH.MULTIPLEX", token, b"1"])


class StreamAcceptor(Protocol):
    """The creator of the sessions for the streams of one multiplexed connection."""

    address: str  # from which the connection comes

    def accept_streams(self, connection: int) -> None: ...
    def add_session(self, session: Any) -> None: ...
    def has_seen_login(self) -> bool: ...


class _Dialing(NamedTuple):
    """The arguments of `enable_multiplexing`."""

    dial: Dial
    identify: Identify
    tokens: NodeTokens | None


class _Accepting(NamedTuple):
    """The arguments of `accept_connections`."""

    own: NodeIdentity
    tokens: NodeTokens
    routers_max: int


@dataclass(eq=False, slots=True)
class _Outgoing:
    """A multiplexed connection from this forwarder, or the attempt to open one."""

    node: NodeId
    is_routers: bool
    index: int | None = None  # in C; None during the handshake
    # The upstreams that use the connection or wait for it, each with a way to open a connection of its own.
    upstreams: dict[Upstream, OpenLane] = field(default_factory=dict)


@dataclass(slots=True)
class _Incoming:
    """A multiplexed connection to this node."""

    acceptor: StreamAcceptor
    is_routers: bool
    seconds_without_login: int = 0


class MultiplexedUpstreams(Upstreams):
    """The upstreams of all clients of a node or a router, and its multiplexed connections."""

    def __init__(self, io: NativeIo, now_us: Callable[[], int]) -> None:
        super().__init__(io)
        self._now_us = now_us
        self._dialing: _Dialing | None = None
        self._accepting: _Accepting | None = None
        self._outgoing: dict[NodeId, _Outgoing] = {}
        self._replicas: frozenset[NodeId] = frozenset()  # to which a router sends reads
        self._refused_until_us: dict[NodeId, int] = {}
        self._incoming: dict[int, _Incoming] = {}  # by index

    def enable_multiplexing(self, dial: Dial, identify: Identify, tokens: NodeTokens | None = None) -> None:
        """Open multiplexed connections from now on. A router has no `tokens`."""
        self._dialing = _Dialing(dial, identify, tokens)

    def accept_connections(
        self, own: NodeIdentity, tokens: NodeTokens, routers_max: int = ROUTERS_MAX
    ) -> None:
        """Accept multiplexed connections for the node `own` from now on."""
        self._accepting = _Accepting(own, tokens, routers_max)

    def handle_events(self) -> None:
        super().handle_events()
        for index in self._core.connections_with_news():
            if index not in self._incoming:
                self._close_if_lost(index)
            elif self._core.is_lost(index):
                self._close_incoming(index)
            else:
                self._incoming[index].acceptor.accept_streams(index)

    def disconnect(self, node: NodeId) -> None:
        """Close the multiplexed connection to `node`, for fault injection."""
        if node in self._outgoing:
            self._close(self._outgoing[node])

    # -- at the primary ------------------------------------------------------------------------------------

    def maybe_convert(
        self, client: int, descriptor: int, tls: object, acceptor: Callable[[], StreamAcceptor], data: bytes
    ) -> bool:
        """Turn a client's connection into a multiplexed one if its first input, `data`, is the preface and
        there are not too many. Returns whether it did. `acceptor()` creates the receiver of its streams."""
        token = self._accepted_token(data)
        index = None if token is None else self._core.convert_client(client, tls, OK, token == ROUTER)
        if index is not None:
            self._incoming[index] = _Incoming(acceptor(), is_routers=token == ROUTER)
            self._io.detect_dead_peer(descriptor)
            if token == ROUTER:
                self._core.admit_streams(index, self._incoming[index].acceptor.address)
        return index is not None

    def _accepted_token(self, data: bytes) -> bytes | None:
        """Return the token in `data`, or None unless that is a preface which this node accepts now."""
        if self._accepting is None or b"AZIMUTH.MULTIPLEX" not in data:
            return None
        own, tokens, routers_max = self._accepting
        data = data.removeprefix(own.command)
        if (found := _TOKEN.match(data)) is None or data != preface(token := found[1]):
            return None
        if token == ROUTER:
            return token if sum(one.is_routers for one in self._incoming.values()) < routers_max else None
        return token if tokens.accepts(token) else None

    def on_stream_session(self, index: int, session: object) -> None:
        """Record the new session of a stream that C has admitted, because it may log in."""
        if index in self._incoming:
            self._incoming[index].acceptor.add_session(session)

    def sweep(self) -> None:
        """Close the routers' connections on which nobody has logged in, and the unused ones to former
        primaries. The caller must call this once a second."""
        self._on_primaries_changed()
        for index, connection in list(self._incoming.items()):
            if not connection.acceptor.has_seen_login() and connection.is_routers:
                connection.seconds_without_login += 1
                if connection.seconds_without_login > FIRST_LOGIN_S:
                    self._close_incoming(index)

    def count_accepted_streams(self) -> int:
        """Return the number of open streams on the forwarders' connections to this node."""
        return sum(map(self._core.count_streams, self._incoming))

    def disconnect_addresses(self, may_not_stay: Callable[[str], bool]) -> None:
        """Close the connections from the addresses that `may_not_stay`. Their new streams would otherwise
        avoid the listener's network rules."""
        for index, connection in list(self._incoming.items()):
            if may_not_stay(connection.acceptor.address):
                self._close_incoming(index)

    def _close_incoming(self, index: int) -> None:
        del self._incoming[index]
        self._core.close_connection(index)

    # -- at the forwarder ----------------------------------------------------------------------------------

    def _connect_to_leader(self, upstream: Upstream, node: NodeId, open_lane: OpenLane) -> None:
        connection = self._outgoing.get(node) or self._maybe_dial(node)
        if connection is None:
            super()._connect_to_leader(upstream, node, open_lane)
            return
        connection.upstreams[upstream] = open_lane
        upstream.on_release.append(partial(self._release, connection, upstream))
        if connection.index is not None:
            self._attach(connection.index, upstream, open_lane)

    def _maybe_dial(self, node: NodeId) -> _Outgoing | None:
        """Begin to open a multiplexed connection to `node`. Returns None if that node would refuse it."""
        if self._dialing is None or self._now_us() < self._refused_until_us.get(node, 0):
            return None
        dial, identify, tokens = self._dialing
        request = preface(ROUTER if tokens is None else tokens.own)
        connection = self._outgoing[node] = _Outgoing(node, is_routers=tokens is None)
        on_done = partial(self._on_dialed, connection)
        dial(node, identify(node).command + request, on_done)
        return connection

    def _attach(self, index: int, upstream: Upstream, open_lane: OpenLane) -> None:
        if not self._core.attach_stream(upstream.number, index):
            upstream.use_lane(open_lane)

    def _on_dialed(self, connection: _Outgoing, dialed: Dialed | None) -> None:
        """Give the waiting upstreams their streams, or their own connections if the node has refused the
        preface. Ends them if the node cannot be reached."""
        if dialed is not None and is_wrong_node(dialed.reply):
            self._io.core.close_socket(dialed.socket)
            dialed = None
        if dialed is None:
            self._close(connection)
            return
        if dialed.reply == OK and self._is_open(connection):
            self._io.detect_dead_peer(dialed.socket)
            connection.index = self._core.add_connection(dialed.socket, dialed.tls, connection.is_routers)
        if connection.index is not None:
            for upstream, open_lane in connection.upstreams.items():
                self._attach(connection.index, upstream, open_lane)
            return
        self._io.core.close_socket(dialed.socket)
        if self._is_open(connection):
            self._refused_until_us[connection.node] = self._now_us() + REFUSED_US
            waiting, connection.upstreams = connection.upstreams, {}
            self._close(connection)
            for upstream, open_lane in waiting.items():
                upstream.use_lane(open_lane)

    def keep_connections_to(self, replicas: frozenset[NodeId]) -> None:
        """Keep the connections to `replicas` open while no upstream uses them, like those to primaries."""
        if replicas != self._replicas:
            self._replicas = replicas
            self._on_primaries_changed()

    def _on_primaries_changed(self) -> None:
        for connection in list(self._outgoing.values()):
            self._close_if_unused(connection)

    def _release(self, connection: _Outgoing, upstream: Upstream) -> None:
        connection.upstreams.pop(upstream, None)
        self._close_if_unused(connection)

    def _close_if_unused(self, connection: _Outgoing) -> None:
        """Close a connection to a former primary once it has no upstream. That node may have been cut off,
        and TCP would still be backing off if it leads again."""
        if connection.upstreams or connection.node in self._primaries or connection.node in self._replicas:
            return
        if connection.index is None or not self._core.count_streams(
            connection.index
        ):  # those that C has opened
            self._close(connection)

    def _close_if_lost(self, index: int) -> None:
        for connection in list(self._outgoing.values()):
            if connection.index == index and self._core.is_lost(index):
                self._close(connection)

    def _is_open(self, connection: _Outgoing) -> bool:
        return self._outgoing.get(connection.node) is connection

    def _close(self, connection: _Outgoing) -> None:
        """Close a connection and end its upstreams. Does nothing if it is closed already."""
        if not self._is_open(connection):
            return
        del self._outgoing[connection.node]
        if connection.index is not None:
            self._core.close_connection(connection.index)
            return
        for upstream in connection.upstreams:
            upstream.end()
