"""Merges the TOLIST and COUNT_DISTINCT of several shards.

A shard's list shows numbers with 12 digits and without a type. So if a text that looks like a number occurs
twice, the values may still differ. The query is then repeated with steps that report the types of the values
in each group, and it is refused unless they prove that equal texts are equal values.

Those steps are not in the first query, because they would slow down the usual case, a field of strings.
Grouping again by the list's items would give exact values, but crashes RediSearch 2.10 beyond 65,535 items.
"""

import json
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any, Final

from azimuth.cluster.errors import Err
from azimuth.cluster.search.queries.plan import Words, not_mergeable
from azimuth.cluster.search.queries.rows import as_number, display

# The engine's NaN equals every number, and abs() returns it for anything but a number or a numeric string.
_IS_NUMERIC: Final = b"exists(@x) && abs(@x) != -1"
_IS_NUMBER: Final = _IS_NUMERIC + b" && lower(@x) < ''"  # lower() returns null for a number
# The text of the number is rounded, or hides the sign of -0.
_IS_INEXACT: Final = _IS_NUMBER + b" && (abs(@x) != abs(to_str(@x)) || sqrt(@x) ^ -1 < 0)"
_TYPE: Final = b"(%b) + (%b) + (%b)" % (_IS_NUMERIC, _IS_NUMBER, _IS_INEXACT)
_OTHER, _STRING, _NUMBER = b"0", b"1", b"2"  # results of `_TYPE`; 3 is a number with an inexact text


def apply_type(field: bytes, name: bytes) -> Words:
    """Return the step that stores the type of a document's `field` as `name`."""
    return b"APPLY", _TYPE.replace(b"@x", b"@" + field), b"AS", name


def needs_types(partials: Sequence[Any], *, has_one_type: bool) -> bool:
    """Return whether the shards' lists for a group cannot be merged without the types of their values.
    `has_one_type` is whether the field holds either numbers or strings, as a field of the schema does."""
    if has_one_type and not any(isinstance(sample, float) for _, _, sample, *_ in partials):
        return False
    return _has_repeated_number(_count_items(partials))


def merge_lists(partials: Sequence[Any]) -> list[Any]:
    """Return the distinct values of a group. Raises Err if they cannot be determined exactly.

    Each of `partials` holds a shard's list, its exact count of distinct values, one of its typed values, and
    the list of the values' types if that was asked for.
    """
    counts = _count_items(partials)
    # The engine may drop a list's item that compares as equal to another one, such as "1" and 1.
    if any(len(items) - items.count(None) != count for items, count, *_ in partials):
        raise _ambiguous_numbers()
    types = {code for partial in partials for listed in partial[3:] for code in listed}
    if types and types - {_OTHER} not in ({_STRING}, {_NUMBER}) and _has_repeated_number(counts):
        raise _ambiguous_numbers()
    # A multi-value field has its first value as its typed value. A string is its own typed value.
    has_json_strings = any(
        _first_json_value(sample) is not None and sample in items for items, _, sample, *_ in partials
    )
    if not has_json_strings and _has_equal_first_values(counts):
        raise not_mergeable(
            "TOLIST or COUNT_DISTINCT of JSON arrays with the same first value",
            "LOAD the field and use DIALECT 2",
        )
    return list(counts)


def count_distinct(partials: Sequence[Any]) -> float:
    """Return how many values `merge_lists` finds, besides null."""
    return float(sum(item is not None for item in merge_lists(partials)))


def _count_items(partials: Sequence[Any]) -> Counter[bytes | None]:
    """Count how often each item occurs in the shards' lists. Raises Err if an item is a list."""
    items = [item for partial in partials for item in partial[0]]
    if any(isinstance(item, list | dict) for item in items):
        raise not_mergeable("A list of lists", "reduce a field with simple values")
    return Counter(items)


def _has_repeated_number(counts: Counter[bytes | None]) -> bool:
    return any(count > 1 and item and as_number(item) is not None for item, count in counts.items())


def _ambiguous_numbers() -> Err:
    return not_mergeable(
        'TOLIST or COUNT_DISTINCT of numbers with more than 12 digits, of -0, or of both 1 and "1"',
        "compare the values by their first 12 digits, with LOAD 1 @f FILTER exists(@f) APPLY format('%s',@f) "
        "AS f before GROUPBY",
    )


def _has_equal_first_values(items: Collection[bytes | None]) -> bool:
    """Return whether a JSON array among `items` has the first value of another item. The engine compares the
    values of a multi-value JSON field by the first only, and keeps the array that it finds first."""
    firsts = [first for first in map(_first_json_value, items) if first is not None]
    return len(set(firsts)) < len(firsts) or any(display(first) in items for first in firsts)


def _first_json_value(shown: object) -> float | bytes | None:
    """Return the value by which the engine compares the JSON array `shown`. Returns None if
    `shown` is not a JSON array with elements."""
    if not isinstance(shown, bytes) or shown[:1] != b"[":
        return None
    try:
        first = json.loads(shown, parse_int=float)[0]
        first = first[0] if isinstance(first, list) else first
        if isinstance(first, float | bool):
            return float(first)
        return (first if isinstance(first, str) else json.dumps(first)).encode()
    except ValueError, IndexError, RecursionError:
        return None
