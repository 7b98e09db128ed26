"""Hashes keys to slots, and parses and checks slot ranges.

The hash is CRC16/XMODEM modulo 16384. It covers the hash tag, which is the text between the first `{` and the
next `}`, or the whole key if the tag is missing or empty. `binascii.crc_hqx` implements that CRC in C.

A range is written `0-5460` or `42`, as in CLUSTER NODES. For ownership see shard_map.py.
"""

import binascii
import operator
import re
from bisect import bisect_right
from collections.abc import Container, Iterable, Sequence
from itertools import count
from typing import Final, cast

from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.az.topology import even_slot_ranges as even_slot_ranges
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.types import SLOT_COUNT, Slot

HOLDS_SHARED_STATE = False

_MASK: Final = SLOT_COUNT - 1
_RANGE: Final = re.compile(r"(0|[1-9][0-9]{0,4})(?:-(0|[1-9][0-9]{0,4}))?")
_crc = binascii.crc_hqx

__all__ = [
    "SlotRange",
    "bitmap_of",
    "check_coverage",
    "even_slot_ranges",
    "key_slot",
    "key_slots",
    "keys_in",
    "parse_slot_range",
    "ranges_of",
    "slots_in",
    "tag_prefix",
]


def key_slot(key: bytes) -> Slot:
    """Return the slot of a key, honouring hash tags."""
    opening = key.find(b"{")
    if opening >= 0:
        closing = key.find(b"}", opening + 1)
        if closing > opening + 1:
            key = key[opening + 1 : closing]
    return Slot(_crc(key, 0) & _MASK)


def key_slots(keys: Sequence[bytes]) -> Sequence[int]:
    """Return the slot of each key. This is several times faster than `key_slot` if no key has a hash tag."""
    if b"{" in b"".join(keys):
        return [key_slot(key) for key in keys]
    return [_crc(key, 0) & _MASK for key in keys]


def keys_in(slots: Container[int], keys: Sequence[bytes]) -> list[bytes]:
    """Return those of `keys` that belong to one of `slots`."""
    return [key for key, slot in zip(keys, key_slots(keys), strict=True) if slot in slots]


def tag_prefix(key: bytes) -> bytes:
    """Return the key up to the end of its hash tag, or b"" if it has none. All keys with this prefix share a
    slot."""
    opening = key.find(b"{")
    closing = key.find(b"}", opening + 1)
    return key[: closing + 1] if 0 <= opening < closing - 1 else b""


def parse_slot_range(text: str) -> SlotRange:
    """Parse a slot range such as `0-5460` or `42`. Raises ConfigError if it is invalid."""
    found = _RANGE.fullmatch(text)
    if found is None:
        raise ConfigError(f"{text!r} is not a slot range; write 0-5460 or 42")
    first = int(found[1])
    last = int(found[2]) if found[2] is not None else first
    if not first <= last < SLOT_COUNT:
        raise ConfigError(f"slot range {text} is not within 0-{SLOT_COUNT - 1} in ascending order")
    return SlotRange(Slot(first), Slot(last))


def slots_in(ranges: Sequence[tuple[int, int]]) -> frozenset[Slot]:
    """Return the slots of `ranges`. Raises ValueError if one is no range of slots."""
    if not all(0 <= first <= last < SLOT_COUNT for first, last in ranges):
        raise ValueError("a slot out of range")
    return cast("frozenset[Slot]", frozenset().union(*(range(first, last + 1) for first, last in ranges)))


def bitmap_of(ranges: Iterable[tuple[int, int]]) -> int:
    """Return a number in which bit n is set if slot n is in one of `ranges`."""
    digits = bytearray(b"0" * SLOT_COUNT)
    for first, last in ranges:
        digits[first : last + 1] = b"1" * (last + 1 - first)
    return int(digits[::-1], 2)


def ranges_of(slots: Iterable[int]) -> list[SlotRange]:
    """Return the fewest ranges that cover exactly `slots`, in ascending order."""
    ordered = cast("list[Slot]", sorted(frozenset(slots)))
    if ordered and ordered[-1] - ordered[0] < len(ordered):
        return [SlotRange(ordered[0], ordered[-1])]
    missing_before = list(map(operator.sub, ordered, count(), strict=False))  # equal within one range
    ranges, end = [], 0
    while (start := end) < len(ordered):
        end = bisect_right(missing_before, missing_before[start], start)
        ranges.append(SlotRange(ordered[start], ordered[end - 1]))
    return ranges


def check_coverage(ranges: Sequence[SlotRange]) -> None:
    """Raise ConfigError unless every slot is in exactly one of the ranges."""
    expected = 0
    for first, last in sorted(ranges):
        if first > last:
            raise ConfigError(f"slot range {first}-{last} is not in ascending order")
        if first < expected:
            raise ConfigError(f"slot {first} is in two ranges")
        if first > expected:
            raise ConfigError(f"slot {expected} is in no range")
        expected = last + 1
    if expected != SLOT_COUNT:
        raise ConfigError(
            f"slot {expected} is in no range" if expected < SLOT_COUNT else "there are 16384 slots"
        )
