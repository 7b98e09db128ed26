"""Turns the keys of a data file into batches of commands. A batch holds up to a few thousand keys of one
shard that are written in the same way:

    short strings that never expire   MSETNX, many to a command   read back with MGET
    short strings that expire         SET … NX PXAT               read back with MGET
    everything else                   RESTORE of a DUMP           read back with DUMP

None of these commands overwrites a key. A batch stores columns, because creating an object per key would take
longer than the shard needs for the write.
"""

import itertools
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, NamedTuple

from azimuth.cluster.backups.commands.restore.shard_link import Command, for_each
from azimuth.cluster.backups.commands.scratch_engine import BATCH_BYTES, BATCH_KEYS, Scratch
from azimuth.cluster.rdb.payload import has_expiring_fields, last_field_expiry
from azimuth.cluster.shard.routing.slots import key_slots
from azimuth.cluster.types import ShardId

# A command with this many strings, each this long with its key, still takes a node's native path.
STRINGS_TOGETHER: Final = 31
STRING_BYTES: Final = 2000
SAMPLE_EVERY: Final = 64  # sample the keys first, because fetching strings is wasted work if few are short
RESTORE_BYTES: Final = 128  # size of a RESTORE command besides its key and payload
_RESTORE: Final = b"*4\r\n$7\r\nRESTORE\r\n$%d\r\n%b\r\n$1\r\n0\r\n$%d\r\n%b\r\n"
_RESTORE_UNTIL: Final = b"*5\r\n$7\r\nRESTORE\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n$6\r\nABSTTL\r\n"
_SET_UNTIL: Final = b"*6\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n$2\r\nNX\r\n$4\r\nPXAT\r\n$%d\r\n%b\r\n"


@dataclass(frozen=True)
class Batch:
    shard: ShardId
    keys: list[bytes]  # keys of the same slot are adjacent
    values: list[Any]  # bytes; None where the engine returned no value
    expiries: list[int]  # Unix time in ms; empty if the keys never expire
    is_dumped: bool = False  # the values are payloads of DUMP

    def only(self, places: Sequence[int]) -> Batch:
        if len(places) == len(self.keys):
            return self
        keys, values = [self.keys[at] for at in places], [self.values[at] for at in places]
        expiries = self.expiries and [self.expiries[at] for at in places]
        return Batch(self.shard, keys, values, expiries, self.is_dumped)

    @cached_property
    def size(self) -> int:
        return sum(map(len, self.keys)) + sum(map(len, self.values))

    def expiring_count(self) -> int:
        """Return how many of the keys may expire. A hash is also removed when its last field expires."""
        if self.expiries:
            return len(self.keys)
        return sum(map(has_expiring_fields, self.values)) if self.is_dumped else 0

    def has_expired(self, at: int, now_ms: float) -> bool:
        """Return whether the key at index `at`, or every field of its hash, has expired by `now_ms`."""
        if self.expiries and self.expiries[at] <= now_ms:
            return True
        last_ms = last_field_expiry(self.values[at]) if self.is_dumped else None
        return last_ms is not None and last_ms <= now_ms

    def writes(self) -> list[Command]:
        times = [b"%d" % expire_ms for expire_ms in self.expiries]
        if self.is_dumped and times:
            return _filled(_RESTORE_UNTIL, self.keys, times, self.values)
        if self.is_dumped:
            return _filled(_RESTORE, self.keys, self.values)
        if times:
            return _filled(_SET_UNTIL, self.keys, self.values, times)
        words = self.keys * 2
        words[::2], words[1::2] = self.keys, self.values
        return [(b"MSETNX", *words[2 * some.start : 2 * some.stop]) for some in self._together]

    def places_of(self, write: int) -> range:
        """Return the indexes of the batch's keys that one write command sets. `write` is the command's index
        in the list that `writes()` returns."""
        return range(write, write + 1) if self.is_dumped or self.expiries else self._together[write]

    def reads(self) -> Sequence[Command]:
        if self.is_dumped:
            return for_each(b"DUMP", self.keys)
        return [(b"MGET", *self.keys[some.start : some.stop]) for some in self._together]

    def found(self, replies: list[Any]) -> list[Any]:
        """Convert the replies to the batch's MGET or DUMP commands (`reads`) into a list with one value per
        key."""
        if self.is_dumped:
            return replies
        values: list[Any] = []
        for some, reply in zip(self._together, replies, strict=True):
            values += reply if isinstance(reply, list) else [reply] * len(some)
        return values

    @cached_property
    def _together(self) -> list[range]:
        """The batch's keys grouped for MSETNX or MGET, as one range of indexes per command. A group has at
        most `STRINGS_TOGETHER` keys, all in the same slot."""
        found, end = list[range](), 0
        for _, same in itertools.groupby(key_slots(self.keys)):
            first, end = end, end + len(list(same))
            found += [
                range(at, min(at + STRINGS_TOGETHER, end)) for at in range(first, end, STRINGS_TOGETHER)
            ]
        return found


