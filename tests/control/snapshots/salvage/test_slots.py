"""Every slot of a salvaged snapshot comes from exactly one copy, also if it was moving."""

import pytest

from azimuth.cluster.az.topology import plan_topology
from azimuth.cluster.control.snapshots.salvage.slots import plan_slots
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.shard.routing.slot_ownership import Incoming, MoveId, Ownership, SlotRecord
from azimuth.cluster.types import SLOT_COUNT

TOPOLOGY = plan_topology(
    name="t",
    cluster_id="0123abcd",
    shards=2,
    replicas=2,
    azs=["a", "b", "c"],
    host="127.0.0.1",
    base_port=21000,
)
SLOT = frozenset({5})  # moves from shard 0001 to shard 0002
MOVED = Ownership().given(SLOT, "0002")
UNAWARE, RECEIVING = SlotRecord(), SlotRecord(1, incoming=Incoming(MoveId("0001", 1, 1), SLOT))
DONE, GIVEN = SlotRecord(2, MOVED), SlotRecord(1, MOVED, leftovers=SLOT)


@pytest.mark.parametrize(
    ("source", "target", "supplier", "is_doubtful"),
    [
        (UNAWARE, RECEIVING, "0001", False),
        (UNAWARE, DONE, "0002", False),
        (GIVEN, DONE, "0002", False),
        (GIVEN, RECEIVING, "0002", True),
        (GIVEN, UNAWARE, "0001", True),
        (DONE, UNAWARE, "0002", True),
    ],
)
def test_moving_slot_has_one_supplier(source, target, supplier, is_doubtful):
    plan = plan_slots({"0001": source, "0002": target}, TOPOLOGY)
    assert sorted(plan.supplied["0001"] + plan.supplied["0002"]) == list(range(SLOT_COUNT))
    assert 5 in plan.supplied[supplier] and plan.doubtful == [5] * is_doubtful and not plan.uncovered


def test_slots_of_a_missing_shard_are_uncovered():
    assert plan_slots({"0001": GIVEN}, TOPOLOGY).uncovered == [5, *range(8192, SLOT_COUNT)]
    assert plan_slots({"0001": GIVEN}, None).uncovered == [5]
    assert plan_slots({"0002": RECEIVING}, None).uncovered == [5]


def test_outdated_topology_is_refused():
    with pytest.raises(ConfigError, match="shard 0003"):
        plan_slots({"0001": SlotRecord(1, Ownership().given(SLOT, "0003"))}, TOPOLOGY)
