"""Lists parts of a shard's archive, so that the work of a writer does not grow with the archive's age.

A store lists names in ascending order, and the names in a generation begin with their offset (layout.py). So
a listing can begin at any offset, and a binary search finds the end.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from azimuth.cluster.archive.catalog import Generation
from azimuth.cluster.archive.late_segments import without_late_segments
from azimuth.cluster.archive.layout import (
    Base,
    Part,
    Segment,
    SegmentHeader,
    decode_segment_header,
    parse_name,
    shard_folder,
)
from azimuth.cluster.archive.objects import ArchiveDamaged, ArchiveStore, read_fields

PAGE_NAMES: Final = 1000  # the most that S3 returns for one request

Page = list[Segment | Base | Part]


def generation_folders(store: ArchiveStore, cluster_id: str, shard: str) -> list[str]:
    """Return the folders of a shard's generations, oldest first."""
    folder = shard_folder(cluster_id, shard)
    return [f"{folder}{name}/" for name in sorted(store.folders(folder)) if name.isdecimal()]


def list_pages(store: ArchiveStore, folder: str, offset: int = 0) -> Iterator[tuple[Page, bool]]:
    """Yield the objects of a generation from `offset` on, one request at a time. Each page comes with whether
    it is the last."""
    after = _name_before(folder, offset)
    while True:
        names = store.names_after(folder, after, PAGE_NAMES)
        is_last = len(names) < PAGE_NAMES
        yield [each for each in map(parse_name, names) if each is not None], is_last
        if is_last:
            return
        after = names[-1]


def list_end(store: ArchiveStore, folder: str) -> Generation:
    """List a generation from its newest complete base snapshot on. The result may include earlier objects."""
    page, is_last = next(list_pages(store, folder))
    if is_last:
        return Generation(folder, without_late_segments(store, folder, page))
    if not page:
        return Generation(folder, _list_from(store, folder, 0))
    step = max(1, _offset_of(page[-1]) - _offset_of(page[0]))
    offset = _near_end(store, folder, _offset_of(page[-1]), step)
    while True:
        generation = Generation(folder, _list_from(store, folder, offset))
        bases, segments = generation.bases, generation.segments
        if offset == 0 or (bases and segments and segments[0].start <= bases[-1].offset):
            return generation
        offset, step = max(0, offset - step), 2 * step


def read_tail(store: ArchiveStore, generation: Generation) -> SegmentHeader | None:
    """Return the header of a generation's last segment, or None if there is none or it is unreadable."""
    if generation.tail is not None:
        with suppress(ArchiveDamaged):
            return decode_segment_header(read_fields(store, generation.tail.name))
    return None


def _near_end(store: ArchiveStore, folder: str, offset: int, precision: int) -> int:
    """Return an offset at most `precision` before that of the last object, which is at least `offset`."""

    def has_objects_from(start: int) -> bool:
        names = store.names_after(folder, _name_before(folder, start), 1)
        return any(parse_name(name) is not None for name in names)

    step = precision
    while has_objects_from(offset + step):
        offset, step = offset + step, 2 * step
    while (step := step // 2) >= precision:
        if has_objects_from(offset + step):
            offset += step
    return offset


def _list_from(store: ArchiveStore, folder: str, offset: int) -> Page:
    listed = [each for page, _ in list_pages(store, folder, offset) for each in page]
    return without_late_segments(store, folder, listed)


def _name_before(folder: str, offset: int) -> str:
    return f"{folder}{offset:016d}"


def _offset_of(listed: Segment | Base | Part) -> int:
    return listed.start if isinstance(listed, Segment) else listed.offset
