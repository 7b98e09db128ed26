"""The values that shards return for sorting and grouping, and the engine's rules for ordering them.

A reply shows numbers with 12 digits and without a type. So the shards are also asked for *typed* values, with
WITHSORTKEYS or _REQUIRED_FIELDS: `#` and a number with all its digits, `$` and a string, or null.
"""

import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from azimuth.cluster.search.queries.plan import Words

DEFAULT_LIMIT: Final = 10  # the engine's, for FT.SEARCH and for SORTBY in FT.AGGREGATE
# What C's strtod reads completely.
_C_NUMBER: Final = re.compile(
    rb"\s*+(?:(?P<hexadecimal>[-+]?0x(?:[\da-f]++\.?[\da-f]*+|\.[\da-f]++)(?:p[-+]?\d++)?)"
    rb"|(?P<decimal>[-+]?(?P<digits>\d++\.?\d*+|\.\d++)(?:e[-+]?\d++)?)"
    rb"|(?P<word>[-+]?(?:infinity|inf|nan))(?:(?<=nan)\(\w*+\))?)",
    re.IGNORECASE,
)


class Missing(Enum):
    """The value of a field that a document does not have. Unlike null, it sorts last in both directions."""

    MISSING = 0


MISSING: Final = Missing.MISSING


@dataclass(frozen=True, slots=True)
class JsonMatches:
    """A JSON field in DIALECT 3. A reply shows the array of all matches of its path, but the engine computes
    with the first."""

    first: float | bytes | None
    shown: bytes


Value = float | bytes | list[Any] | JsonMatches | None


def first_match(value: Value) -> float | bytes | list[Any] | None:
    """Return the value that the engine computes with."""
    return value.first if isinstance(value, JsonMatches) else value


def ask_typed(names: Sequence[bytes]) -> Words:
    """Return the option that makes a shard add the typed values of the fields `names` to each result."""
    return (b"_REQUIRED_FIELDS", b"%d" % len(names), *names) if names else ()


def from_typed(typed: bytes | None) -> float | bytes | None:
    if typed is None:
        return None
    return float(typed[1:]) if typed[:1] == b"#" else typed[1:]


def as_number(value: object) -> float | None:
    """Convert a number or a string to a float as the engine does. Returns None for any other value, and for a
    string whose number is out of range."""
    if not isinstance(value, bytes):
        return value if isinstance(value, float) else None
    text = value.partition(b"\0")[0]
    if (found := _C_NUMBER.fullmatch(text)) is None:
        return None if text else 0.0
    if found["word"]:
        return float(found["word"])
    try:
        number = float(found["decimal"]) if found["decimal"] else float.fromhex(found["hexadecimal"].decode())
    except OverflowError:
        return None
    is_underflow = not number and (found["digits"] or b"").strip(b"0.")
    return None if is_underflow or math.isinf(number) else number


def display(value: Value) -> bytes | list[Any] | None:
    """Return a value as the engine shows it in a reply."""
    if not isinstance(value, float):
        return value.shown if isinstance(value, JsonMatches) else value
    if math.isnan(value):
        return b"-nan" if math.copysign(1, value) < 0 else b"nan"
    return b"%d" % value if value.is_integer() and -(2**63) <= value < 2**63 else b"%.12g" % value


def string_order(text: bytes) -> tuple[bytes, int]:
    """Return what the engine compares of a string: the part before its first null byte, then its length."""
    return text.partition(b"\0")[0], len(text)


def sort_by[Item](
    items: list[Item], value_of: Callable[[Item], Value | Missing], *, descending: bool
) -> list[Item]:
    """Return `items` in the engine's order of their values. Equal items keep their order."""
    values = [value_of(item) for item in items]
    has_numbers = any(isinstance(value, float) for value in values)

    def key(at: int) -> tuple[int, Any]:
        value = values[at]
        number = as_number(value) if has_numbers else None
        if number is not None and not math.isnan(number):
            return 1, number
        return (2, string_order(value)) if isinstance(value, bytes) else (0, 0)

    present = [at for at, value in enumerate(values) if value is not MISSING]
    last = [item for item, value in zip(items, values, strict=True) if value is MISSING]
    return [items[at] for at in sorted(present, key=key, reverse=descending)] + last
