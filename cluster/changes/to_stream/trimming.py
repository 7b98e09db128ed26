"""Keeps a feed's stream within a length and a size.

The oldest entries are trimmed, but none that a consumer group has yet to read or to acknowledge. If that
leaves no room, the writer waits.
"""

from typing import Final

from azimuth.cluster.changes.to_stream.dialogue import Dialogue, ask, fields_of
from azimuth.cluster.changes.to_stream.position import EntryId

_KEPT_SHARE: Final = 0.9  # of a limit, so that few appends have to trim
_MEASURED_SHARE: Final = 0.02  # of the size limit is appended between two measurements, which are slow


class Trimmer:
    """The limits of one stream."""

    def __init__(self, key: bytes, length_max: int, bytes_max: int) -> None:
        self.length_max = length_max
        self.slowest_group = ""  # the group that has kept the last `make_room` from succeeding
        self._key = key
        self._bytes_max = bytes_max
        self._unmeasured_bytes = bytes_max  # appended since the stream's size was measured

    def make_room(self, length: int, last_id: EntryId, entries: int, size: int) -> Dialogue[bool]:
        """Trim a stream of `length` entries as far as needed for `entries` more, which have `size` bytes.
        Returns whether they fit."""
        self.slowest_group = ""
        self._unmeasured_bytes += size
        if length + entries <= self.length_max and self._unmeasured_bytes < self._bytes_max * _MEASURED_SHARE:
            return True
        if not self._fits(length + entries, (used := (yield from self._measure())) + size) and length:
            kept_share = (self._bytes_max * _KEPT_SHARE - size) / used
            kept = max(0, min(int(self.length_max * _KEPT_SHARE) - entries, int(length * kept_share)))
            first = EntryId(last_id.series, max(0, last_id.number + 1 - kept))
            first, group = min([(first, ""), *(yield from self._needed_by_groups())])
            _, length = yield from ask((b"XTRIM", self._key, b"MINID", first.encode()), (b"XLEN", self._key))
            if length and not self._fits(length + entries, (yield from self._measure()) + size):
                self.slowest_group = group
                return False
        self._unmeasured_bytes = size
        return True

    def _fits(self, length: int, size: int) -> bool:
        return length <= self.length_max and size <= self._bytes_max

    def _measure(self) -> Dialogue[int]:
        """Return the stream's size in bytes, which is at least 1."""
        (used,) = yield from ask((b"MEMORY", b"USAGE", self._key, b"SAMPLES", b"0"))
        return int(used or 1)

    def _needed_by_groups(self) -> Dialogue[list[tuple[EntryId, str]]]:
        """Return the first entry that each consumer group still needs, with the group's name."""
        (groups,) = yield from ask((b"XINFO", b"GROUPS", self._key))
        needed = []
        for group in map(fields_of, groups):
            series, number = EntryId.parse(group[b"last-delivered-id"])
            first = EntryId(series, number + 1)
            if group[b"pending"]:
                ((count, oldest, *_),) = yield from ask((b"XPENDING", self._key, group[b"name"]))
                first = min(first, EntryId.parse(oldest)) if count else first
            needed.append((first, group[b"name"].decode(errors="backslashreplace")))
        return needed
