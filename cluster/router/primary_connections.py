"""Opens a router's connections to the primaries, and moves them on when a primary is replaced.

These are the connections on which a follower of a plain cluster forwards commands
(front/engine/forwarding.py). Each belongs to one client, and logs in with that client's credentials.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from azimuth.cluster.engine.protocol import Lane
from azimuth.cluster.front.engine.client_state import Client
from azimuth.cluster.front.engine.forwarding import Guest, LeaderFront, greeting_commands, login_commands
from azimuth.cluster.front.engine.lane import Blocking, ClientLane, PushingLane
from azimuth.cluster.front.engine.node_tokens import ROUTER_TOKEN_PREFIX, farewell_for
from azimuth.cluster.front.engine.work_budget import Turns
from azimuth.cluster.router.host import RouterHost
from azimuth.cluster.router.routing_table import Primary, RoutingTable
from azimuth.cluster.types import NodeId, ShardId

UNREACHABLE_PAUSE_US: Final = 20_000  # between attempts to connect to a primary that cannot be reached


class Link(NamedTuple):
    """One client's lane to a shard's primary."""

    shard: ShardId
    primary: Primary
    front: LeaderFront
    lane: ClientLane
    on_lost: Callable[[], None]


class PrimaryConnections:
    """The factory for all connections that carry clients' commands and subscriptions."""

    def __init__(self, host: RouterHost, routes: RoutingTable, turns: Turns, secret: bytes) -> None:
        """Start without connections. `secret` must be random, and consist of letters and digits."""
        self._host = host
        self._routes = routes
        self._turns = turns
        self._token = ROUTER_TOKEN_PREFIX + secret
        self._farewell = farewell_for(self._token)
        self._links: list[Link] = []  # includes closed ones, until the next `leave_former_primaries`
        self._paused_until_us: dict[NodeId, int] = {}

    def reachable_primary(self, shard: ShardId) -> Primary | None:
        """Return the shard's primary, or None if it has none or a connection to it has just failed."""
        primary = self._routes.primaries.get(shard)
        if primary is None or self._host.now_us() < self._paused_until_us.get(primary.node, 0):
            return None
        return primary

    def front(self, client: Client, node: NodeId, guest: Guest) -> LeaderFront:
        """Return the factory for the client's connections to `node`. `guest` receives their events."""

        def pause() -> None:
            self._paused_until_us[node] = self._host.now_us() + UNREACHABLE_PAUSE_US

        greeting, login = partial(greeting_commands, client, self._token), partial(login_commands, client)
        return LeaderFront(node, self._connect, guest, greeting, pause, self._farewell, login)

    def open_link(
        self,
        client: Client,
        shard: ShardId,
        guest: Guest,
        on_lost: Callable[[], None],
        pushes_to: Blocking | None,
    ) -> Link:
        """Open a lane for the client's commands to the primary of `shard`, which must have one."""
        primary = self._routes.primaries[shard]
        front = self.front(client, primary.node, guest)
        lane = PushingLane(
            engine=front,
            protocol=client.protocol,
            gate=None,
            on_boundary=lambda offset: None,
            on_lost=on_lost,
            call_soon=self._host.call_soon,
            turns=self._turns,
        )
        lane.push_to(pushes_to or client)
        self._links.append(link := Link(shard, primary, front, lane, on_lost))
        return link

    def leave_former_primaries(self) -> None:
        """Give up each lane whose shard now has another primary, or no longer exists."""
        self._links = [link for link in self._links if not link.lane.closed]
        for link in list(self._links):
            primary = self._routes.primaries.get(link.shard)
            is_replaced = primary is not None and primary.node != link.primary.node
            if is_replaced and not link.lane.closed:
                if link.front.is_former_leader or not link.lane.busy:
                    link.on_lost()
                link.front.is_former_leader = True

    def _connect(self, node: NodeId, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        return self._host.connect(self._routes.address_of(node), on_data, on_closed)
