"""Tests of slot ownership against a reference implementation: a dictionary by slot."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slot_ownership import (
    Incoming,
    MoveId,
    Ownership,
    Since,
    SlotRecord,
    decode_ownership,
    decode_record,
)
from azimuth.cluster.types import SLOT_COUNT, ShardId, Slot, Term
from tests.support.topologies import make_topology

Moves = list[tuple[int, int, str]]
SHARDS = ("0001", "0002", "0003")

# The ranges are close together, so that they overlap.
MOVES: st.SearchStrategy[Moves] = st.lists(
    st.tuples(st.integers(0, 30), st.integers(0, 8), st.sampled_from(SHARDS)), max_size=12
)


def moved(moves: Moves) -> tuple[Ownership, dict[int, Since]]:
    ownership, reference = Ownership(), dict[int, Since]()
    for first, more, shard in moves:
        slots = range(first, first + more + 1)
        ownership = ownership.given(map(Slot, slots), ShardId(shard))
        for slot in slots:
            reference[slot] = Since(reference[slot].epoch + 1 if slot in reference else 1, ShardId(shard))
    return ownership, reference


@given(MOVES, MOVES)
def test_two_nodes_that_know_different_moves_agree_on_the_newest(ours: Moves, theirs: Moves) -> None:
    (a, a_reference), (b, b_reference) = moved(ours), moved(theirs)
    both = a.merged(b)
    for slot in range(45):
        known = [reference[slot] for reference in (a_reference, b_reference) if slot in reference]
        assert both.since(Slot(slot)) == (max(known) if known else None)
    assert both == b.merged(a)
    assert both.digest == b.merged(a).digest
    assert both.merged(a) is both and both.merged(b) is both
    assert decode_ownership(both.encode()) == both


@given(MOVES, MOVES)
def test_changes_are_the_slots_that_are_missing_or_older_in_the_other_map(ours: Moves, theirs: Moves) -> None:
    (a, a_reference), (b, b_reference) = moved(ours), moved(theirs)
    changes = {slot: (change.since, change.before) for change in a.news(b) for slot in change.slots}
    assert changes == {
        slot: (since, b_reference.get(slot))
        for slot, since in a_reference.items()
        if slot not in b_reference or since > b_reference[slot]
    }


@given(MOVES)
@settings(max_examples=25)
def test_every_slot_is_in_the_ranges_of_its_owner_and_no_other(moves: Moves) -> None:
    topology = make_topology(shards=3, replicas=0, azs=("a", "b", "c"))
    shard_map = ShardMap(topology)
    shard_map.learn_slots(moved(moves)[0])
    owners = {
        slot: shard.id
        for shard in topology.shards
        for first, last in shard_map.slots_of(shard.id)
        for slot in range(first, last + 1)
    }
    assert (
        len(owners)
        == SLOT_COUNT
        == sum(last - first + 1 for shard in topology.shards for first, last in shard_map.slots_of(shard.id))
    )
    assert all(shard_map.owner(Slot(slot)) == owner for slot, owner in owners.items())


def test_slot_record_round_trips() -> None:
    move = MoveId(ShardId("0002"), Term(7), 99)
    slots = frozenset(map(Slot, (1, 2, 3, 9)))
    record = SlotRecord(5, moved([(3, 4, "0001")])[0], Incoming(move, slots), frozenset({Slot(77)}))
    assert decode_record(record.encode()) == record
    assert decode_record(SlotRecord().encode()) == SlotRecord()


@pytest.mark.parametrize(
    "data", [b"", b"x", b"\x91\x01", b"\x91\x94\x05\x04\x01\xa41234", b"\x95\x02\x01\xc0\xc0\x90"]
)
def test_malformed_data_is_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match="not a record"):
        decode_ownership(data)
    with pytest.raises(ValueError, match="not a record"):
        decode_record(data)
