"""Chooses the objects of a shard's archive that no time within the retention period needs."""

from collections.abc import Sequence
from itertools import takewhile

from azimuth.cluster.shard.archive.catalog import Generation


def expired_objects(generations: Sequence[Generation], cutoff_ms: int, current: str = "") -> list[str]:
    """Return the names of the objects that are not needed to restore any time from `cutoff_ms` on.

    `current` is the folder of the generation that is being written, which always keeps a base snapshot. The
    names are in a safe order: whatever is left after an interruption is still restorable.
    """
    names = []
    for generation in generations:
        is_expired = generation.folder != current and 0 < generation.max_ms < cutoff_ms
        is_abandoned = generation.folder < current and not (generation.all_bases and generation.segments)
        if is_expired or is_abandoned:
            names += _before(generation, None)
        elif (offset := _oldest_needed_base(generation, cutoff_ms)) is not None:
            names += _before(generation, offset)
    return names


def _oldest_needed_base(generation: Generation, cutoff_ms: int) -> int | None:
    """Return the offset of the newest base snapshot that precedes the last time mark before `cutoff_ms`."""
    old = takewhile(lambda segment: segment.max_ms < cutoff_ms, generation.segments)
    start = max((segment.start for segment in old if segment.spans), default=-1)
    return max((base.offset for base in generation.bases if base.offset <= start), default=None)


def _before(generation: Generation, offset: int | None) -> list[str]:
    """Return the names of the objects that a base snapshot at `offset` replaces, or of all if it is None."""
    return [
        *(base.name for base in generation.all_bases if offset is None or base.offset < offset),
        *(part.name for part in generation.parts if offset is None or part.offset < offset),
        *(segment.name for segment in generation.segments if offset is None or segment.end <= offset),
    ]
