"""Connections to the client ports of other nodes, over which a plain cluster forwards commands."""

import asyncio
import socket
from collections.abc import Callable, Collection
from contextlib import ExitStack
from typing import Final

from azimuth.cluster.access.node_tokens import NodeTokens
from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.engine.protocol import Lane
from azimuth.cluster.front.forwarding.identity import Identify
from azimuth.cluster.front.forwarding.multiplexing import MultiplexedUpstreams
from azimuth.cluster.runtime.net.listener import prepare
from azimuth.cluster.runtime.net.native_sockets import SocketDialer
from azimuth.cluster.runtime.net.resolver import Resolver
from azimuth.cluster.runtime.net.tls_layer import Tls, TlsLayer
from azimuth.cluster.runtime.valkey.connections import LaneLink
from azimuth.cluster.system.security.tls import Identity, Reloaded, identity
from azimuth.cluster.types import Log, NodeId

DIAL_S_MAX: Final = 60.0


class FrontLinks:
    def __init__(
        self,
        topology: Callable[[], Topology],
        own: Identity | None,
        resolver: Resolver,
        loop: asyncio.AbstractEventLoop,
        log: Log,
    ) -> None:
        """Prepare to open connections that forward client commands to other nodes. `own` holds this node's
        TLS certificates, or is None without TLS. Raises ConfigError if the certificates cannot be used."""
        self._topology = topology
        self._resolver = resolver
        self._loop = loop
        self._context = None if own is None else Reloaded(own, own.peer_caller, log)
        self._links: dict[NodeId, dict[LaneLink, None]] = {}
        self._blocked: Collection[NodeId] = ()
        self._dials: set[asyncio.Task[None]] = set()
        self._upstreams: MultiplexedUpstreams | None = None

    def enable_multiplexing(
        self, upstreams: MultiplexedUpstreams, identify: Identify, tokens: NodeTokens
    ) -> None:
        """Let the data thread carry the clients' connections to the leader on one multiplexed connection."""
        self._upstreams = upstreams
        upstreams.enable_multiplexing(SocketDialer(self._open_socket, self._loop), identify, tokens)

    def connect(self, to: NodeId, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        link = LaneLink(on_data, on_closed, self._links.setdefault(to, {}))
        node = self._topology().find(to)
        if node is None or to in self._blocked:
            self._loop.call_soon(link.end)
        else:
            dial = self._loop.create_task(self._dial(link, node))
            self._dials.add(dial)
            dial.add_done_callback(self._dials.discard)
        return link

    async def _dial(self, link: LaneLink, node: NodeSpec) -> None:
        try:
            connection, tls = await asyncio.wait_for(self._open_socket(node.id), DIAL_S_MAX)
            await self._loop.create_connection(
                lambda: link if tls is None else TlsLayer(tls, link), sock=connection
            )
        except OSError:  # includes TLS errors and the timeout
            link.end()

    async def _open_socket(self, to: NodeId) -> tuple[socket.socket, Tls | None]:
        """Connect to a node's client port, and complete the TLS handshake if there is one. Raises OSError."""
        node = self._topology().find(to)
        if node is None or to in self._blocked:
            raise ConnectionRefusedError(f"{to} is unknown or blocked")
        connection = await self._resolver.connect(node.host, node.port)
        with ExitStack() as on_error:
            on_error.callback(connection.close)
            prepare(connection)
            tls = None
            if self._context is not None:
                tls = Tls(self._context(), identity(self._topology().cluster_id, node.id))
                await tls.handshake(connection)
            on_error.pop_all()
        return connection, tls

    def block(self, nodes: Collection[NodeId]) -> None:
        """Close all connections to `nodes` and refuse new ones, for fault injection."""
        self._blocked = nodes
        for node in nodes:
            for link in list(self._links.get(node, ())):
                link.end()
            if self._upstreams is not None:
                self._upstreams.disconnect(node)
