"""A listing of a log archive: its generations, and which segments connect to which base snapshot."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from contextlib import suppress

from azimuth.cluster.archive.late_segments import without_late_segments
from azimuth.cluster.archive.layout import (
    ARCHIVE_PREFIX,
    Base,
    ClusterInfo,
    Part,
    Segment,
    SegmentHeader,
    archive_folder,
    cluster_object,
    decode_segment_header,
    generation_number,
    key_object,
    parse_name,
    shard_folder,
)
from azimuth.cluster.archive.objects import ArchiveDamaged, ArchiveStore, read_fields
from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.types import Offset, ShardId


class Generation:
    """The objects of one generation of a shard's archive, each kind sorted by offset."""

    def __init__(self, folder: str, objects: Iterable[Segment | Base | Part]) -> None:
        objects = list(objects)
        self.folder = folder
        self.number = generation_number(folder)
        self.segments = sorted(each for each in objects if isinstance(each, Segment))
        self.parts = sorted(each for each in objects if isinstance(each, Part))
        self.all_bases = sorted(each for each in objects if isinstance(each, Base))
        self.initial_slots: list[SlotRange] | None = None  # cached by plan.py
        present = {part.name for part in self.parts}
        self.bases = [  # the complete ones
            base for base in self.all_bases if present.issuperset(map(base.part_name, range(base.parts)))
        ]
        # The segments that reach further than all before them. Others are contained in these.
        self._reaching: list[Segment] = []
        self._chain_starts: list[Offset] = []  # for each of those, where its unbroken chain begins
        for segment in self.segments:
            reached = self._reaching[-1].end if self._reaching else -1
            if segment.end > reached:
                self._chain_starts.append(
                    self._chain_starts[-1] if segment.start <= reached else segment.start
                )
                self._reaching.append(segment)

    @property
    def tail(self) -> Segment | None:
        """The segment that reaches furthest."""
        return self._reaching[-1] if self._reaching else None

    @property
    def min_ms(self) -> int:
        return min((segment.min_ms for segment in self.segments if segment.spans), default=0)

    @property
    def max_ms(self) -> int:
        return max((segment.max_ms for segment in self.segments), default=0)

    def segment_at(self, offset: int) -> Segment | None:
        """Return a segment that contains the byte at `offset`, or None."""
        place = self._place_of(offset)
        return None if place is None else self._reaching[place]

    def base_for(self, offset: Offset) -> Base | None:
        """Return the newest base snapshot from which segments lead to `offset` without a gap, or None."""
        base = next((base for base in reversed(self.bases) if base.offset <= offset), None)
        if base is None or base.offset == offset:
            return base
        place = self._place_of(offset - 1)
        return base if place is not None and self._chain_starts[place] <= base.offset else None

    def describe_missing(self) -> str:
        """Describe what the restore of this generation's end lacks. Returns "" if it lacks nothing."""
        if self.tail is None or self.base_for(self.tail.end) is not None:
            return ""
        if not self.bases:
            return f"{self.folder} has no complete base snapshot"
        end = self._chain_starts[-1]
        start = max([self.bases[-1].offset, *(it.end for it in self._reaching if it.end < end)])
        return f"{self.folder} has no log from offset {start} to {end}"

    def _place_of(self, offset: int) -> int | None:
        place = bisect_right(self._reaching, offset, key=lambda segment: segment.start) - 1
        return place if place >= 0 and offset < self._reaching[place].end else None


def list_generations(store: ArchiveStore, cluster_id: str, shard: str) -> list[Generation]:
    """List the generations of a shard's archive, oldest first."""
    by_folder: dict[str, list[Segment | Base | Part]] = {}
    for name in store.names(shard_folder(cluster_id, shard)):
        if (parsed := parse_name(name)) is not None:
            by_folder.setdefault(parsed.folder, []).append(parsed)
    return [Generation(it, without_late_segments(store, it, by_folder[it])) for it in sorted(by_folder)]


def list_shards(store: ArchiveStore, cluster_id: str) -> list[ShardId]:
    return sorted(ShardId(name) for name in store.folders(archive_folder(cluster_id)) if name.isdecimal())


def list_cluster_ids(store: ArchiveStore) -> list[str]:
    """Return the ids of the clusters that have a log archive in `store`."""
    folders = sorted(store.folders(""))
    return [name.removeprefix(ARCHIVE_PREFIX) for name in folders if name.startswith(ARCHIVE_PREFIX)]


def read_cluster_info(store: ArchiveStore, cluster_id: str) -> ClusterInfo:
    """Read the identity of an archive's cluster. Raises ArchiveDamaged."""
    fields = read_fields(store, cluster_object(cluster_id))
    return ClusterInfo(*(fields[name] for name in ClusterInfo._fields))


class Catalog:
    """A listing of one cluster's archive, and a cache of its segments' headers."""

    def __init__(self, store: ArchiveStore, cluster_id: str) -> None:
        self.store = store
        self.cluster_id = cluster_id
        self._headers: dict[Segment, SegmentHeader] = {}
        self.refresh()

    def refresh(self) -> None:
        """List the store again. Generations whose key was replaced are moved to `undecryptable`."""
        store, cluster_id = self.store, self.cluster_id
        self.shards = {
            shard: list_generations(store, cluster_id, shard) for shard in list_shards(store, cluster_id)
        }
        self.undecryptable: list[str] = []
        with suppress(ArchiveDamaged):
            if key_id := read_fields(store, key_object(cluster_id)).get("id"):
                self._leave_out_other_keys(key_id)

    def _leave_out_other_keys(self, key_id: str) -> None:
        for generations in self.shards.values():
            for generation in list(generations):
                header = self.tail_header(generation)
                if header is not None and header.key_id not in ("", key_id):
                    self.undecryptable.append(generation.folder)
                    generations.remove(generation)

    def tail_header(self, generation: Generation) -> SegmentHeader | None:
        """Return the header of a generation's last segment, or None if there is none or it is unreadable."""
        if generation.tail is not None:
            with suppress(ArchiveDamaged):
                return self.header(generation.tail)
        return None

    def header(self, segment: Segment) -> SegmentHeader:
        """Return the header of `segment`. Raises ArchiveDamaged."""
        if segment not in self._headers:
            self._headers[segment] = decode_segment_header(read_fields(self.store, segment.name))
        return self._headers[segment]

    def spans(self, segment: Segment) -> Iterator[tuple[int, int]]:
        """Yield the first and last time of each span of `segment`. Raises ArchiveDamaged."""
        if segment.spans == 1:
            yield segment.min_ms, segment.max_ms
        elif segment.spans:
            yield from ((span[0].time_ms, span[-1].time_ms) for span in self.header(segment).timeline.spans)
