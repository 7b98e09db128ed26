"""Chooses what to restore for a time: a position in each shard's log, and the slots to take from it.

Each shard is *cut* at its last point that is not later than the time (timeline.py). If a clock went back, a
time occurs twice, and the first occurrence is used. An idle shard stores its time marks late (writer.py). For
a time that it has not stored yet, it is cut at its last point.

The shards' clocks differ, so their cuts may disagree about a slot that was moving. Each slot is taken from
the shard that owned it with the highest epoch (routing/slot_ownership.py):

* If both shards own it at their cuts, that is the receiver, which had all its keys when it became the owner.
* If neither does, the slot is *in transit*. The receiver may lack keys and the giver may have deleted some.
  The slot is then taken from the giver's last position as its owner. No client can have changed it since.

When the archive passes to another running copy of the cluster, the shards' logs change over at different
times. A plan whose cuts no single copy is known to have had is marked as incomplete.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import pairwise
from typing import Final, NamedTuple

from azimuth.cluster.archive.catalog import Catalog, Generation
from azimuth.cluster.archive.histories import history_changes
from azimuth.cluster.archive.layout import Base, Segment, SegmentHeader, SlotChange
from azimuth.cluster.archive.objects import ArchiveDamaged
from azimuth.cluster.archive.timeline import DISTANCE_MS_MAX, Point
from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.shard.modules import highest
from azimuth.cluster.shard.routing.slot_ownership import Ownership, SlotRecord
from azimuth.cluster.shard.routing.slots import parse_slot_range, ranges_of
from azimuth.cluster.types import SLOT_COUNT, Offset, ShardId, Slot

MIXED_COPIES: Final = "the shards' logs of that time may be from different running copies of the cluster"


class NotRestorable(SnapshotInvalid):
    """The log archive does not have the data of the requested time."""


class Replay(NamedTuple):
    """One replay of a restore: a shard's data at `offset`, of which the keys in `slots` are used."""

    shard: ShardId
    base: Base
    offset: Offset
    slots: tuple[SlotRange, ...]


class RestorePlan(NamedTuple):
    """The replays that together hold every slot exactly once, sorted by shard. A shard's newest replay comes
    first, because a restore takes the functions and indexes of the first replay."""

    time_ms: int
    replays: list[Replay]
    complete_ms: int  # every write that was acknowledged before this time is included
    modules: Mapping[str, int]  # those that an engine needs for the data
    incomplete: str = ""  # why the data at that time are incomplete
    idle_shards: tuple[ShardId, ...] = ()  # those that were idle, and have stored nothing up to the time
    idle_until_ms: int = 0  # when the next segment of the last of these is due


class _Cut(NamedTuple):
    """A shard's position at the time of a restore."""

    shard: ShardId
    generation: Generation
    point: Point
    change: SlotChange  # the slot record at that point
    initial_slots: list[SlotRange]
    modules: Mapping[str, int]
    incomplete: str
    copies: set[int]  # those that its segment names for the point; empty if an earlier release wrote it
    idle_until_ms: int = 0  # if the point is the last one that an idle shard has stored: when the next is due

    def epoch_of(self, slot: Slot, record: SlotRecord) -> int | None:
        """Return the epoch with which the shard owns `slot` according to `record`, or None if it does not."""
        since = record.ownership.since(slot)
        if since is None:
            return 0 if any(first <= slot <= last for first, last in self.initial_slots) else None
        return since.epoch if since.shard == self.shard else None


