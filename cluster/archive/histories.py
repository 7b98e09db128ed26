"""Finds the places in an archive where a shard's data were replaced by unrelated data.

A shard that loses all its disks and starts again keeps its cluster id, and so its archive. The generations
before and after that belong to different *histories*. The end of either could be what a user wants back.
"""

from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

from azimuth.cluster.archive.catalog import Catalog, Generation
from azimuth.cluster.archive.layout import SegmentHeader
from azimuth.cluster.types import ShardId


class HistoryChange(NamedTuple):
    """The end of one history of a shard, and the beginning of the next."""

    time_ms: int  # the first time of the next history
    shard: ShardId
    last: Generation  # of the history that has ended


def history_changes(catalog: Catalog, shard: ShardId) -> Iterator[HistoryChange]:
    """Yield the changes of history in a shard's archive, oldest first."""
    for earlier, later in pairwise(each for each in catalog.shards[shard] if each.max_ms):
        if is_other_history(shard, earlier, later, catalog.tail_header(earlier), catalog.tail_header(later)):
            yield HistoryChange(max(later.min_ms, earlier.max_ms + 1), shard, earlier)


def is_other_history(
    shard: ShardId,
    earlier: Generation,
    later: Generation,
    before: SegmentHeader | None,
    after: SegmentHeader | None,
) -> bool:
    """Return whether two consecutive generations, whose last segments have the headers `before` and `after`,
    belong to different histories."""
    if before is not None and after is not None and before.history != after.history:
        return True
    # Headers may have no history. A log that is archived from its start again must repeat the earlier times.
    starts_again = later.segments[0].start == 0 and later.min_ms > earlier.max_ms
    return starts_again and (before is None or before.owns_slots(shard))


def may_be_other_copy(shard: ShardId, before: SegmentHeader | None, after: SegmentHeader | None) -> bool:
    """Return whether the owner of the archive changed between two consecutive generations, whose last
    segments have the headers `before` and `after`. After a gap, a copy of the cluster cannot be told from the
    original after a restart of all nodes."""
    if not (before and after and before.copies and after.copies and before.owns_slots(shard)):
        return False
    return all(each.copy_id != before.copies[-1].copy_id for each in after.copies)
