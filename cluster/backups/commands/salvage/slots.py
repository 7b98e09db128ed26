"""Decides which shard's copy supplies each slot of a salvaged snapshot.

The copies end at different times, so they may disagree about a slot that moved. The highest epoch names the
owner (shard/routing/slot_ownership.py). If the owner's copy ends before the slot arrived, a copy that has
given the slot away but not yet deleted its keys is better than none.
"""

from collections.abc import Mapping
from functools import reduce
from typing import NamedTuple

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.errors import ConfigError, clipped
from azimuth.cluster.shard.routing.slot_ownership import Ownership, SlotRecord
from azimuth.cluster.shard.routing.slots import ranges_of
from azimuth.cluster.types import SLOT_COUNT, Slot


class SlotPlan(NamedTuple):
    supplied: dict[str, list[Slot]]  # by shard: the slots whose keys are taken from its copy
    doubtful: list[Slot]  # they were moving, so some of their keys may be missing
    uncovered: list[Slot]  # no copy has them
    unlisted: dict[str, list[Slot]]  # uncovered slots by their last known owner, which the topology lacks


def plan_slots(
    records: Mapping[str, SlotRecord], topology: Topology | None, *, partial: bool = False
) -> SlotPlan:
    """Assign the slots to the shards whose copies have the slot `records`.

    Without `topology` there must be one copy, which gets all slots that it has not given away. Raises
    ConfigError if a slot has moved to a shard that the topology lacks, unless `partial` is set. Either the
    topology is outdated then, or that shard was removed and no copy records the slot's next move.
    """
    newest = reduce(Ownership.merged, (record.ownership for record in records.values()), Ownership())
    plan = SlotPlan({shard: [] for shard in records}, [], [], {})
    if topology is not None:
        for first, last, (_, receiver) in newest.runs:
            if receiver not in (*(each.id for each in topology.shards), *records):
                plan.unlisted.setdefault(receiver, []).extend(map(Slot, range(first, last + 1)))
    if plan.unlisted and not partial:
        shard, slots = min(plan.unlisted.items())
        raise ConfigError(
            f"slots {clipped(', '.join(map(str, ranges_of(slots))), 80)} have moved to shard {shard}, which "
            "cluster.toml does not list. If that shard was added later, use a newer copy of the file. If it "
            "was removed, no surviving copy has these slots: leave their keys out with --partial"
        )
    logged = {} if topology is None else _logged_first_owners(records, topology)
    for slot in map(Slot, range(SLOT_COUNT)):
        since = newest.since(slot)
        first_owner = next(iter(records)) if topology is None else topology.shard_of_slot(slot).id
        owner = logged.get(slot, first_owner) if since is None else since.shard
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


def _logged_first_owners(records: Mapping[str, SlotRecord], topology: Topology) -> dict[int, str]:
    """Return the first owner of each slot according to `records`, which override cluster.toml as they do for
    the nodes. Removed shards are left out, because only the file may name the next owners of their slots."""
    listed = {shard.id for shard in topology.shards}
    owners = next((record.first_owners for record in records.values() if record.first_owners), ())
    return {
        slot: shard for shard, (first, last) in owners if shard in listed for slot in range(first, last + 1)
    }


def _is_incoming(slot: Slot, record: SlotRecord) -> bool:
    return record.incoming is not None and slot in record.incoming.slots
