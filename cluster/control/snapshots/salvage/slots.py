"""Decides which shard's copy supplies each slot of a salvaged snapshot.

The copies end at different times, so they may disagree about a slot that moved. The highest epoch names the
owner (shard/routing/slot_ownership.py). If the owner's copy ends before the slot arrived, a copy that has
given the slot away but not yet deleted its keys is better than none.
"""

from collections.abc import Mapping
from functools import reduce
from typing import NamedTuple

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.shard.routing.slot_ownership import Ownership, SlotRecord
from azimuth.cluster.types import SLOT_COUNT, Slot


class SlotPlan(NamedTuple):
    supplied: dict[str, list[Slot]]  # by shard: the slots whose keys are taken from its copy
    doubtful: list[Slot]  # they were moving, so some of their keys may be missing
    uncovered: list[Slot]  # no copy has them


def plan_slots(records: Mapping[str, SlotRecord], topology: Topology | None) -> SlotPlan:
    """Assign the slots to the shards whose copies have the slot `records`.

    Without `topology` there must be one copy, which gets all slots that it has not given away. Raises
    ConfigError if a slot has moved to a shard that the topology lacks.
    """
    newest = reduce(Ownership.merged, (record.ownership for record in records.values()), Ownership())
    if topology is not None:
        for run in newest.runs:
            if run.since.shard not in (*(shard.id for shard in topology.shards), *records):
                raise ConfigError(
                    f"slots have moved to shard {run.since.shard}, which cluster.toml does not list: use a "
                    "newer copy of that file"
                )
    plan = SlotPlan({shard: [] for shard in records}, [], [])
    for slot in map(Slot, range(SLOT_COUNT)):
        since = newest.since(slot)
        first_owner = next(iter(records)) if topology is None else topology.shard_of_slot(slot).id
        owner = first_owner if since is None else since.shard
        if (record := records.get(owner)) is None:
            plan.uncovered.append(slot)
        elif record.ownership.since(slot) != since:  # the owner's copy ends before it got the slot
            givers = [shard for shard, other in records.items() if slot in other.leftovers and shard != owner]
            plan.supplied[owner if _is_incoming(slot, record) or not givers else givers[0]].append(slot)
            plan.doubtful.append(slot)
        elif topology is None and since is None and (_is_incoming(slot, record) or slot in record.leftovers):
            plan.uncovered.append(slot)  # an unfinished move shows that it is another shard's
        else:
            plan.supplied[owner].append(slot)
    return plan


def _is_incoming(slot: Slot, record: SlotRecord) -> bool:
    return record.incoming is not None and slot in record.incoming.slots