def _filled(pattern: bytes, *columns: list[bytes]) -> list[Command]:
    sized = [part for column in columns for part in (map(len, column), column)]
    return list(map(pattern.__mod__, zip(*sized, strict=True)))


def in_turn(sources: Sequence[Iterator[Batch]]) -> Iterator[Batch]:
    """Interleave the batches of `sources` round-robin, so that all shards have work at the same time."""
    return filter(None, itertools.chain.from_iterable(itertools.zip_longest(*sources)))


class LargeKey(NamedTuple):
    """A key whose value is too large for one command."""

    expire_ms: int  # Unix time, or 0
    may_expire: bool  # also through the expiry of its hash fields


class Reading:
    """A reader that produces the batches of keys for a snapshot restore.

    The keys come from a temporary engine that has loaded the snapshot. The reader removes the expiry of large
    keys in that engine, so the engine's DEBUG DIGEST may change.
    """

    def __init__(self, scratch: Scratch, shard_of: Sequence[ShardId], command_bytes_max: int) -> None:
        self.scratch = scratch
        self.total = scratch.key_count()
        self.expired = 0
        self.large: dict[bytes, LargeKey] = {}
        self._bytes_max = command_bytes_max - RESTORE_BYTES
        self._count, self._any_expires = scratch.batch_keys(), scratch.any_expires()
        self.batches = in_turn([self._of_shard(*each) for each in self._keys(shard_of).items()])

    def _keys(self, shard_of: Sequence[ShardId]) -> dict[ShardId, list[bytes]]:
        """Return all keys grouped by shard, without duplicates and ordered by slot."""
        slots: defaultdict[int, list[bytes]] = defaultdict(list)
        cursor = None
        while cursor != 0:
            cursor, found = self.scratch.client.scan(cursor or 0, count=BATCH_KEYS)
            for slot, key in zip(key_slots(found), found, strict=True):
                slots[slot].append(key)
        shards: defaultdict[ShardId, list[bytes]] = defaultdict(list)
        for slot in sorted(slots):
            shards[shard_of[slot]] += dict.fromkeys(slots.pop(slot))  # SCAN may return a key twice
        return shards

    def _of_shard(self, shard: ShardId, every: list[bytes]) -> Iterator[Batch]:
        for begin in range(0, len(every), self._count):
            keys = every[begin : begin + self._count]
            times = self.scratch.expiries(keys) if self._any_expires else []
            if expiring := [key for key, at in zip(keys, times, strict=False) if at >= 0]:
                yield from self._with_values(shard, expiring, [at for at in times if at >= 0])
                keys = [key for key, at in zip(keys, times, strict=True) if at < 0]
            if keys:
                yield from self._with_values(shard, keys, [])

    def _with_values(self, shard: ShardId, keys: list[bytes], expiries: list[int]) -> Iterator[Batch]:
        sample = self.scratch.strings(keys[::SAMPLE_EVERY])
        if any(value is not None and len(value) < STRING_BYTES for value in sample):
            strings, others = _split(Batch(shard, keys, self.scratch.strings(keys), expiries), STRING_BYTES)
            yield from _bounded(strings)
            keys, expiries = others.keys, others.expiries
        dumped = Batch(shard, keys, self.scratch.dumps(keys), expiries, is_dumped=True)
        small, rest = _split(dumped, self._bytes_max)
        for key, payload, expire_ms in itertools.zip_longest(rest.keys, rest.values, rest.expiries):
            # Remove the expiry, so that the key does not vanish while its parts are read.
            if payload is not None and (not expire_ms or self.scratch.client.persist(key)):
                self.large[key] = LargeKey(expire_ms or 0, bool(expire_ms) or has_expiring_fields(payload))
            else:
                self.expired += 1
        yield from _bounded(small)


def _split(batch: Batch, bytes_max: int) -> tuple[Batch, Batch]:
    """Split a batch into `(small entries, other entries)`. An entry is small if its key and value total at
    most `bytes_max` bytes. Keys whose value is None go into the second batch."""
    fit, others = list[int](), list[int]()
    for place, (key, value) in enumerate(zip(batch.keys, batch.values, strict=True)):
        (fit if value is not None and len(key) + len(value) <= bytes_max else others).append(place)
    return batch.only(fit), batch.only(others)


def _bounded(batch: Batch) -> Iterator[Batch]:
    """Split a batch of keys into smaller batches of at most `BATCH_BYTES` each. A key that alone exceeds the
    limit gets its own batch."""
    count = len(batch.keys)
    if count > 1 and batch.size > BATCH_BYTES:
        yield from _bounded(batch.only(range(count // 2)))
        yield from _bounded(batch.only(range(count // 2, count)))
    elif count:
        yield batch
