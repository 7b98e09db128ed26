"""Reads the shards' logs from the log archive, in the form in which nodes send them."""

from collections.abc import Callable
from functools import partial
from typing import Final

from azimuth.cluster.archive.catalog import Catalog, Generation
from azimuth.cluster.archive.layout import Segment, decode_segment_header
from azimuth.cluster.archive.objects import ArchiveObjectMissing, ArchiveStore, read_object
from azimuth.cluster.archive.plan import find_cut, true_initial_slots
from azimuth.cluster.changes.logs import Cut, LogRun, LogStart, TimePoint
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.shard.stream import extend_crc
from azimuth.cluster.types import ShardId
from azimuth.cluster.wal.encryption import FileKeys

RELISTINGS: Final = 5


class ArchivedLogs:
    """A cluster's archive, which is listed at its first use. The methods block on the store, and raise its
    errors and ArchiveDamaged. `keys` may be a function, which is called when a segment is first read."""

    def __init__(
        self, store: ArchiveStore, cluster_id: str, keys: FileKeys | Callable[[], FileKeys | None] | None
    ) -> None:
        self._store, self._cluster_id, self._keys = store, cluster_id, keys
        self._catalog: Catalog | None = None

    def refresh(self) -> None:
        """List the store again at the next use."""
        self._catalog = None

    def _listed[T](self, read: Callable[[Catalog], T]) -> T:
        """Return `read(catalog)`. A running cluster replaces its last segment, which needs a new listing."""
        for attempt in reversed(range(RELISTINGS)):
            self._catalog = self._catalog or Catalog(self._store, self._cluster_id)
            try:
                return read(self._catalog)
            except ArchiveObjectMissing:
                self.refresh()
                if not attempt:
                    raise
        raise AssertionError("the last attempt returns or raises")

    def shards(self) -> list[ShardId]:
        return self._listed(lambda catalog: list(catalog.shards))

    def cut(self, shard: ShardId, time_ms: int) -> tuple[Cut | None, bool]:
        """Return the place of a restore to `time_ms`, and True. If the archive ends before that time, return
        its last place with a time, and False."""
        return self._listed(partial(_cut, shard, time_ms))

    def beginning(self, shard: ShardId) -> LogStart | None:
        """Return the beginning of the shard's first log, if the archive still has it."""
        return self._listed(partial(_beginning, shard))

    def earliest_ms(self, shard: ShardId) -> int | None:
        """Return the first time from which the shard's archive has no gap, or None if there is none."""

        return self._listed(partial(_earliest_ms, shard))

    def end(self, shard: ShardId) -> int:
        """Return the offset at which the shard's archive ends."""
        generations = self._listed(lambda catalog: catalog.shards.get(shard, []))
        return generations[-1].tail.end if generations and generations[-1].tail else 0

    def read(self, shard: ShardId, after: StreamPoint, origin_id: int) -> LogRun | None:
        """Return the effects from `after` to the end of their segment, or None if the archive lacks them."""
        return self._listed(partial(self._read, shard, after, origin_id))

    def _read(self, shard: ShardId, after: StreamPoint, origin_id: int, catalog: Catalog) -> LogRun | None:
        for generation in reversed(catalog.shards.get(shard, [])):
            if (segment := generation.segment_at(after.offset)) is None:
                continue
            if callable(self._keys):
                self._keys = self._keys()
            fields, body = read_object(self._store, segment.name, self._keys)
            header, effects = decode_segment_header(fields), body[after.offset - segment.start :]
            # A bulk load changes neither the offset nor the checksum, but begins a new generation.
            follows = header.start.index <= after.index or (
                segment.start == after.offset and generation.segment_at(after.offset - 1) is not None
            )
            is_same_log = origin_id in (0, header.origin_id) and after.index < header.end.index
            if follows and is_same_log and extend_crc(after.crc, effects) == header.end.crc:
                points = (point for span in header.timeline.spans for point in span if not point.ends_term)
                times = [TimePoint(point.offset, point.time_ms) for point in points]
                return LogRun(after, header.end, effects, header.changes, times)
        return None


def _cut(shard: ShardId, time_ms: int, catalog: Catalog) -> tuple[Cut | None, bool]:
    generations = catalog.shards.get(shard, [])
    found, is_exact = find_cut(catalog, shard, time_ms) if generations else None, True
    if found is None and generations and 0 < generations[-1].max_ms < time_ms:
        found, is_exact = find_cut(catalog, shard, generations[-1].max_ms), False
    if found is None:
        return None, False
    generation, point = found.generation, found.point
    segment = generation.segment_at(point.offset) or generation.segment_at(point.offset - 1)
    if segment is None:
        return None, False
    # A time mark selects database 0, and a new primary begins with a SELECT.
    start = _start(catalog, shard, generation, segment)._replace(
        record=found.change.record, time_ms=point.time_ms
    )
    return Cut(start, point.offset), is_exact and not found.idle_until_ms


def _beginning(shard: ShardId, catalog: Catalog) -> LogStart | None:
    for generation in catalog.shards.get(shard, [])[:1]:
        for segment in generation.segments[:1]:
            start = _start(catalog, shard, generation, segment)
            if start.is_beginning and not catalog.header(segment).history.number:
                return start
    return None


def _earliest_ms(shard: ShardId, catalog: Catalog) -> int | None:
    for generation in catalog.shards.get(shard, [])[-1:]:
        reached = generation.tail.end if generation.tail else 0
        for segment in reversed(generation.segments):
            reached = min(reached, segment.start) if segment.end >= reached else reached
        first = next((base.offset for base in generation.bases if base.offset >= reached), None)
        for segment in generation.segments if first is not None else ():
            for span in catalog.header(segment).timeline.spans if segment.end >= (first or 0) else ():
                if times := [point.time_ms for point in span if point.offset >= (first or 0)]:
                    return times[0]
    return None


def _start(catalog: Catalog, shard: ShardId, generation: Generation, segment: Segment) -> LogStart:
    header = catalog.header(segment)
    slots = true_initial_slots(catalog, shard, generation, header)
    return LogStart(header.start, header.origin_id, header.changes[0].record, slots)
