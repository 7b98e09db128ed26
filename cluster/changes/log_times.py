"""The times of a log's offsets on a node that does not archive, and whose log therefore has no time marks.

The table survives restarts in a cache file, a ring of checksummed records that is never synced. Every point
is true by itself. Where points are missing, as for a period in which the node was down, the table says so,
and a reader asks the other members.
"""

import struct
import zlib
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import groupby
from typing import Final, Protocol

from azimuth.cluster.changes.logs import TimePoint
from azimuth.cluster.types import Offset

INTERVAL_MS: Final = 100
GAP_MS: Final = 2_000  # the effects between two points that are further apart have no known time
POINTS_MAX: Final = 1 << 16  # about two hours of constant writes, which is as long as a log is kept
_RECORD: Final = struct.Struct("<24sQ")  # the fields, and their CRC-32
_FIELDS: Final = struct.Struct("<QQQ")  # origin id, offset, time


class TimesFile(Protocol):
    def read(self) -> bytes:
        """Return the file's content, or nothing if it is unreadable. It is called once, at the start."""
        ...

    def write(self, position: int, data: bytes) -> None:
        """Write `data` in the background, and ignore errors."""
        ...


def merged_times(members: Sequence[Sequence[TimePoint]], end: Offset) -> list[TimePoint]:
    """Return the points up to `end` of several members, which may have been down at different
    times. Each stretch has the points of the first member that has no gap there."""
    changes = sorted(
        ((point, member) for member, points in enumerate(members) for point in points if point.offset <= end),
        key=lambda it: it[0].offset,
    )
    merged, in_gap, chosen = list[TimePoint](), set[int](), 0
    for offset, group in groupby(changes, key=lambda it: it[0].offset):
        points = list(group)
        for point, member in points:
            (in_gap.discard if point.time_ms else in_gap.add)(member)
        was_chosen, chosen = chosen, min(set(range(len(members))) - in_gap, default=-1)
        merged += [point for point, member in points if point.time_ms and member in (was_chosen, chosen)]
        if chosen < 0 and offset < end:
            merged.append(TimePoint(offset, 0))
    return merged


class LogTimes:
    """A bounded table of `TimePoint`s, ascending in offset and time."""

    def __init__(self, file: TimesFile | None) -> None:
        self._file = file
        self._offsets, self._times = array("Q"), array("Q")
        self._unchanged_ms = 0  # the last time at which the log still ended at the last offset
        self._origin_id = self._next_place = 0
        data = b"" if file is None else file.read()
        records = _RECORD.iter_unpack(data[: len(data) - len(data) % _RECORD.size])
        stored = [(*_FIELDS.unpack(it), at) for at, (it, crc) in enumerate(records) if zlib.crc32(it) == crc]
        if stored:
            self._origin_id, _, _, place = max(stored, key=lambda record: record[2])
            self._next_place = place + 1
        for origin_id, offset, time_ms, _ in sorted(stored):
            if origin_id == self._origin_id:
                self._append(offset, time_ms)

    def observe(self, origin_id: int, offset: Offset, time_ms: int, interval_ms: int = INTERVAL_MS) -> None:
        """Record that the committed log ended at `offset` at `time_ms`. A new offset is ignored for
        `interval_ms` after the last one, and an idle log writes nothing to the file."""
        if origin_id != self._origin_id:
            self._origin_id = origin_id
            del self._offsets[:], self._times[:]
        if self._offsets and self._times[-1] <= time_ms:
            if offset == self._offsets[-1]:
                self._unchanged_ms = time_ms
                return
            if time_ms - self._times[-1] < interval_ms:
                return
            if self._times[-1] + INTERVAL_MS <= self._unchanged_ms <= time_ms:
                self._store(self._offsets[-1], self._unchanged_ms)
        self._store(offset, time_ms)

    def _store(self, offset: int, time_ms: int) -> None:
        self._append(offset, time_ms)
        if self._file is not None:
            fields, place = _FIELDS.pack(self._origin_id, offset, time_ms), self._next_place % POINTS_MAX
            self._file.write(place * _RECORD.size, _RECORD.pack(fields, zlib.crc32(fields)))
            self._next_place = place + 1

    def _append(self, offset: int, time_ms: int) -> None:
        """Add a point, and drop those that contradict it because the clock was set back."""
        offsets, times = self._offsets, self._times
        kept = min(bisect_right(offsets, offset), bisect_right(times, time_ms))
        del offsets[kept:], times[kept:]
        if kept >= POINTS_MAX:
            del offsets[: POINTS_MAX // 16], times[: POINTS_MAX // 16]
        offsets.append(offset)
        times.append(time_ms)
        self._unchanged_ms = 0

    def between(self, origin_id: int, start: Offset, end: Offset) -> list[TimePoint]:
        """Return the last point at `start`, and all points after it up to `end`. A point without a time marks
        the beginning of each gap."""
        offsets, times = self._offsets, self._times
        if origin_id != self._origin_id:
            return []
        following, high = bisect_right(offsets, start), bisect_right(offsets, end)
        points = []
        for at in range(following - 1, high):
            offset, time_ms = (offsets[at], times[at]) if at >= 0 else (-1, 0)
            if offset >= start:
                points.append(TimePoint(Offset(offset), time_ms))
            has_effects = at + 1 < len(offsets) and max(offset, start) < min(offsets[at + 1], end)
            if has_effects and (at < 0 or times[at + 1] - time_ms > GAP_MS):
                points.append(TimePoint(Offset(max(offset, start)), 0))
        if self._unchanged_ms and start <= offsets[-1] <= end:
            points.append(TimePoint(Offset(offsets[-1]), self._unchanged_ms))
        return points

    def open_gap(self, origin_id: int, now_ms: int) -> Offset | None:
        """Return the last observed offset if that was long ago, so that later effects have no known time."""
        if origin_id != self._origin_id or not self._offsets:
            return Offset(0)
        is_old = now_ms - max(self._times[-1], self._unchanged_ms) > GAP_MS
        return Offset(self._offsets[-1]) if is_old else None

    def reached_ms(self, origin_id: int, offset: Offset) -> int:
        """Return the first known time at which the log had reached `offset`, or 0 if there is none."""
        at = bisect_left(self._offsets, offset)
        return self._times[at] if at < len(self._times) and origin_id == self._origin_id else 0
