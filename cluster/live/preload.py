"""Loads keys of all types into a real cluster, and compares each value and expiry time later.

The expected replies are computed here and never read from the cluster, so a comparison also finds data that
all replicas have lost alike. The keys have no hash tags, so they are spread evenly over the slots.
"""

import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from copy import copy
from typing import Any, Final, NamedTuple

import hiredis

from azimuth.cluster.control.slowness import SystemClock, slowness
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.clients.raw_client import Address, Connection, Lost, Security
from azimuth.cluster.shard.routing.slots import key_slot

PREFIX: Final = b"azimuth-preload"
KINDS: Final = (
    b"string",
    b"counter",
    b"hash",
    b"list",
    b"set",
    b"zset",
    b"stream",
    b"bitmap",
    b"hll",
    b"geo",
)
LARGE_EVERY: Final = 997  # a prime, so that every kind has large values
LARGE_ELEMENTS: Final = 600  # too many for the engine's compact encodings
EXPIRY_MS: Final = 365 * 86_400_000  # more than the sum of any run's clock jumps
NO_EXPIRY, MISSING = -1, -2  # replies of PEXPIRETIME
BATCH_KEYS: Final = 500
TIMEOUT_S: Final = 60.0  # without progress

Words = tuple[bytes | int, ...]


class Key(NamedTuple):
    """One version of a key, with the packed commands that write and read it."""

    name: bytes
    slot: int
    writes: tuple[bytes, ...]
    reads: tuple[bytes, bytes]  # of the value and the expiry time
    value: object
    expiry_ms: int


def _contents(kind: bytes, name: bytes, serial: int, size: int) -> tuple[list[Words], Words, object]:
    """Return the commands that create a value from `serial`, the command that reads it, and its reply."""
    items = [b"%d\0\xff%d" % (serial, place) for place in range(size)]
    numbered = [word for place, item in enumerate(items) for word in (b"%d" % place, item)]
    match kind:
        case b"string":
            return [(b"SET", name, b"".join(items))], (b"GET", name), b"".join(items)
        case b"counter":
            return [(b"INCRBY", name, serial)], (b"GET", name), b"%d" % serial
        case b"hash":
            return [(b"HSET", name, *numbered)], (b"HGETALL", name), numbered
        case b"list":
            return [(b"RPUSH", name, *items)], (b"LRANGE", name, 0, -1), items
        case b"set":
            return [(b"SADD", name, *items)], (b"SMEMBERS", name), items
        case b"zset":
            return [(b"ZADD", name, *numbered)], (b"ZREVRANGE", name, 0, -1, b"WITHSCORES"), numbered[::-1]
        case b"stream":
            entry = b"%d-1" % serial
            return [(b"XADD", name, entry, *numbered)], (b"XRANGE", name, b"-", b"+"), [[entry, numbered]]
        case b"bitmap":
            return [(b"SETBIT", name, serial % 31 * 8, 1)], (b"GET", name), bytes(serial % 31) + b"\x80"
        case b"hll":
            return [(b"PFADD", name, *range(1 + serial % 7))], (b"PFCOUNT", name), 1 + serial % 7
    # The score of a position is its geohash.
    return [(b"GEOADD", name, 0, 0, items[0])], (b"ZRANGEBYSCORE", name, 3 << 50, 3 << 50), items[:1]


def _pack(*words: bytes | int) -> bytes:
    return bytes(hiredis.pack_command(words))  # type: ignore[arg-type]  # its stub allows only one word


def _is_same_value(key: Key, found: Any) -> bool:
    """Return whether the reply `found` shows the value of `key`. Sets and hashes have no order."""
    expected: Any = key.value
    if found == expected or not isinstance(found, list):
        return bool(found == expected)
    if b":hash:" in key.name:
        pairs = [sorted(zip(it[::2], it[1::2], strict=True)) for it in (found, expected)]
        return pairs[0] == pairs[1]
    return b":set:" in key.name and sorted(found) == sorted(expected)


def _is_refusal(reply: object) -> bool:
    return isinstance(reply, hiredis.ReplyError) and not str(reply).startswith("WRONGTYPE")


