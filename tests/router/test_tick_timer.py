"""A router ticks rarely, unless something waits for it."""

import pytest

from azimuth.cluster.router.tick_timer import TICK_US, URGENT_TICK_US, TickTimer
from tests.router.router_world import WorldRouter


@pytest.mark.parametrize(
    ("hurried_us", "second_us"), [(1_000, URGENT_TICK_US), (URGENT_TICK_US + 5_000, URGENT_TICK_US + 5_000)]
)
def test_urgent_tick_replaces_the_pending_one(world, hurried_us, second_us):
    host, ticks_us = WorldRouter(world), []
    began_us = host.now_us()
    timer = TickTimer(host, lambda: ticks_us.append(host.now_us() - began_us))
    for _ in range(2):
        host.call_later(hurried_us, timer.hurry)
    world.run(3 * TICK_US)
    assert ticks_us == [0, second_us, second_us + TICK_US, second_us + 2 * TICK_US]
