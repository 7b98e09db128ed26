"""The multiplexed connections that carry a follower's upstreams to the leader.

A follower of a plain cluster opens one connection to the leader's client port, and sends `preface`. The
leader answers OK. From then on the connection carries a stream for each upstream
(cluster/native/include/multiplex.h), and the leader treats each stream as a new client connection from the
follower's address.

A leader of version 0.2, one without epoll, or one that refuses the token answers that the command is
unknown. Each upstream then gets a connection of its own.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from azimuth.cluster.front.engine.native_io import Dial, Dialed, NativeIo
from azimuth.cluster.front.engine.node_tokens import NodeTokens
from azimuth.cluster.front.engine.upstreams import OpenLane, Upstream, Upstreams
from azimuth.cluster.front.protocol.resp import OK, encode_command
from azimuth.cluster.types import NodeId

REFUSED_US: Final = 10_000_000  # after a refusal, upstreams to that node use their own connections this long
_TOKEN: Final = re.compile(rb"\*3\r\n\$17\r\nAZIMUTH\.MULTIPLEX\r\n\$\d+\r\n(\w+)\r\n")  # in a preface


def preface(token: bytes) -> bytes:
    """Return the command that turns a new connection into a multiplexed one. The 1 is the version of the
    framing."""
    return encode_command([b"AZIMUTH.MULTIPLEX", token, b"1"])


@dataclass(eq=False, slots=True)
class _Outgoing:
    """A multiplexed connection from this node, or the attempt to open one."""

    node: NodeId
    index: int | None = None  # in C; None during the handshake
    # The upstreams that use the connection or wait for it, each with a way to open a connection of its own.
    upstreams: dict[Upstream, OpenLane] = field(default_factory=dict)


class MultiplexedUpstreams(Upstreams):
    """The upstreams of all clients of a node, and the node's multiplexed connections."""

    def __init__(self, io: NativeIo, now_us: Callable[[], int]) -> None:
        super().__init__(io)
        self._now_us = now_us
        self._tokens: NodeTokens | None = None
        self._dial: Dial | None = None
        self._outgoing: dict[NodeId, _Outgoing] = {}
        self._refused_until_us: dict[NodeId, int] = {}
        self._incoming: dict[int, Callable[[int], None]] = {}  # by index: what accepts its new streams

    def enable_multiplexing(self, tokens: NodeTokens, dial: Dial) -> None:
        """Open and accept multiplexed connections from now on."""
        self._tokens, self._dial = tokens, dial

    def handle_events(self) -> None:
        super().handle_events()
        for connection in list(self._outgoing.values()):
            if connection.index is not None and self._core.is_lost(connection.index):
                self._close(connection)
        for index, accept in list(self._incoming.items()):
            if self._core.is_lost(index):
                del self._incoming[index]
                self._core.close_connection(index)
            elif self._core.has_new_streams(index):
                accept(index)

    def disconnect(self, node: NodeId) -> None:
        """Close the multiplexed connection to `node`, for fault injection."""
        if node in self._outgoing:
            self._close(self._outgoing[node])

    # -- at the leader -------------------------------------------------------------------------------------

    def maybe_convert(
        self, client: int, descriptor: int, tls: object, accept: Callable[[int], None], data: bytes
    ) -> bool:
        """Turn a client's connection into a multiplexed one if its first input, `data`, is the preface and
        there are not too many. Returns whether it did. `accept(index)` is called when it has new streams."""
        index = self._core.convert_client(client, tls, OK) if self._is_preface_of_node(data) else None
        if index is not None:
            self._incoming[index] = accept
            self._io.detect_dead_peer(descriptor)
        return index is not None

    def _is_preface_of_node(self, data: bytes) -> bool:
        found, tokens = _TOKEN.match(data), self._tokens
        return bool(found and tokens and data == preface(found[1]) and tokens.accepts(found[1]))

    # -- at a follower -------------------------------------------------------------------------------------

    def _connect_to_leader(self, upstream: Upstream, node: NodeId, open_lane: OpenLane) -> None:
        if self._tokens is None or self._dial is None or self._now_us() < self._refused_until_us.get(node, 0):
            super()._connect_to_leader(upstream, node, open_lane)
            return
        connection = self._outgoing.get(node)
        if connection is None:
            connection = self._outgoing[node] = _Outgoing(node)
            self._dial(node, preface(self._tokens.to_present(node)), partial(self._on_dialed, connection))
        connection.upstreams[upstream] = open_lane
        upstream.on_release.append(partial(self._release, connection, upstream))
        if connection.index is not None:
            self._attach(connection.index, upstream, open_lane)

    def _attach(self, index: int, upstream: Upstream, open_lane: OpenLane) -> None:
        if not self._core.attach_stream(upstream.number, index):
            upstream.use_lane(open_lane)

    def _on_dialed(self, connection: _Outgoing, dialed: Dialed | None) -> None:
        """Give the waiting upstreams their streams, or their own connections if the node has refused the
        preface. Ends them if the node cannot be reached."""
        if dialed is None:
            self._close(connection)
            return
        if dialed.reply == OK and self._is_open(connection):
            self._io.detect_dead_peer(dialed.socket)
            connection.index = self._core.add_connection(dialed.socket, dialed.tls)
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

    def _on_leader_changed(self) -> None:
        for connection in list(self._outgoing.values()):
            self._close_if_unused(connection)

    def _release(self, connection: _Outgoing, upstream: Upstream) -> None:
        connection.upstreams.pop(upstream, None)
        self._close_if_unused(connection)

    def _close_if_unused(self, connection: _Outgoing) -> None:
        """Close a connection to a former leader once it has no upstream. That node may have been cut off, and
        TCP would still be backing off if it leads again."""
        if connection.node != self._leader and not connection.upstreams:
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
