"""Clients may exceed their budget while the process has free memory, and only then."""

import errno
import os
import sys
from unittest.mock import Mock

import pytest

from azimuth.cluster.front.clients.memory_budget import STALL_S, Headroom, MemoryBudget
from azimuth.cluster.front.rules.effect_guards import EFFECT_BYTES_MAX
from azimuth.cluster.front.session.memory_usage import memory_usage
from azimuth.cluster.runtime.memory import connections, headroom
from azimuth.cluster.runtime.memory.limits import MemoryPool
from azimuth.cluster.shard.batcher import ENTRY_BYTES_MAX
from tests.support.client_budgets import BUDGET, SlowReader, charge, prepare, request_values
from tests.support.node_world import World

SECOND, KB, MB = 1_000_000, 1 << 10, 1 << 20


def give(world: World, total_bytes: int, other_bytes: int = 0) -> MemoryBudget:
    """Give the primary `total_bytes` of headroom, of which its clients and `other_bytes` are in use."""
    budget = world.primary().node.clients.memory_budget
    budget.use_headroom(lambda: Headroom(total_bytes - budget.held_bytes - other_bytes, total_bytes))
    world.run(1000)
    return budget


@pytest.mark.parametrize("limit", ["memory", "ceiling"])
def test_slow_readers_beyond_the_budget_stay_until_they_reach_another_limit(limit) -> None:
    world = prepare(World())
    budget = give(world, 20 * BUDGET)
    for _ in range(6):
        request_values(SlowReader(world, world.primary()), 6)
    world.run((STALL_S + 2) * SECOND)
    assert budget.held_bytes > 3 * BUDGET and not budget.evicted and not budget.flow.is_short
    if limit == "ceiling":
        budget.ceiling_bytes = 4 * BUDGET
    give(world, (3 if limit == "memory" else 20) * BUDGET)
    assert budget.evicted == 5


def test_client_that_waits_for_memory_is_stalled_if_it_leaves_its_output_unread() -> None:
    world = prepare(World())
    request_values(reader := SlowReader(world, world.primary()), 1)
    world.run(SECOND)
    reader.session.set_backpressure(False)
    reader.session.pipeline.awaits_memory = True
    assert not memory_usage(reader.session).waits_for_node
    reader.read(len(reader.raw))
    assert memory_usage(reader.session).waits_for_node


def test_limits_on_writes_and_cached_scripts_follow_the_headroom() -> None:
    world = World()
    node = world.primary().node
    node.clients.memory_budget.bytes_max = 64 * MB
    for total_bytes, expected in (
        (400 * MB, (ENTRY_BYTES_MAX, EFFECT_BYTES_MAX, 200 * MB)),
        (100 * MB, (24 * MB, 16 * MB, 64 * MB)),
    ):
        flow = give(world, total_bytes).flow
        assert (
            node.replica.batcher.entry_bytes_max(),
            flow.effect_bytes_max,
            node.script_cache._budget_bytes(),
        ) == expected


def test_connections_beyond_the_budget_are_refused_or_closed_only_without_headroom(monkeypatch) -> None:
    monkeypatch.setattr(connections, "SESSION_BYTES", 1600 * KB)  # nine fit into the budget
    world = World()
    charge(world, 16 * MB, Mock())
    limit = world.primary().node.clients.connection_limit
    give(world, 100 * MB)
    clients = [world.client(world.primary()) for _ in range(20)]
    assert not limit.check("10.0.0.1")
    assert not give(world, 25 * MB, other_bytes=24 * MB).evicted
    assert "add memory" in limit.check("10.0.0.1")
    assert give(world, 25 * MB, other_bytes=25 * MB + KB).evicted == 5
    assert [client.call("PING") for client in clients[:15]] == [b"PONG"] * 15
    assert give(world, 25 * MB, other_bytes=26 * MB).evicted == 8, "they cost more than was estimated"
    assert give(world, 25 * MB, other_bytes=50 * MB).evicted == 11, "those within the budget stay"


def test_streams_within_the_budget_stay_while_further_ones_arrive(monkeypatch) -> None:
    monkeypatch.setattr(connections, "SESSION_BYTES", 900 * KB)  # 17 streams fit into the budget
    monkeypatch.setattr(connections, "EVENT_LOOP_TLS_BYTES", 700 * KB)  # but only ten sockets
    world, native_path = World(), Mock()
    native_path.upstreams.count_accepted_streams.return_value = 40
    charge(world, 16 * MB, Mock(), native_path=native_path)
    give(world, 100 * MB)
    clients = [world.client(world.primary()) for _ in range(15)]
    assert not give(world, 0, other_bytes=50 * MB).evicted
    assert not world.primary().node.clients.connection_limit.check("10.0.0.1")
    give(world, 100 * MB)
    clients += [world.client(world.primary()) for _ in range(10)]
    assert give(world, 0, other_bytes=50 * MB).evicted == len(clients) - 17


def test_headroom_follows_the_process_its_engine_and_other_programs(monkeypatch) -> None:
    sizes, pools, clock = (
        {os.getpid(): 50 * MB, -1: 0},
        [MemoryPool("", 4000 * MB, 3000 * MB)],
        Mock(return_value=0),
    )
    monkeypatch.setattr(headroom, "anonymous_bytes", sizes.__getitem__)
    monkeypatch.setattr(headroom, "memory_pools", lambda: pools)
    monkeypatch.setattr(headroom, "now_us", clock)
    monitor = headroom.HeadroomMonitor(lambda pools: 500 * MB, lambda: -1)
    assert monitor.measure() == (400 * MB, 400 * MB)
    sizes.update({os.getpid(): 80 * MB, -1: 100 * MB})
    assert monitor.measure() == (270 * MB, 300 * MB)
    pools[0], clock.return_value = MemoryPool("", 4000 * MB, 20 * MB), headroom.BUSY_REFRESH_US
    assert monitor.measure() == (0, 30 * MB)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_process_without_a_free_descriptor_has_no_headroom(monkeypatch) -> None:
    monitor = headroom.HeadroomMonitor()
    with monkeypatch.context() as patch:
        patch.setattr("builtins.open", Mock(side_effect=OSError(errno.EMFILE, "too many files")))
        assert monitor.measure() == (0, 0)
    assert monitor.measure() != (0, 0)
