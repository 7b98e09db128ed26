"""Finds each shard's place at a time, and the token of a feed that begins there.

A shard is cut at its last time point that is not later than the time, as for a restore (archive/plan.py). So
a restore and a feed from the same time fit exactly. The generators yield while they wait for a node.
"""

from collections.abc import Callable, Generator, Mapping
from contextlib import suppress
from functools import partial, reduce

from azimuth.cluster.archive.marks import MarkFormat
from azimuth.cluster.changes.archived_logs import ArchivedLogs
from azimuth.cluster.changes.decoder import database_after, own_slots
from azimuth.cluster.changes.log_times import INTERVAL_MS
from azimuth.cluster.changes.logs import Cut, LiveLogs, LogRun, LogStart, TimePoint
from azimuth.cluster.changes.tokens import Position, ShardToken, Token
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.shard.log_reader import LogPositionGone
from azimuth.cluster.shard.routing.slot_ownership import Ownership, Run, Since
from azimuth.cluster.types import SLOT_COUNT, Offset, ShardId, Slot

type Steps[T] = Generator[bool, None, T]  # each step says whether it has made progress


def answer[T](ask: Callable[[], T | None]) -> Steps[T]:
    """Repeat a call to `LiveLogs` until it has its answer."""
    while (found := ask()) is None:
        yield False
    return found


def with_marks(run: LogRun, marks: MarkFormat) -> LogRun:
    """Return a node's `run` with its time marks among its times."""
    found = [TimePoint(Offset(run.start.offset + it.end), it.time_ms) for it in marks.marks(run.effects)]
    known = (point for point in run.times if point.time_ms)
    return run._replace(times=sorted([*known, *found], key=lambda it: it.offset)) if found else run


class UnknownTimes(AzimuthError):
    """A feed is to end in a period for which no running member knows the times of its changes."""

    def __init__(self, shard: ShardId, following_ms: int | None) -> None:
        super().__init__(f"no running member of shard {shard} knows which changes came before that time")
        self.following_ms = following_ms  # the first later time that is known


