"""Leaves out of a listing the segments that a former owner of the archive stored after a takeover.

An upload that is in flight cannot be cancelled, and its writer may die before it notices the new owner. So
the new owner lists the shard's archive after it has created the owner record, and puts the ends into its
writer record (writer_records.py). A former owner's segment that reaches beyond such an end is *late*. It was
never reported as archived, because a writer checks the owner record after each upload. It expires as usual.

Base snapshots need no such rule, because their offsets are not beyond what their writers have reported.
"""

from bisect import bisect_left
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from azimuth.cluster.archive.layout import (
    Base,
    Part,
    Segment,
    decode_segment_header,
    generation_number,
    record_name,
    writers_folder_of,
)
from azimuth.cluster.archive.objects import (
    ArchiveDamaged,
    ArchiveObjectMissing,
    ArchiveStore,
    Fields,
    read_fields,
)


class Takeover(NamedTuple):
    """The end of a generation at the moment when the copy `copy_id` began to write the shard's archive."""

    generation: int
    offset: int  # 0 if the generation had no segment
    copy_id: int


def without_late_segments(
    store: ArchiveStore, folder: str, listed: Iterable[Segment | Base | Part]
) -> list[Segment | Base | Part]:
    """Return the `listed` objects of the generation in `folder`, except for late segments."""
    _, record = read_newest_record(store, writers_folder_of(folder))
    takeovers = sorted(it for it in takeovers_in(record) if it.generation == generation_number(folder))
    offsets = [it.offset for it in takeovers]

    def is_late(segment: Segment) -> bool:
        place = bisect_left(offsets, segment.end) - 1
        if place < 0 or 0 < offsets[place] < segment.start:  # a writer uploads one segment at a time
            return False
        with suppress(ArchiveDamaged):  # whoever needs the segment reports that
            copies = decode_segment_header(read_fields(store, segment.name)).copies
            return bool(copies) and copies[-1].copy_id < takeovers[place].copy_id
        return False

    return [each for each in listed if not (isinstance(each, Segment) and is_late(each))]


def takeovers_in(record: Fields) -> tuple[Takeover, ...]:
    return tuple(Takeover(*each) for each in record.get("takeovers", ()))


def read_newest_record(store: ArchiveStore, folder: str) -> tuple[int, Fields]:
    """Return the highest number of the records in `folder`, or 0, and that record's fields, or {} if it is
    unreadable."""
    missing = 0
    while (number := max(record_numbers(store, folder), default=0)) > missing:
        try:
            return number, read_fields(store, record_name(folder, number))
        except ArchiveObjectMissing:  # the next record may have replaced it
            missing = number
        except ArchiveDamaged:
            break
    return number, {}


def record_numbers(store: ArchiveStore, folder: str) -> list[int]:
    """Return the ascending numbers of the records in `folder`."""
    names = (name.removeprefix(folder) for name in store.names(folder))
    return sorted(int(name) for name in names if name.isdecimal())
