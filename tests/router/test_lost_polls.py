"""A router replaces a connection on which a poll was lost, and keeps one whose node is only slow."""

from azimuth.cluster.router.poller import PROBE_US, REPORT_GRACE_US
from tests.router.router_world import MOMENT, SECOND, WorldRouter, paused, unreplicated_world


class RecordingRouter(WorldRouter):
    """A router that keeps the connections that it has opened, and can lose the replies on them."""

    def __init__(self, world):
        self.lanes, self.silent, self.closed = [], [], []
        super().__init__(world)

    def connect(self, address, on_data, on_closed):
        def close():
            self.closed.append(lane)
            close_lane()

        lane = super().connect(address, lambda data: lane in self.silent or on_data(data), on_closed)
        close_lane, lane.close = lane.close, close
        self.lanes.append(lane)
        return lane

    @property
    def open_lanes(self):
        return [lane for lane in self.lanes if lane not in self.closed]


def test_silent_connection_is_replaced_once_its_node_answers_on_another():
    world = unreplicated_world()
    router = RecordingRouter(world)
    router.silent = router.open_lanes
    world.run(PROBE_US + REPORT_GRACE_US + 5 * MOMENT)
    assert len(router.open_lanes) == 2 and not set(router.open_lanes) & set(router.silent)
    assert router.router.has_all_primaries


def test_connection_to_a_paused_node_is_kept_and_its_probes_are_closed():
    world = unreplicated_world()
    router = RecordingRouter(world)
    before = router.open_lanes
    with paused(world, "0001"):
        world.run(2 * SECOND)
        assert len(router.open_lanes) == len(before) + 1
    world.run(2 * SECOND)
    assert router.open_lanes == before
