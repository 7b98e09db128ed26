"""The keys that an undo concerns: those that changed between its two times, and those written afterwards.

The log does not tell an expiry from a client's UNLINK or HDEL. So such a deletion after the second time
counts as a write, until `discount_expiry` shows that the key or the field was due to expire by the next time
mark. That mark follows a write within 100 ms.
"""

import re
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from azimuth.cluster.changes.events import Change
from azimuth.cluster.changes.logs import TimePoint
from azimuth.cluster.engine.protocol import DATABASES
from azimuth.cluster.shard.routing.slots import key_slot, key_slots, slots_in
from azimuth.cluster.types import ShardId

TEMPORARY_SUFFIX: Final = b":azimuth-undo-"  # follows the name of a key whose large value is being built
TIME_ERROR_MS: Final = 2_000  # a change has the time of the last mark, and an idle shard has one each second
_TEMPORARY: Final = re.compile(rb"(.*)%b[0-9a-f]{16}-\d+" % TEMPORARY_SUFFIX, re.DOTALL)


class Key(NamedTuple):
    database: int
    name: bytes


class ChangedKeys:
    """The matching keys of a feed's changes, which must be added in the feed's order."""

    def __init__(self, matches: Callable[[bytes], bool]) -> None:
        self.temporary: dict[Key, Key] = {}  # the temporary keys of any undo, and the key that each is for
        # For keys with no later change except deletions: the first of each hash field; None is the key.
        self.deletions: dict[Key, dict[bytes | None, Change]] = {}
        self._matches = matches
        self._times = defaultdict[ShardId, list[TimePoint]](list)
        self._changed: set[Key] = set()
        self._flushed = defaultdict[int, set[int]](set)  # slots by database; includes the swapped databases
        self._swapped: set[int] = set()
        self._written_later: set[Key] = set()
        self._restored_later: set[Key] = set()
        self._flushed_later = defaultdict[int, set[int]](set)

    def add_times(self, shard: ShardId, points: Sequence[TimePoint]) -> None:
        """Record a shard's next time points. They may repeat earlier ones."""
        known = self._times[shard]
        known += [it for it in points if it.time_ms and (not known or it.offset > known[-1].offset)]

    def latest_ms(self, change: Change) -> int | None:
        """Return a time by which `change` had been made, or None if no later point is known yet."""
        points = self._times[change.shard]
        at = bisect_right(points, change.offset, key=lambda it: it.offset)
        return min(points[at].time_ms, change.time_ms + TIME_ERROR_MS) if at < len(points) else None

    def add(self, change: Change) -> None:
        """Record a change between the two times."""
        self._changed.update(self._keys_of(change))
        if not change.keys:
            _add_flush(change, self._flushed)
            self._swapped.update(flushed_databases(change) if change.name == b"SWAPDB" else ())

    def add_later(self, change: Change) -> None:
        """Record a change after the second time."""
        if not change.keys:
            _add_flush(change, self._flushed_later)
        for key in self._keys_of(change):
            if key not in self._changed and not _is_in(key, self._flushed):
                continue
            if change.name == b"RESTORE" and change.arguments[-1] == b"ABSTTL":
                self._restored_later.add(key)
            else:
                self._restored_later.discard(key)
            if change.name in (b"UNLINK", b"HDEL") and key not in self._written_later:
                deletions, brief = self.deletions.setdefault(key, {}), change._replace(arguments=(), keys=())
                for field in change.arguments[1:] if change.name == b"HDEL" else [None]:
                    deletions.setdefault(field, brief)
            else:
                self._written_later.add(key)
                self.deletions.pop(key, None)

    def is_written_later(self, key: Key) -> bool:
        return key in self._written_later or key in self.deletions or _is_in(key, self._flushed_later)

    def was_restored_last(self, key: Key) -> bool:
        """Return whether the last write of `key` is a later one, and has the form of an undo's."""
        return key in self._restored_later

    def discount_expiry(self, key: Key, expiry_ms: Mapping[bytes | None, int]) -> None:
        """Forget the later deletions of `key` if all were expiries. `expiry_ms` has the expiry times that the
        key and its fields had at the second time, in the form of `deletions`."""
        if all(
            what in expiry_ms and expiry_ms[what] <= (self.latest_ms(change) or change.time_ms)
            for what, change in self.deletions[key].items()
        ):
            del self.deletions[key]

    def slots(self) -> set[int]:
        """Return the slots in which a matching key may have changed between the two times."""
        return set(key_slots([key.name for key in self._changed])).union(*self._flushed.values())

    def in_slots(self, slots: set[int], old_names: Callable[[int], Iterable[bytes]]) -> dict[int, set[bytes]]:
        """Return the names of the changed keys in `slots`, by database. `old_names(database)` lists the keys
        of these slots at the first time, because a flush names none."""
        names = defaultdict[int, set[bytes]](set)
        for database, name in self._changed:
            if key_slot(name) in slots:
                names[database].add(name)
        for database, flushed in self._flushed.items():
            old = filter(self._matches, old_names(database))
            names[database].update(
                it for it in old if key_slot(it) in flushed and not _TEMPORARY.fullmatch(it)
            )
        swapped = set[bytes]().union(*(names[database] for database in self._swapped))
        names.update(dict.fromkeys(self._swapped, swapped))
        return {database: names[database] for database in sorted(names) if names[database]}

    def _keys_of(self, change: Change) -> Iterator[Key]:
        """Yield the matching keys that `change` may have changed, and record the temporary keys."""
        for key in written_keys(change):
            if TEMPORARY_SUFFIX in key.name and (found := _TEMPORARY.fullmatch(key.name)):
                self.temporary[key] = Key(key.database, found[1])
            elif self._matches(key.name):
                yield key


def written_keys(change: Change) -> Sequence[Key]:
    """Return the keys that `change` may have changed, also those in another database."""
    database, arguments = change.database, change.arguments
    if change.name == b"MOVE":
        return [Key(database, arguments[0]), Key(int(arguments[1]), arguments[0])]
    if change.name == b"COPY":
        numbers = [word for word in arguments[2:] if word.isdigit()]
        return [Key(int(numbers[-1]) if numbers else database, arguments[1])]
    return [Key(database, name) for name in change.keys]


def flushed_databases(change: Change) -> Sequence[int]:
    """Return the databases that a FLUSHALL, FLUSHDB or SWAPDB affects."""
    if change.name == b"SWAPDB":
        return list(map(int, change.arguments))
    return range(DATABASES) if change.name == b"FLUSHALL" else [change.database]


def _add_flush(change: Change, flushed: defaultdict[int, set[int]]) -> None:
    for database in flushed_databases(change):
        flushed[database].update(slots_in(change.slots))


def _is_in(key: Key, slots: Mapping[int, set[int]]) -> bool:
    return key.database in slots and key_slot(key.name) in slots[key.database]