class Cuts:
    """The search for times in the nodes' logs and in the archive."""

    def __init__(self, live: LiveLogs, archive: ArchivedLogs | None, marks: MarkFormat) -> None:
        self._live, self._archive, self._marks = live, archive, marks

    def now(self, shard: ShardId) -> Steps[Cut | None]:
        """Return a place after all acknowledged writes, or None if the shard was removed."""
        try:
            start = yield from answer(partial(self._live.last, shard))
        except LogPositionGone:
            return None
        return Cut(start, start.point.offset)

    def at(self, shard: ShardId, time_ms: int, *, is_end: bool) -> Steps[Cut | None]:
        """Return the shard's place at `time_ms`, or None if it had been removed by then. Raises
        LogPositionGone if neither its log nor its archive reaches back that far.

        If the time lies in a gap, the place is the gap's beginning. A feed that ended there would miss
        changes, so that raises UnknownTimes if `is_end`.
        """
        cut, is_exact = (None, False) if self._archive is None else self._archive.cut(shard, time_ms)
        if is_exact:
            return cut
        if shard in self._live.shards():
            with suppress(LogPositionGone):
                if cut is not None:
                    return (yield from self._search(shard, cut, time_ms, is_end=is_end))[0]
            first = yield from answer(partial(self._live.first, shard))
            cut, _ = yield from self._search(shard, Cut(first, first.point.offset), time_ms, is_end=is_end)
            if 0 < cut.start.time_ms <= time_ms:
                return cut
        elif cut is not None:
            return None
        return (yield from self.beginning(shard))

    def beginning(self, shard: ShardId) -> Steps[Cut]:
        """Return the beginning of the shard's log. Raises LogPositionGone if that is gone."""
        start: LogStart | None = None
        with suppress(LogPositionGone):
            start = yield from answer(partial(self._live.first, shard))
        if (start is None or not start.is_beginning) and self._archive is not None:
            self._archive.refresh()
            start = self._archive.beginning(shard)
        if start is None or not start.is_beginning:
            raise LogPositionGone("its log no longer reaches back that far")
        return Cut(start, start.point.offset)

    def earliest_ms(self) -> Steps[int | None]:
        """Return the first time from which all shards can be read, or None if only the present can."""
        earliest = 0
        for shard in self._live.shards():
            archive, times = self._archive, list[int | None]()
            with suppress(LogPositionGone):
                first = yield from answer(partial(self._live.first, shard))
                _, following_ms = yield from self._search(shard, Cut(first, first.point.offset), 0)
                times.append(first.time_ms or following_ms)
                if archive is not None and archive.end(shard) >= first.point.offset:
                    times.append(archive.earliest_ms(shard))
            if not any(times):
                return None
            earliest = max(earliest, min(filter(None, times)))
        return earliest

    def _search(
        self, shard: ShardId, cut: Cut, time_ms: int, *, is_end: bool = False
    ) -> Steps[tuple[Cut, int | None]]:
        """Read a node's log from `cut` on. Returns the last place that is not later than `time_ms`, or `cut`
        if there is none, and the first later time if there is one."""
        start, offset = cut
        end = (yield from answer(partial(self._live.last, shard))).point
        following_ms, in_gap = None, False
        while start.point.index < end.index and following_ms is None:
            run = yield from answer(partial(self._live.read, shard, start.point, start.origin_id))
            base, records = run.start.offset, list(run.records)
            for place, point_ms in (*with_marks(run, self._marks).times, (run.end.offset, None)):
                if place < offset:
                    continue
                if point_ms is not None and point_ms > time_ms:
                    following_ms = point_ms
                    break
                # A record at a point's offset follows that point, except at the end of the run.
                while records and (records[0].offset < place or point_ms is None):
                    if (record := records.pop(0).record).version > start.record.version:
                        start = start._replace(record=record)
                database = database_after(run.effects, offset - base, place - base, start.database)
                start, offset = start._replace(database=database), place
                if point_ms is not None and not (in_gap := not point_ms):
                    cut = Cut(start._replace(time_ms=point_ms), place)
            start = start._replace(point=run.end)
            yield True
        if is_end and in_gap and time_ms > cut.start.time_ms + INTERVAL_MS:
            raise UnknownTimes(shard, following_ms)
        return cut, following_ms


def shard_token(shard: ShardId, cut: Cut) -> ShardToken:
    start = cut.start
    first = Ownership(Run(first, last, Since(0, shard)) for first, last in sorted(start.initial_slots))
    owned, arriving = own_slots(shard, first, start.record)
    version = start.record.version
    return ShardToken(
        Position(
            start.point, start.origin_id, cut.offset, version, owned, arriving, start.database, start.time_ms
        )
    )


def first_token(cluster_id: str, cuts: Mapping[ShardId, Cut]) -> Token | None:
    """Return the token of a feed that begins at `cuts`, or None if they do not tell each slot's owner.

    If two shards own a slot at their cuts, the later owner has all earlier changes. If none does, the slot is
    on its way to the first shard that has yet to claim it.
    """
    shards = {shard: shard_token(shard, cut) for shard, cut in cuts.items()}
    known = {shard: cut.start.record.ownership for shard, cut in cuts.items()}
    owners = reduce(Ownership.merged, (it.position.owned for it in shards.values()), Ownership())
    by_slot: list[Since | None] = [None] * SLOT_COUNT
    for first, last, since in owners.runs:
        by_slot[first : last + 1] = [since] * (last + 1 - first)
    if None in by_slot:
        for slot in [Slot(slot) for slot, owner in enumerate(by_slot) if owner is None]:
            gifts = {gift for each in known.values() if (gift := each.since(slot))}
            unclaimed = [it for it in gifts if (known.get(it.shard, Ownership()).since(slot) or (0,)) < it]
            if not unclaimed:
                return None
            by_slot[slot] = min(unclaimed)
        owners = Ownership(Run(Slot(slot), Slot(slot), since) for slot, since in enumerate(by_slot) if since)
    moves = (move for each in known.values() for move in each.news(owners))
    if any(move.before and move.since.epoch > move.before.epoch + 1 for move in moves):
        return None  # a whole move lies between two cuts, so the feed might never see its slots given on
    return Token(cluster_id, owners, shards)