def plan_restore(catalog: Catalog, time_ms: int) -> RestorePlan:
    """Plan the restore of the cluster's data at `time_ms`. Raises NotRestorable or ArchiveDamaged."""
    found = {shard: find_cut(catalog, shard, time_ms) for shard in catalog.shards}
    cuts = {shard: cut for shard, cut in found.items() if cut is not None}
    slots: dict[tuple[ShardId, Offset], list[SlotRange]] = {}
    for first, following in pairwise(_bounds(catalog, cuts)):
        owners = sorted(_owners(catalog, cuts, Slot(first)), reverse=True)
        if not owners or (len(owners) > 1 and owners[0][0] == owners[1][0]):
            lacking = ", ".join(shard for shard in found if shard not in cuts)
            raise NotRestorable(
                f"it does not have the log of shard {lacking} for that time"
                if lacking
                else f"it does not have the log of the shard that owned slot {first} at that time"
            )
        ranges = slots.setdefault(owners[0][1:], [])
        joins = bool(ranges) and ranges[-1].last + 1 == first
        ranges.append(SlotRange(ranges.pop().first if joins else Slot(first), Slot(following - 1)))
    replays = []
    for (shard, offset), ranges in sorted(slots.items(), key=lambda item: (item[0][0], -item[0][1])):
        if (base := cuts[shard].generation.base_for(offset)) is None:
            raise NotRestorable(f"slots of shard {shard} were moving, and its log begins after the move")
        replays.append(Replay(shard, base, offset, tuple(ranges)))
    points = [cut.point for cut in cuts.values()]
    complete_ms = min(time_ms if point.ends_term else point.time_ms for point in points)
    reasons = [cut.incomplete for cut in cuts.values() if cut.incomplete]
    if not _are_of_one_copy(catalog, [cuts[replay.shard] for replay in replays]):
        reasons.append(MIXED_COPIES)
    return RestorePlan(
        time_ms,
        replays,
        complete_ms,
        highest(*(cut.modules for cut in cuts.values())),
        incomplete="; ".join(dict.fromkeys(reasons)),
        idle_shards=tuple(shard for shard, cut in cuts.items() if cut.idle_until_ms),
        idle_until_ms=max(cut.idle_until_ms for cut in cuts.values()),
    )


def _are_of_one_copy(catalog: Catalog, cuts: Sequence[_Cut]) -> bool:
    """Return whether one running copy of the cluster has had the data of all `cuts`. That includes a copy
    which has continued a cut's generation later. The cut of an idle shard is provisional, and is left out."""

    def with_later_copies(cut: _Cut) -> set[int]:
        tail = catalog.tail_header(cut.generation)
        return cut.copies | (tail.copies_at(cut.point.offset) if tail else set())

    known = [cut for cut in cuts if cut.copies and not cut.idle_until_ms]
    return not known or bool(
        set.intersection(*(cut.copies for cut in known)) or set.intersection(*map(with_later_copies, known))
    )


def plan_shard_replay(catalog: Catalog, shard: ShardId, time_ms: int) -> Replay:
    """Plan the replay of one shard up to `time_ms`, without choosing slots. Raises NotRestorable or
    ArchiveDamaged."""
    cut = find_cut(catalog, shard, time_ms) if shard in catalog.shards else None
    if cut is None or (base := cut.generation.base_for(cut.point.offset)) is None:
        raise NotRestorable(f"the store lacks a base snapshot or a part of the log of shard {shard}")
    return Replay(shard, base, cut.point.offset, ())


def find_cut(catalog: Catalog, shard: ShardId, time_ms: int) -> _Cut | None:
    """Return the position of `shard` at `time_ms`, or None if it cannot be restored.

    A clock that was far ahead makes a failover look like a long outage. So a position whose mark is close to
    the time is preferred to one that only precedes an outage.
    """
    cuts = [
        _cut_at(catalog, shard, generation, catalog.header(segment), point)
        for generation in catalog.shards[shard]
        for segment in generation.segments
        if segment.spans and segment.min_ms <= time_ms <= segment.max_ms
        for point in _points_at(catalog.header(segment), time_ms)
        if generation.base_for(point.offset) is not None
    ]
    if not cuts:
        return _find_idle_cut(catalog, shard, time_ms)
    return min(cuts, key=lambda cut: time_ms - cut.point.time_ms > DISTANCE_MS_MAX)


