"""Enforce the network rules on a node's client port."""

import asyncio
import ipaddress
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from azimuth.cluster.node import Node
from azimuth.cluster.runtime.net.listener import Listener
from azimuth.cluster.runtime.net.resolver import Resolver
from azimuth.cluster.system.security.allowlist import Admitted, checked_network

CATCH_UP_S: Final = 2.0  # a node that has reached no current peer by then has no majority, and serves no data
CATCH_UP_POLL_S: Final = 0.01
ASK_EVERY: Final = 10  # polls
RESOLVE_S: Final = 2.0


class NetworkRules:
    """The hosts that may connect to this node as clients.

    In a plain cluster these include the nodes' own hosts, because followers forward commands to the leader's
    client port.
    """

    def __init__(self, node: Node, resolver: Resolver, *, plain: bool) -> None:
        self._node = node
        self._resolver = resolver
        self._plain = plain
        self._allow: Sequence[str] | None = None
        self._node_addresses: dict[str, list[str]] = {}  # by host
        self._admitted = Admitted(None)

    def admits(self, host: str) -> bool:
        """Return whether a client at the IP address `host` may connect, and log a refusal."""
        is_admitted = host in self._admitted
        if not is_admitted:
            self._node.log.warning("client_refused", host=host, reason="its network is not allowed")
        return is_admitted

    def set_allowed(self, allow: Sequence[str] | None) -> None:
        """Replace the allowed networks, and disconnect the clients outside them. None allows all."""
        if allow != self._allow:
            self._allow = allow
            self._enforce()

    def _enforce(self) -> None:
        nodes = [address for addresses in self._node_addresses.values() for address in addresses]
        self._admitted = Admitted(None if self._allow is None else [*self._allow, *nodes])
        self._node.clients.disconnect_hosts(lambda host: host not in self._admitted)

    async def run(self, listener: Listener) -> None:
        """Start accepting clients once the rules are current, then keep the nodes' addresses up to date.

        The caller must have paused `listener`. Clients wait in its backlog meanwhile, so a rule that was
        added while this node was down applies to the first client already.
        """
        if ipaddress.ip_address(listener.host.partition("%")[0]).is_loopback:  # no rule can apply
            listener.resume()
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(CATCH_UP_S):
                await asyncio.gather(self._catch_up(), *([self._resolve_nodes()] if self._plain else []))
        listener.resume()
        while self._plain:
            await self._resolve_nodes()
            await asyncio.sleep(RESOLVE_S)

    async def _catch_up(self) -> None:
        settings, polls = self._node.cluster_settings, 0
        while not settings.is_current:
            if polls % ASK_EVERY == 0:
                settings.ask_peers()
            polls += 1
            await asyncio.sleep(CATCH_UP_POLL_S)

    async def _resolve_nodes(self) -> None:
        """Look up the addresses of the nodes' hosts. A host that cannot be resolved keeps its addresses."""
        hosts = sorted({node.host for node in self._node.topology.nodes})
        addresses = dict(zip(hosts, await asyncio.gather(*map(self._addresses_of, hosts)), strict=True))
        if addresses != self._node_addresses:
            self._node_addresses = addresses
            self._enforce()

    async def _addresses_of(self, host: str) -> list[str]:
        try:
            found = await self._resolver.addresses(host)
        except OSError:
            return []
        return sorted({checked_network(address.partition("%")[0]) for address in found})
