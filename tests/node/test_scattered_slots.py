"""A node handles each slot range a few times when the owners change, and not again afterwards."""

import cProfile
import pstats

import pytest

from azimuth.cluster.front.commands.cluster import answer
from tests.node.sharded_world import FIRST, SECOND, SECOND_SHARD, with_shards

pytestmark = pytest.mark.nightly

COUNT = 2_000


def calls_in(work):
    """Return the number of function calls that `work` makes."""
    with cProfile.Profile() as profile:
        work()
    return pstats.Stats(profile).total_calls


def move(world, slots):
    moves = world.primary(FIRST).node.moves
    moves.start(slots, SECOND_SHARD)
    world.run_until(lambda: not moves.busy)
    world.run(SECOND)
    assert not moves.last.trouble


def test_move_of_separate_slots_costs_little_for_each_range():
    one, other = with_shards(), with_shards()
    whole = calls_in(lambda: move(one, range(COUNT)))
    scattered = calls_in(lambda: move(other, range(0, 2 * COUNT, 2)))
    assert scattered - whole < 80 * COUNT * len(other.members)


@pytest.mark.parametrize("name", [b"SLOTS", b"SHARDS", b"NODES", b"INFO"])
def test_cluster_command_loops_over_the_ranges_only_after_a_change(name):
    world = with_shards()
    node = world.primary(FIRST).node

    def ask():
        view = {"topology": node.topology, "shard_map": node.shard_map, "node_id": node.node_id}
        return answer([b"CLUSTER", name], protocol=2, **view)

    replies = [ask()]
    move(world, range(0, 2 * COUNT, 2))
    replies.append(ask())
    assert calls_in(ask) < COUNT
    old = world.primary(SECOND_SHARD).id
    world.crash(old)
    world.primary(SECOND_SHARD, but=old)
    world.run(SECOND)
    replies.append(ask())
    assert len(set(replies)) == (2 if name == b"INFO" else 3)
