"""The `ClusterView` of a router, whose forwarder follows the nodes' reports."""

from collections import Counter
from collections.abc import Callable, Mapping
from random import Random

from azimuth.cluster.access.node_tokens import ROUTER_TOKEN_PREFIX
from azimuth.cluster.engine.protocol import Lane
from azimuth.cluster.forwarder.resumption import Primary
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.router.host import RouterHost
from azimuth.cluster.router.routing_table import RoutingTable
from azimuth.cluster.types import NodeId, ShardId, Subscribers

HOLDS_SHARED_STATE = False


class RouterView:
    """The routing table, as the router's `Forwarder` needs it."""

    own_node = None

    def __init__(
        self,
        host: RouterHost,
        routes: RoutingTable,
        primary_wait_us: int,
        rng: Random,
        ticket_for: Callable[[Session, NodeId], bytes],
    ) -> None:
        """Draw the router's token from `rng`, which must be unpredictable."""
        self.primary_wait_us = self.settlement_wait_us = self.reply_wait_us = primary_wait_us
        self.commit_index = routes.commit_index
        self.identity_of = routes.identity_of
        self.ticket_for = ticket_for
        # For the clients' connections whose I/O Python does:
        self.own_bytes = Counter[NodeId]()  # received from each node
        self.on_own_data = Subscribers[[NodeId]]()  # notified before the data are used
        self._host = host
        self._routes = routes
        self._rng = rng
        self.token = ROUTER_TOKEN_PREFIX + self.new_secret()

    @property
    def primaries(self) -> Mapping[ShardId, Primary]:
        return self._routes.primaries

    @property
    def shards(self) -> list[ShardId]:
        return self._routes.shards

    @property
    def first_shard(self) -> ShardId:
        return self._routes.owner(None)

    def has_failed(self, node: NodeId) -> bool:
        return all(report.node != node for report in self._routes.reports.values())

    def is_alive(self, node: NodeId, since_us: int) -> bool:
        return any(report.node == node and not report.is_primary for report in self._routes.reports.values())

    def may_have_restarted(self, node: NodeId, since_us: int) -> bool:
        return self._routes.lost_us.get(node, 0) > since_us  # a restart ends the polls' connection

    def connect(self, node: NodeId, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        def on_node_data(data: bytes) -> None:
            self.own_bytes[node] += len(data)
            self.on_own_data.notify(node)
            on_data(data)

        return self._host.connect(self._routes.address_of(node), on_node_data, on_closed)

    def new_secret(self) -> bytes:
        return self._rng.randbytes(16).hex().encode()
