"""Set operations on slot ranges, whose cost does not depend on the number of slots."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.types import SLOT_COUNT, Slot

ALL_SLOTS: Final = SlotRange(Slot(0), Slot(SLOT_COUNT - 1))


def count_slots(ranges: Iterable[SlotRange]) -> int:
    """Return the number of slots in `ranges`, which must not overlap."""
    return sum(last - first + 1 for first, last in ranges)


def each_slot(ranges: Iterable[SlotRange]) -> Iterator[Slot]:
    """Yield the slots of `ranges` one by one."""
    return (Slot(slot) for first, last in ranges for slot in range(first, last + 1))


def complement_ranges(ranges: Iterable[SlotRange]) -> list[SlotRange]:
    """Return the slots that are in none of `ranges`, as the fewest ranges in ascending order."""
    missing, following = [], 0
    for first, last in [*sorted(ranges), (SLOT_COUNT, SLOT_COUNT)]:
        if first > following:
            missing.append(SlotRange(Slot(following), Slot(first - 1)))
        following = max(following, last + 1)
    return missing


def subtract_ranges(ranges: Iterable[SlotRange], removed: Iterable[SlotRange]) -> list[SlotRange]:
    """Return the slots that are in `ranges` but not in `removed`, as the fewest ranges in ascending order."""
    return complement_ranges([*complement_ranges(ranges), *removed])


def intersect_ranges(ranges: Iterable[SlotRange], others: Iterable[SlotRange]) -> list[SlotRange]:
    """Return the slots that are in both `ranges` and `others`, as the fewest ranges in ascending order."""
    return subtract_ranges(ranges, complement_ranges(others))


def split_ranges(ranges: Sequence[SlotRange], count: int) -> tuple[list[SlotRange], list[SlotRange]]:
    """Return the first `count` slots of the ascending `ranges`, and the other slots."""
    head = []
    for first, last in ranges:
        if count > 0:
            head.append(SlotRange(first, Slot(min(last, first + count - 1))))
        count -= last - first + 1
    return subtract_ranges(head, ()), subtract_ranges(ranges, head)
