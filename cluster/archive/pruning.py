"""Deletes the objects of a shard's archive that no time within the retention period needs.

The last restorable time of each history is kept at any age, and so is its last time with complete data. A
restore needs all shards, so each shard also keeps these times of the others. The same holds if another copy
of the cluster may have begun the next generation. A conflict record (writer_records.py) keeps all earlier
times.

A generation is listed from its beginning, and only up to the first segment that has not expired. The work is
divided into steps of one request, so that the log can be archived in between.
"""

from collections.abc import Callable, Iterator
from itertools import takewhile

from azimuth.cluster.archive.catalog import Generation, list_shards
from azimuth.cluster.archive.histories import is_other_history, may_be_other_copy
from azimuth.cluster.archive.layout import Base, Segment, SegmentHeader
from azimuth.cluster.archive.objects import ArchiveStore
from azimuth.cluster.archive.pages import Page, generation_folders, list_end, list_pages, read_tail
from azimuth.cluster.archive.writer_records import list_conflicts


class KeptTimes:
    """The periods of a cluster's archive that never expire."""

    def __init__(self, store: ArchiveStore, cluster_id: str, margin_ms: int) -> None:
        """Prepare the search. Each period reaches `margin_ms` before and after the end of a history."""
        self._store = store
        self._margin_ms = margin_ms
        self._times_ms: list[int] = []
        self._conflicts_ms: list[int] = []
        self.search = self._search(cluster_id)  # must be exhausted first; yields after each generation

    def _search(self, cluster_id: str) -> Iterator[None]:
        self._conflicts_ms = list_conflicts(self._store, cluster_id)
        for shard in list_shards(self._store, cluster_id):
            later: tuple[Generation, SegmentHeader] | None = None
            needs_end = True
            for folder in reversed(generation_folders(self._store, cluster_id, shard)):
                generation = list_end(self._store, folder)
                if (header := read_tail(self._store, generation)) is None:
                    self._times_ms.append(generation.max_ms)  # its history is unknown
                elif generation.max_ms:
                    needs_end |= later is not None and (
                        is_other_history(shard, generation, later[0], header, later[1])
                        or may_be_other_copy(shard, header, later[1])
                    )
                    needs_end = (
                        needs_end
                        and header.owns_slots(shard)
                        and not self._maybe_keep_end(generation, header)
                    )
                    later = generation, header
                yield

    def _maybe_keep_end(self, generation: Generation, header: SegmentHeader) -> bool:
        """Keep the last restorable and the last complete time of a generation that ends with `header`.
        Returns False if it has no such time, so that the previous generation is needed."""
        restorable = (it for it in reversed(generation.segments) if it.spans and generation.base_for(it.end))
        if (last := next(restorable, None)) is None:
            return False
        incomplete = list(takewhile(lambda change: change.reason, reversed(header.incomplete)))
        complete_ms = incomplete[-1].after_ms if incomplete else last.max_ms
        self._times_ms += [last.max_ms, complete_ms]
        return complete_ms > 0

    def needed_objects(self, generation: Generation) -> set[str]:
        """Return the names of the objects in `generation` that the kept periods need."""
        needed = set[str]()
        periods = [(it, it) for it in self._times_ms] + [(0, it) for it in self._conflicts_ms[-1:]]
        for from_ms, until_ms in periods:
            first_ms, last_ms = from_ms - self._margin_ms, until_ms + self._margin_ms
            within = [
                it
                for it in generation.segments
                if it.spans and first_ms <= it.max_ms and it.min_ms <= last_ms
            ]
            if within:
                start = max((it.offset for it in generation.bases if it.offset <= within[0].start), default=0)
                needed |= {*_before(generation, max(it.end for it in within))} - {*_before(generation, start)}
        return needed


def prune_generation(
    store: ArchiveStore,
    folder: str,
    cutoff_ms: int,
    current: str,
    delete: Callable[[list[str]], int],
    kept: KeptTimes,
) -> Iterator[None]:
    """Delete the objects in `folder` that are not needed to restore any time from `cutoff_ms` on, or a `kept`
    one. Yields after each request.

    `current` is the folder of the generation that is being written, which always keeps a base snapshot, or
    "". Whatever is left after an interruption is still restorable. `delete(names)` deletes the first of
    `names`, and returns their number.
    """
    listed: Page = []
    for page, is_last in list_pages(store, folder):
        listed += page
        is_done = is_last or any(isinstance(each, Segment) and each.max_ms >= cutoff_ms for each in page)
        if is_done or any(isinstance(each, Base) for each in page):
            generation = Generation(folder, listed)
            if expired := _expired_objects(generation, cutoff_ms, current, is_whole=is_last):
                yield from kept.search
                needed = kept.needed_objects(generation) if generation.all_bases else set()
                expired = [name for name in expired if name not in needed]
            deleted = set(expired)
            listed = [each for each in listed if each.name not in deleted]
            while expired:
                del expired[: delete(expired)]
                yield
        if is_done:
            return
        yield


def _expired_objects(generation: Generation, cutoff_ms: int, current: str, *, is_whole: bool) -> list[str]:
    """Return the names of a generation's expired objects. `is_whole` is False if only its beginning has been
    listed."""
    is_expired = generation.folder != current and 0 < generation.max_ms < cutoff_ms
    is_abandoned = generation.folder < current and not (generation.all_bases and generation.segments)
    if is_whole and (is_expired or is_abandoned):
        return _before(generation, None)
    offset = _oldest_needed_base(generation, cutoff_ms)
    return [] if offset is None else _before(generation, offset)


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
