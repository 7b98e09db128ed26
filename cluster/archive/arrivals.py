"""Finds the slots that an archive wrongly lists as a shard's initial ones.

Before the first owners were logged, a node took them from cluster.toml, which `shard remove` rewrote with the
current owners. A restore would take such slots, without their keys, from a shard that got them only later.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import pairwise

from azimuth.cluster.archive.catalog import Catalog, Generation
from azimuth.cluster.archive.layout import Segment, SegmentHeader
from azimuth.cluster.archive.objects import ArchiveDamaged
from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.shard.routing.slots import parse_slot_range, ranges_of
from azimuth.cluster.types import ShardId, Slot


def true_initial_slots(
    catalog: Catalog, shard: ShardId, generation: Generation, header: SegmentHeader
) -> list[SlotRange]:
    """Return the initial slots in a `header` of `generation`, except for those whose first move proves that
    `shard` was not their first owner."""
    if generation.initial_slots is None:
        ranges = list(map(parse_slot_range, header.initial_slots))
        foreign = {
            it
            for it in _search(catalog, shard, generation.segments)
            if any(low <= it <= high for low, high in ranges)
        }
        if foreign:
            ranges = list(ranges_of({it for low, high in ranges for it in range(low, high + 1)} - foreign))
        generation.initial_slots = ranges
    return generation.initial_slots


def _search(catalog: Catalog, shard: ShardId, segments: Sequence[Segment]) -> Iterator[Slot]:
    """Yield the slots that `segments` show to have had another first owner. A binary search skips segments in
    which no slot has moved."""
    with suppress(ArchiveDamaged):  # a damaged segment must not prevent the restore of an earlier time
        first, last = catalog.header(segments[0]).changes, catalog.header(segments[-1]).changes
        if all(move.before for move in last[-1].record.ownership.news(first[0].record.ownership)):
            return
        for earlier, later in pairwise(first) if len(segments) == 1 else ():
            for move in later.record.ownership.news(earlier.record.ownership):
                if move.before is None and (move.since.shard == shard or move.since.epoch > 1):
                    yield from move.slots
    if middle := len(segments) // 2:
        yield from _search(catalog, shard, segments[:middle])
        yield from _search(catalog, shard, segments[middle:])
