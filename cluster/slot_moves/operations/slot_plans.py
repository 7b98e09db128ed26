"""Chooses the slots that a rebalance moves, by their number or by their size."""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.slot_ranges import count_slots, each_slot, split_ranges
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slots import ranges_of
from azimuth.cluster.types import SLOT_COUNT, ShardId, Slot

# Both are fractions of the mean size of a shard.
LARGE_SLOT: Final = 0.01
IMPROVEMENT_MIN: Final = 0.05  # of the sum of the shards' deviations from the mean


@dataclass(frozen=True, slots=True)
class Planned:
    """A planned move of slots from one shard to another."""

    slots: tuple[SlotRange, ...]
    source: ShardId
    to: ShardId

    @property
    def count(self) -> int:
        return count_slots(self.slots)


def plan_rebalance(owners: ShardMap, without: Collection[ShardId] = ()) -> list[Planned]:
    """Return the moves that give all shards equally many slots while moving the fewest. Shards in `without`
    get no slots."""
    shards = [shard.id for shard in owners.topology.shards]
    receivers = _receivers(shards, without)
    share, more = divmod(SLOT_COUNT, len(receivers))
    owned = {shard: owners.slots_of(shard) for shard in shards}
    # The shards that already own the most slots keep the remainder, one slot each.
    ranked = sorted(receivers, key=lambda shard: (-count_slots(owned[shard]), shard))
    due = {shard: share + (place < more) for place, shard in enumerate(ranked)}
    spare = {shard: split_ranges(owned[shard], due.get(shard, 0))[1] for shard in shards}
    planned = []
    for to in receivers:
        lacks = due[to] - count_slots(owned[to])
        for source in shards:
            if lacks > 0 and spare[source]:
                given, spare[source] = split_ranges(spare[source], lacks)
                lacks -= count_slots(given)
                planned.append(Planned(tuple(given), source, to))
    return planned


def _receivers(shards: list[ShardId], without: Collection[ShardId]) -> list[ShardId]:
    """Return the `shards` that are not in `without`. Raises ConfigError if `without` is invalid."""
    unknown = sorted(set(without) - set(shards))
    if unknown:
        raise ConfigError(f"there is no shard {unknown[0]}; there are {', '.join(shards)}")
    receivers = [shard for shard in shards if shard not in without]
    if not receivers:
        raise ConfigError("--without names every shard, but one must own the slots")
    return receivers


def plan_by_size(owners: ShardMap, without: Collection[ShardId], sizes: Counter[int]) -> list[Planned]:
    """Return the moves that give all shards about equally many bytes, given the `sizes` of the slots. Shards
    in `without` get no slots. Returns no moves if they would improve little."""
    shards = [shard.id for shard in owners.topology.shards]
    receivers = _receivers(shards, without)
    before = {slot: shard for shard in shards for slot in each_slot(owners.slots_of(shard))}
    mean = sizes.total() / len(receivers)
    after = _assign_by_size(before, receivers, sizes)

    def deviation(assignment: Mapping[Slot, ShardId]) -> float:
        loads = _bytes_by_shard(assignment, sizes)
        return sum(abs(loads[shard] - mean) for shard in receivers)

    if deviation(before) - deviation(after) <= IMPROVEMENT_MIN * mean and not any(
        map(owners.slots_of, without)
    ):
        return []
    moves: dict[tuple[ShardId, ShardId], list[Slot]] = {}
    for slot, source in before.items():
        if after[slot] != source:
            moves.setdefault((source, after[slot]), []).append(slot)
    return [Planned(tuple(ranges_of(slots)), *pair) for pair, slots in sorted(moves.items())]


def _bytes_by_shard(assignment: Mapping[Slot, ShardId], sizes: Counter[int]) -> Counter[ShardId]:
    loads = Counter[ShardId]()
    for slot, shard in assignment.items():
        loads[shard] += sizes[slot]
    return loads


def _assign_by_size(
    before: Mapping[Slot, ShardId], receivers: list[ShardId], sizes: Counter[int]
) -> dict[Slot, ShardId]:
    """Return a new owner for each slot. Large slots are placed first, and stay with their owner if they fit.
    Ranges of the other slots then even out the rest."""
    after, loads, mean = dict(before), _bytes_by_shard(before, sizes), sizes.total() / len(receivers)

    def assign(slot: Slot, to: ShardId) -> None:
        loads[after[slot]] -= sizes[slot]
        loads[to] += sizes[slot]
        after[slot] = to

    large, placed = {slot for slot in before if sizes[slot] > LARGE_SLOT * mean}, dict.fromkeys(receivers, 0)
    for slot in sorted(large, key=lambda slot: (-sizes[slot], before[slot] not in placed, slot)):
        if (owner := before[slot]) not in placed or placed[owner] + sizes[slot] > mean:
            assign(slot, min((placed[it], it != owner, loads[it], it) for it in receivers)[-1])
        placed[after[slot]] += sizes[slot]
    # A shard whose large slots exceed the mean leaves less for each of the others.
    largest_first = sorted(placed.values(), reverse=True)
    goal = min((sizes.total() - sum(largest_first[:it])) / (len(placed) - it) for it in range(len(placed)))
    to = min(receivers, key=loads.__getitem__)
    for slot in sorted(before.keys() - large, reverse=True):
        owner = before[slot]
        if owner not in placed or loads[owner] - max(goal, placed[owner]) > LARGE_SLOT * mean:
            if loads[to] >= goal:
                to = min(receivers, key=loads.__getitem__)
            assign(slot, to)
    return after
