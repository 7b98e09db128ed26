"""The values that shards return for sorting and grouping, and the engine's rules for ordering them.

A reply shows numbers with 12 digits and without a type. So the shards are also asked for *typed* values, with
WITHSORTKEYS or _REQUIRED_FIELDS: `#` and a number with all its digits, `$` and a string, or null.
"""

import math
from collections.abc import Callable, Sequence
from enum import Enum
from typing import Any, Final, TypeVar

from azimuth.cluster.front.search.plan import Words

DEFAULT_LIMIT: Final = 10  # the engine's, for FT.SEARCH and for SORTBY in FT.AGGREGATE
Item = TypeVar("Item")


class Missing(Enum):
    """The value of a field that a document does not have. Unlike null, it sorts last in both directions."""

    MISSING = 0


MISSING: Final = Missing.MISSING
Value = float | bytes | list[Any] | None


def ask_typed(names: Sequence[bytes]) -> Words:
    """Return the option that makes a shard add the typed values of the fields `names` to each result."""
    return (b"_REQUIRED_FIELDS", b"%d" % len(names), *names) if names else ()


def from_typed(typed: bytes | None) -> float | bytes | None:
    if typed is None:
        return None
    return float(typed[1:]) if typed[:1] == b"#" else typed[1:]


def as_number(value: object) -> float | None:
    """Return a number, or a string that holds one, as a float. Returns None for any other value."""
    if not isinstance(value, bytes):
        return value if isinstance(value, float) else None
    try:
        return None if b"_" in value else float(value)
    except ValueError:
        return None


def display(value: Value) -> bytes | list[Any] | None:
    """Return a value as the engine shows it in a reply."""
    if not isinstance(value, float):
        return value
    return b"%d" % value if value.is_integer() and -(2**63) <= value < 2**63 else b"%.12g" % value


def sort_by(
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
        return (2, value) if isinstance(value, bytes) else (0, 0)

    present = [at for at, value in enumerate(values) if value is not MISSING]
    last = [item for item, value in zip(items, values, strict=True) if value is MISSING]
    return [items[at] for at in sorted(present, key=key, reverse=descending)] + last
