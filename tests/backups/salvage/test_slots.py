"""Every slot of a salvaged snapshot comes from exactly one copy, also if it was moving."""

import pytest

from azimuth.cli.snapshot.salvage import _warnings
from azimuth.cluster.az.topology import plan_topology
from azimuth.cluster.backups.commands.salvage.run import Salvaged
from azimuth.cluster.backups.commands.salvage.slots import plan_slots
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


@pytest.mark.parametrize("others", [{}, {"0002": UNAWARE}], ids=["owner lost", "owner stale"])
def test_slot_that_moved_to_a_removed_shard_is_left_out_of_a_partial_snapshot(others):
    """The slot moved from shard 0001 to 0003, and on to 0002 when 0003 was removed."""
    records = {"0001": SlotRecord(1, Ownership().given(SLOT, "0003")), **others}
    with pytest.raises(ConfigError, match=r"slots 5 have moved to shard 0003.*--partial"):
        plan_slots(records, TOPOLOGY)
    plan = plan_slots(records, TOPOLOGY, partial=True)
    assert plan.unlisted == {"0003": [5]} and 5 in plan.uncovered
    assert sorted(sum(plan.supplied.values(), plan.uncovered)) == list(range(SLOT_COUNT))
    warnings = _warnings(Salvaged(None, [], {}, plan, [], knows_layout=True))
    assert any("slots 5 " in text and "shard 0003" in text for text in warnings)


def test_first_owners_in_the_log_override_the_file_unless_they_were_removed():
    record = SlotRecord(1, first_owners=(("0001", (0, 16382)), ("0003", (16383, 16383))))
    plan = plan_slots({"0001": record, "0002": UNAWARE}, TOPOLOGY)
    assert plan.supplied == {"0001": list(range(16383)), "0002": [16383]}
