"""A zone that recovers gets its share of primaries back once, and deliberately moved primaries stay."""

from collections.abc import Callable

import pytest

from azimuth.cluster.shard.routing.slots import key_slot
from tests.node.sharded_world import key_of
from tests.support.node_world import World

pytestmark = pytest.mark.nightly  # tests/az/test_balance.py tests the rule itself

SECOND = 1_000_000


class Returning(World):
    primaries_return_after_us = 2 * SECOND


def zones(world: World) -> list[str]:
    return sorted(world.topology.node(world.primary(shard.id).id).az for shard in world.topology.shards)


def is_even(world: World) -> Callable[[], bool]:
    return lambda: zones(world) == ["az-a", "az-b", "az-c"]


def terms(world: World) -> list[int]:
    return [world.primary(shard.id).node.raft.term for shard in world.topology.shards]


def test_a_zone_that_comes_back_gets_its_primary_back() -> None:
    world = Returning(seed=1, shards=3)
    world.run_until(is_even(world))  # regardless of which node was elected first
    lost = [node.id for node in world.topology.nodes_in(world.topology.azs[0])]
    for node in lost:
        world.crash(node)
    world.run(2 * SECOND)
    assert "az-a" not in zones(world)
    for node in lost:
        world.start(node)
    world.run(SECOND)
    assert "az-a" not in zones(world), "the zone may fail again at once"
    world.run_until(is_even(world))
    before = terms(world)
    world.run(5 * SECOND)
    assert terms(world) == before, "leadership keeps moving"


@pytest.mark.parametrize(("source", "target"), [("0001", "0002"), ("0002", "0001")])
def test_primary_returns_only_after_a_slot_move(source, target):
    world = Returning(seed=1, shards=3)
    world.run_until(is_even(world))
    world.crash(lost := world.primary("0001").id)
    world.run(2 * SECOND)
    world.client(world.primary(source)).call("SET", key := key_of(world, source), "x" * 100)
    export = world.primary(source).node.moves.start({key_slot(key.encode())}, target, bytes_per_s=1)
    world.start(lost)
    world.run(6 * SECOND)
    assert not is_even(world)() and export.cancel()
    world.run_until(is_even(world))


def test_deliberately_moved_primary_stays() -> None:
    world = Returning(seed=2, shards=3)
    world.run_until(is_even(world))
    world.run(3 * SECOND)
    old = world.primary("0001").node
    to = next(node.id for node in old.shard.nodes if node.id != old.node_id)
    old.transfer(to)
    world.run(5 * SECOND)
    assert world.primary("0001").id == to
    assert len(set(zones(world))) == 2