class PreloadedKeys:
    """The keys that a run has loaded. Every method raises AzimuthError if the cluster does not serve them."""

    def __init__(self, count: int, primaries: Callable[[], dict[int, Address]], security: Security) -> None:
        """Prepare `count` keys. `primaries` returns the address that serves each slot now."""
        self.count = count
        self._primaries = primaries
        self._security = security
        self._expiry_ms = time.time_ns() // 1_000_000 + EXPIRY_MS
        self._serial = 0
        self._keys = [self._next_version(number) for number in range(count)]

    def _next_version(self, number: int) -> Key:
        self._serial = serial = self._serial + 1
        kind = KINDS[number % len(KINDS)]
        name = b"%s:%s:%d" % (PREFIX, kind, number)
        writes, read, value = _contents(kind, name, serial, 3 if serial % LARGE_EVERY else LARGE_ELEMENTS)
        expiry_ms = NO_EXPIRY if serial % 3 else self._expiry_ms + serial
        if expiry_ms != NO_EXPIRY:
            writes.append((b"PEXPIREAT", name, expiry_ms))
        packed = tuple(_pack(*words) for words in [(b"DEL", name), *writes])  # DEL makes a retry safe
        return Key(
            name, key_slot(name), packed, (_pack(*read), _pack(b"PEXPIRETIME", name)), value, expiry_ms
        )

    def in_other_cluster(
        self, primaries: Callable[[], dict[int, Address]], security: Security
    ) -> PreloadedKeys:
        """Return these keys as they should be in a restored cluster, whose clients need `security`."""
        other = copy(self)
        other._primaries, other._security = primaries, security
        return other

    def load(self) -> None:
        self._write(self._keys)

    def change_some(self, chance: random.Random) -> None:
        """Rewrite or delete 1 % of the keys, so that an outdated copy of a slot is detected."""
        numbers = chance.sample(range(self.count), max(1, self.count // 100))
        for place, number in enumerate(numbers):
            key = self._next_version(number)
            self._keys[number] = key if place % 4 else key._replace(writes=key.writes[:1], expiry_ms=MISSING)
        self._write([self._keys[number] for number in numbers])

    def _write(self, keys: Sequence[Key]) -> None:
        for _ in self._execute(keys, lambda key: key.writes):
            pass

    def differences(self) -> list[str]:
        """Read every key, and return a description of each that is not as it was written."""
        found = []
        for key, (value, expiry_ms) in self._execute(self._keys, lambda key: key.reads):
            if expiry_ms == key.expiry_ms and (expiry_ms == MISSING or _is_same_value(key, value)):
                continue
            if MISSING in (expiry_ms, key.expiry_ms):
                problem = "is missing" if expiry_ms == MISSING else "exists although it was deleted"
            elif expiry_ms != key.expiry_ms:
                problem = f"has the expiry time {expiry_ms} instead of {key.expiry_ms}"
            else:
                problem = f"has the value {value!r:.80} instead of {key.value!r:.80}"
            found.append(f"{key.name.decode()} in slot {key.slot} {problem}")
        return found

    def describe_differences(self) -> str:
        """Read every key, and summarize the differences. Returns "" if there are none."""
        found = self.differences()
        return f"{len(found):,} of {self.count:,} keys differ: {'; '.join(found[:3])}" if found else ""

    def _execute(
        self, keys: Sequence[Key], commands_of: Callable[[Key], Sequence[bytes]]
    ) -> Iterator[tuple[Key, list[object]]]:
        """Send the commands of each key to its primary until none is refused, and yield their replies."""
        waiter, trouble = (
            SystemClock().waiter(TIMEOUT_S, poll_s=0.2, error=AzimuthError),
            "no primary answers",
        )
        while True:
            primaries, done = self._primaries(), set()
            for address in sorted(set(primaries.values())):
                own = [key for key in keys if primaries.get(key.slot) == address]
                for key, replies in self._exchange(address, own, commands_of):
                    if any(map(_is_refusal, replies)):
                        trouble = f"{key.name.decode()}: {next(filter(_is_refusal, replies))}"
                        break
                    done.add(key.name)
                    yield key, replies
            if not (keys := [key for key in keys if key.name not in done]):
                return
            if done:
                waiter.deadline.extend()
            waiter.sleep_or_raise(f"the cluster to serve {len(keys):,} preloaded keys", trouble)

    def _exchange(
        self, address: Address, keys: Sequence[Key], commands_of: Callable[[Key], Sequence[bytes]]
    ) -> Iterator[tuple[Key, list[object]]]:
        """Yield the replies of one node for each of `keys`, until the connection is lost."""
        timeout_s = TIMEOUT_S * slowness()
        with suppress(OSError, Lost), closing(Connection(address, timeout_s, self._security)) as connection:
            for first in range(0, len(keys), BATCH_KEYS):
                batch, end = keys[first : first + BATCH_KEYS], 0
                commands = [command for key in batch for command in commands_of(key)]
                replies = connection.exchange(b"".join(commands), len(commands), time.monotonic() + timeout_s)
                for key in batch:
                    begin, end = end, end + len(commands_of(key))
                    yield key, replies[begin:end]
