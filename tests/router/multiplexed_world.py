"""Multiplexed connections between a `WorldRouter` and the nodes of a `World`."""

from types import SimpleNamespace

from azimuth.cluster.front.native.io import Dialed
from tests.router.router_world import WorldRouter
from tests.support.node_world import FrontLane, Member, World


def accept_connections(member: Member, **limits) -> None:
    node = member.node
    own = node.identity_of(member.id)
    node.clients.native_path.upstreams.accept_connections(own, node.clients.tokens, **limits)


class MultiplexingRouter(WorldRouter):
    """A router whose clients share one connection to each primary, if the nodes accept that."""

    def __init__(self, world: World, *, are_accepted: bool = True, **settings) -> None:
        for member in world.members.values():
            if are_accepted and member.id not in world.journal_only:
                accept_connections(member)
        super().__init__(world, **settings)
        self.dialed: list[FrontLane] = []
        self.router.native_path.upstreams.enable_multiplexing(self._dial, self.router.routes.identity_of)

    def _dial(self, node, request, on_done) -> None:
        sockets = []

        def on_data(data: bytes) -> None:
            if sockets:
                sockets[0].put(data)
            else:
                sockets.append(self.router.native_path.core.open_socket(lane.write, lane.close))
                on_done(Dialed(sockets[0].descriptor, None, data))

        def on_closed() -> None:
            sockets[0].reset() if sockets else on_done(None)

        lane = FrontLane(SimpleNamespace(host=self), self.world.members[node], on_data, on_closed)
        lane.write(request)
        self.dialed.append(lane)
