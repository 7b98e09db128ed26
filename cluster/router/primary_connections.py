"""Opens a router's connections to the primaries, and leaves them when a primary is replaced.

These are the lanes on which a follower of a plain cluster forwards commands, and which settle their commands
in flight when they are lost (front/settlement/). Each belongs to one client, and logs in with that client's
credentials.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from azimuth.cluster.engine.protocol import Lane
from azimuth.cluster.front.engine.client_errors import call_for
from azimuth.cluster.front.engine.forwarding import Guest, LeaderFront, greeting_commands, login_commands
from azimuth.cluster.front.engine.native_core import UpstreamKind
from azimuth.cluster.front.engine.node_tokens import ROUTER_TOKEN_PREFIX, farewell_for
from azimuth.cluster.front.engine.upstreams import Upstreams
from azimuth.cluster.front.engine.work_budget import Turns
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.front.settlement.forwarding_lane import ForwardingLane
from azimuth.cluster.front.settlement.resumption import Primary
from azimuth.cluster.front.settlement.settler import Settler
from azimuth.cluster.node.clients.pause_detector import PauseDetector
from azimuth.cluster.router.host import RouterHost
from azimuth.cluster.router.routing_table import RoutingTable
from azimuth.cluster.types import NodeId, ShardId

UNREACHABLE_PAUSE_US: Final = 20_000  # between attempts to connect to a primary that cannot be reached
FORMER_PRIMARY_US: Final = 1_000_000  # the wait for its replies to commands that cannot be settled


@dataclass(slots=True, eq=False)
class Link:
    """One client's lane to a shard's primary."""

    session: Session
    shard: ShardId
    primary: Primary
    lane: ForwardingLane
    leave_at_us: int | None = None  # set while its node is not known to be the primary


class _ShardView:
    """The `SettlerHost` for one shard."""

    def __init__(
        self,
        host: RouterHost,
        primary_wait_us: int,
        current_primary: Callable[[], Primary | None],
        known_commit_index: Callable[[], int],
    ) -> None:
        self.now_us, self.call_soon, self.call_later = host.now_us, host.call_soon, host.call_later
        self.primary_wait_us = primary_wait_us
        self.current_primary = current_primary
        self.known_commit_index = known_commit_index


class PrimaryConnections:
    """The factory for all connections that carry clients' commands and subscriptions."""

    def __init__(
        self,
        host: RouterHost,
        routes: RoutingTable,
        turns: Turns,
        pause_detector: PauseDetector,
        *,
        primary_wait_us: int,
        new_secret: Callable[[], bytes],
    ) -> None:
        """Start without connections. `new_secret` must return unpredictable letters and digits."""
        self.upstreams: Upstreams | None = None  # set while the native path forwards commands too
        self._host = host
        self._routes = routes
        self._turns = turns
        self._pause_detector = pause_detector
        self._primary_wait_us = primary_wait_us
        self._new_secret = new_secret
        self._token = ROUTER_TOKEN_PREFIX + new_secret()
        self.farewell = farewell_for(self._token)
        self._settlers: dict[ShardId, Settler] = {}
        self._links: list[Link] = []  # includes closed ones, until the next `leave_former_primaries`
        self._paused_until_us: dict[NodeId, int] = {}

    def reachable_primary(self, shard: ShardId) -> Primary | None:
        """Return the shard's primary. Returns None if it has none, if a connection to it has just failed, or
        if the router has just been paused."""
        primary = self._current_primary(shard)
        if primary is None or self._host.now_us() < self._paused_until_us.get(primary.node, 0):
            return None
        return primary

    def _current_primary(self, shard: ShardId) -> Primary | None:
        return self._routes.primaries.get(shard) if self._pause_detector.may_forward else None

    def front(
        self, session: Session, node: NodeId, guest: Guest, kind: UpstreamKind | None = None
    ) -> LeaderFront:
        """Return the factory for the client's connections to `node`. `guest` receives their events. With
        `kind`, the native path can use the connections too."""

        def pause() -> None:
            self._paused_until_us[node] = self._host.now_us() + UNREACHABLE_PAUSE_US

        return LeaderFront(
            node,
            self.upstreams.to_leader(session, kind, self._connect)
            if self.upstreams is not None and kind is not None
            else self._connect,
            guest,
            partial(greeting_commands, session, self._token),
            pause,
            self.farewell,
            partial(login_commands, session),
            self._routes.identity_of,
        )

    def open_link(self, session: Session, shard: ShardId, guest: Guest, on_lost: Callable[[], None]) -> Link:
        """Open a lane for the client's commands to the primary of `shard`, which must have one."""
        primary = self._routes.primaries[shard]
        lane = ForwardingLane(
            self.front(session, primary.node, guest, UpstreamKind.COMMANDS),
            self._settler(shard),
            protocol=session.protocol,
            on_lost=on_lost,
            pushes_to=session,
            call_soon=self._host.call_soon,
            turns=self._turns,
            returns_blocking=True,
        )
        self._links.append(link := Link(session, shard, primary, lane))
        return link

    def _settler(self, shard: ShardId) -> Settler:
        if shard not in self._settlers:
            primary, index = partial(self._current_primary, shard), partial(self._routes.commit_index, shard)
            view = _ShardView(self._host, self._primary_wait_us, primary, index)
            self._settlers[shard] = Settler(view, self._connect, self._new_secret())
        return self._settlers[shard]

    def _connect(self, node: NodeId, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        return self._host.connect(self._routes.address_of(node), on_data, on_closed)

    def has_commands_in_c(self, session: Session) -> bool:
        return self.upstreams is not None and self.upstreams.has_forwarded(session)

    def leave_former_primaries(self) -> None:
        """Give up the lanes whose shard has another primary, or has long had none. The caller must call this
        after each change of the primaries, and once a second."""
        self._links = [link for link in self._links if not link.lane.closed]
        for link in list(self._links):
            if not link.lane.closed and self._must_leave(link):
                call_for(link.session, link.lane.leave)

    def _must_leave(self, link: Link) -> bool:
        """Update the link's deadline, and return whether to leave it now."""
        primary, lane, now_us = self._routes.primaries.get(link.shard), link.lane, self._host.now_us()
        if primary is not None and lane.is_bound_before(primary.term):
            lane.front.is_former_leader = True  # a node that has lost power has not closed its connections
        if primary is None:
            link.leave_at_us = link.leave_at_us or now_us + self._primary_wait_us
        elif primary.node == link.primary.node and not lane.front.is_former_leader:
            link.leave_at_us = None
        else:
            lane.front.is_former_leader = True
            if lane.can_settle_all or not (lane.busy or self.has_commands_in_c(link.session)):
                return True
            deadline_us = now_us + FORMER_PRIMARY_US
            link.leave_at_us = min(link.leave_at_us or deadline_us, deadline_us)
        return link.leave_at_us is not None and now_us >= link.leave_at_us