def _find_idle_cut(catalog: Catalog, shard: ShardId, time_ms: int) -> _Cut | None:
    """Return the last position of a history of `shard`, if the shard was idle there and its next segment was
    not due before `time_ms`. Otherwise return None."""
    following = next((each for each in history_changes(catalog, shard) if time_ms < each.time_ms), None)
    generation = following.last if following else next(reversed(catalog.shards[shard]), None)
    if generation is None or generation.tail is None or time_ms <= generation.max_ms:
        return None
    header = catalog.header(generation.tail)
    point = header.timeline.last
    if point is None or time_ms > header.idle_until_ms or generation.base_for(point.offset) is None:
        return None
    return _cut_at(catalog, shard, generation, header, point)._replace(idle_until_ms=header.idle_until_ms)


def _points_at(header: SegmentHeader, time_ms: int) -> Iterator[Point]:
    """Yield the last point that is not later than `time_ms` of each span that contains that time."""
    for span in header.timeline.spans:
        if span[0].time_ms <= time_ms <= span[-1].time_ms:
            yield next(point for point in reversed(span) if point.time_ms <= time_ms)


def _cut_at(
    catalog: Catalog, shard: ShardId, generation: Generation, header: SegmentHeader, point: Point
) -> _Cut:
    change = next(change for change in header.changes if change.record.version == point.slots_version)
    initial_slots = true_initial_slots(catalog, shard, generation, header)
    incomplete, copies = header.incomplete_at(point.offset), header.copies_at(point.offset)
    return _Cut(shard, generation, point, change, initial_slots, header.modules, incomplete, copies)


# -- slots ---------------------------------------------------------------------------------------------------


def last_slot_owners(catalog: Catalog) -> list[ShardId]:
    """Return the sorted shards that own a slot according to the last archived slot records. Raises
    ArchiveDamaged."""
    newest, initial = Ownership(), dict[ShardId, list[SlotRange]]()
    for shard, generations in catalog.shards.items():
        if tails := [each.tail for each in generations if each.tail is not None]:
            header = catalog.header(tails[-1])
            newest = newest.merged(header.changes[-1].record.ownership)
            initial[shard] = list(map(parse_slot_range, header.initial_slots))
    owners = {run.since.shard for run in newest.runs}
    for shard, ranges in initial.items():
        if any(newest.since(Slot(slot)) is None for first, last in ranges for slot in range(first, last + 1)):
            owners.add(shard)
    return sorted(owners)


def _bounds(catalog: Catalog, cuts: Mapping[ShardId, _Cut]) -> list[int]:
    """Return the ascending bounds of the slot ranges within which all slots have the same history."""
    bounds = {0, SLOT_COUNT}
    for cut in cuts.values():
        runs = cut.change.record.ownership.runs
        ranges = [*cut.initial_slots, *((run.first, run.last) for run in runs)]
        if _has_slots_in_transit(cuts, cut.change.record):
            for _, record in _earlier_records(catalog, cut):
                ranges += [(run.first, run.last) for run in record.ownership.runs]
                if not _has_slots_in_transit(cuts, record):
                    break
        bounds.update(bound for first, last in ranges for bound in (first, last + 1))
    return sorted(bounds)


def _owners(
    catalog: Catalog, cuts: Mapping[ShardId, _Cut], slot: Slot
) -> Iterator[tuple[int, ShardId, Offset]]:
    """Yield the epoch, shard and offset of each position from which `slot` could be restored."""
    for cut in cuts.values():
        if (epoch := cut.epoch_of(slot, cut.change.record)) is not None:
            yield epoch, cut.shard, cut.point.offset
        elif _is_in_transit(cuts, cut.change.record, slot):
            for offset, record in _earlier_records(catalog, cut):
                if (epoch := cut.epoch_of(slot, record)) is not None:
                    yield epoch, cut.shard, offset
                if epoch is not None or not _is_in_transit(cuts, record, slot):
                    break


