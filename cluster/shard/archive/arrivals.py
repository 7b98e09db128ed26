"""Finds the slots that an archive wrongly lists as a shard's initial ones.

Before the first owners were logged, a node took them from cluster.toml, which `shard remove` rewrote with the
current owners. A restore would take such slots, without their keys, from a shard that got them only later.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import pairwise

from azimuth.cluster.shard.archive.catalog import Catalog, Generation
from azimuth.cluster.shard.archive.layout import Segment
from azimuth.cluster.shard.archive.objects import ArchiveDamaged
from azimuth.cluster.types import ShardId, Slot


def foreign_slots(catalog: Catalog, shard: ShardId, generation: Generation) -> frozenset[Slot]:
    """Return the slots whose first move in the log of `shard` proves that it was not their first owner."""
    if generation.foreign_slots is None:
        generation.foreign_slots = frozenset(_search(catalog, shard, generation.segments))
    return generation.foreign_slots


def _search(catalog: Catalog, shard: ShardId, segments: Sequence[Segment]) -> Iterator[Slot]:
    """Yield the foreign slots of `segments`. A binary search skips those in which no slot has moved."""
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
