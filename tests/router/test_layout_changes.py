"""Subscriptions and MONITOR at a router when the number of shards changes."""

import pytest

from azimuth.cluster.front.commands.routes import Layout
from azimuth.cluster.types import SLOT_COUNT
from tests.node.sharded_world import with_shards
from tests.router.router_world import SECOND, WorldRouter

pytestmark = pytest.mark.nightly


def spread_slots(routes, shards):
    """Give `routes` a newer layout, in which the first `shards` shards own slots."""
    slots = {f"{number:04}": [(number - 1, number - 1)] for number in range(1, shards)}
    slots[f"{shards:04}"] = [(shards - 1, SLOT_COUNT - 1)]
    routes._update_slots(Layout("", routes.layout.epoch + 1, slots, {}))


@pytest.mark.parametrize(
    ("command", "is_disconnected"),
    [
        ("MONITOR", True),
        ("SUBSCRIBE __keyevent@0__:set", True),
        ("SUBSCRIBE news", False),
    ],
)
def test_client_that_would_miss_a_new_shard_is_disconnected(command, is_disconnected):
    world = with_shards(2)
    router = WorldRouter(world)
    spread_slots(router.router.routes, 1)
    world.run(SECOND)
    client = router.client()
    client.call(*command.split())
    world.run(SECOND)
    assert not client.closed
    spread_slots(router.router.routes, 2)
    world.run(SECOND)
    assert client.closed == is_disconnected