def _is_in_transit(cuts: Mapping[ShardId, _Cut], record: SlotRecord, slot: Slot) -> bool:
    """Return whether `record` gives `slot` to a shard that has not recorded this yet at its own cut."""
    since = record.ownership.since(slot)
    if since is None or since.shard not in cuts:
        return False
    known = cuts[since.shard].change.record.ownership.since(slot)
    return known is None or known.epoch < since.epoch


def _has_slots_in_transit(cuts: Mapping[ShardId, _Cut], record: SlotRecord) -> bool:
    return any(
        change.since.shard == shard
        for shard, cut in cuts.items()
        for change in record.ownership.news(cut.change.record.ownership)
    )


def _earlier_records(catalog: Catalog, cut: _Cut) -> Iterator[tuple[Offset, SlotRecord]]:
    """Yield the shard's slot records before its cut, newest first, each with the offset at which it was
    replaced. Stops at the first record that the archive does not have."""
    newer = cut.change
    for segment in reversed(cut.generation.segments):
        if segment.start <= newer.offset <= segment.end:
            for change in reversed(catalog.header(segment).changes):
                if change.record.version == newer.record.version - 1:
                    yield newer.offset, change.record
                    newer = change


# -- the times that can be restored --------------------------------------------------------------------------


def restorable_ranges(catalog: Catalog, step_ms: int = 1000) -> list[tuple[int, int]]:
    """Return the first and last time of each range that can be restored, in ascending order. The times are
    multiples of `step_ms`. Raises ArchiveDamaged.

    A range usually starts or ends where some shard's log does. A binary search finds the other cases, such as
    the time in which a shard without a log owned no slots. Each range is verified by planning a restore at
    both of its ends.
    """

    @cache
    def is_restorable(step: int) -> bool:
        try:
            plan = plan_restore(catalog, step * step_ms)
        except NotRestorable:
            return False
        return any(replay.shard not in plan.idle_shards for replay in plan.replays)

    def slot_versions(step: int) -> list[int | None]:
        cuts = [find_cut(catalog, shard, step * step_ms) for shard in catalog.shards]
        return [None if cut is None else cut.point.slots_version for cut in cuts]

    def search(first: int, last: int) -> Iterator[tuple[int, int]]:
        if is_restorable(first) and is_restorable(last):
            yield first, last
        elif is_restorable(first) or is_restorable(last) or slot_versions(first) != slot_versions(last):
            middle = (first + last) // 2
            yield from search(first, middle)
            yield from search(middle + 1, last)

    covered = [span for shard in catalog.shards for span in _covered(catalog, shard)]
    bounds = sorted(
        {bound for first, last in covered for bound in (-(-first // step_ms), last // step_ms + 1)}
    )
    ranges = [found for first, following in pairwise(bounds) for found in search(first, following - 1)]
    return [(first * step_ms, last * step_ms) for first, last in _merged(ranges, distance=1)]


def _covered(catalog: Catalog, shard: ShardId) -> list[tuple[int, int]]:
    """Return the time ranges of the segments of `shard` that end at a position that can be restored."""
    return [
        span
        for generation in catalog.shards[shard]
        for span in _merged(
            [
                span
                for segment in generation.segments
                if generation.base_for(segment.end) is not None
                for span in catalog.spans(segment)
            ],
            distance=0,
        )
    ]


def _merged(ranges: Sequence[tuple[int, int]], distance: int) -> list[tuple[int, int]]:
    """Sort inclusive ranges, and merge those that are at most `distance` apart."""
    merged: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if merged and first <= merged[-1][1] + distance:
            merged[-1] = merged[-1][0], max(merged[-1][1], last)
        else:
            merged.append((first, last))
    return merged


# -- slots that an archive wrongly lists as initial ----------------------------------------------------------
# Before the first owners were logged, a node took them from cluster.toml, which `shard remove` rewrote with
# the current owners. A restore would take such slots, without their keys, from a shard that got them only
# later.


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
