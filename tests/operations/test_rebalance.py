"""A rebalance succeeds only if the nodes report its goal, and calculates with ranges of slots."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations.slot_ranges import split_ranges, subtract_ranges
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slots import ranges_of
from azimuth.cluster.slot_moves.operations import move_slots
from azimuth.cluster.types import SLOT_COUNT
from tests.support.sleep_clock import SleepClock
from tests.support.topologies import make_topology

BOUNDS = st.integers(0, 12) | st.just(SLOT_COUNT - 1)
RANGES = st.lists(
    st.builds(
        lambda first, more: SlotRange(first, min(first + more, SLOT_COUNT - 1)), BOUNDS, st.integers(0, 5)
    ),
    max_size=4,
)


def slots_in(ranges):
    return {slot for first, last in ranges for slot in range(first, last + 1)}


@given(RANGES, RANGES, st.integers(0, 15))
def test_range_operations_agree_with_sets(ranges, removed, count):
    left = sorted(slots_in(ranges) - slots_in(removed))
    assert subtract_ranges(ranges, removed) == ranges_of(left)
    assert split_ranges(ranges_of(left), count) == (ranges_of(left[:count]), ranges_of(left[count:]))


def empty_second_shard(monkeypatch, other_targets):
    """Empty shard 0002. After each move, another command moves slot 0 to the next of `other_targets`."""
    owners = ShardMap(make_topology(shards=2))

    def move(mover, ranges, to, *_):
        owners.learn_slots(owners.ownership.given(sorted(slots_in(ranges)), to))
        if other_targets:
            owners.learn_slots(owners.ownership.given([0], other_targets.pop()))

    monkeypatch.setattr(move_slots.SlotMover, "move", move)
    monkeypatch.setattr(move_slots.SlotMover, "check", Mock())
    monkeypatch.setattr(move_slots.SlotMover, "read_owners", lambda *_: owners)
    monkeypatch.setattr(move_slots, "recorded_rebalance", lambda *_: nullcontext())
    monkeypatch.setattr(move_slots, "_confirm_owners", Mock())
    return move_slots.rebalance_slots(Mock(admin=nullcontext, clock=SleepClock()), ["0002"], 0)


def test_slot_that_arrives_during_a_rebalance_is_moved_too(monkeypatch):
    assert [move.count for move in empty_second_shard(monkeypatch, ["0002"])] == [8192, 1]


@pytest.mark.parametrize(
    ("targets", "message"), [(["0002"] * 9, "still not balanced"), (["0003"], "which cluster.toml lacks")]
)
def test_rebalance_fails_if_its_goal_is_not_reached(monkeypatch, targets, message):
    with pytest.raises(AzimuthError, match=message):
        empty_second_shard(monkeypatch, [*targets])
