"""Runs the GROUPBY of FT.AGGREGATE across shards: each shard reduces its own documents to partial results,
and the node combines those of equal groups."""

import json
import math
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from azimuth.cluster.errors import Err
from azimuth.cluster.front.search.options import Option
from azimuth.cluster.front.search.plan import Words, not_mergeable, quoted
from azimuth.cluster.front.search.rows import Value, as_number, display, from_typed

SHOWN_DIGITS: Final = 12  # of a number that is not whole, in a reply
_DECIMAL: Final = re.compile(rb"[-+]?\d{1,99}(?:\.\d*)?")
_MAY_BE_NUMBER: Final = re.compile(rb"\s*(?:[-+]?(?:[\d.]|inf|nan)|\Z)", re.IGNORECASE)  # for C's strtod


class Row(NamedTuple):
    """A row of FT.AGGREGATE."""

    shown: dict[bytes, Any]  # the fields, as the reply shows them
    values: dict[bytes, Value]  # the exact values of the fields that the merge needs


def _distinct(partials: Sequence[Any]) -> list[Any]:
    """Return the union of the shards' lists of distinct values. Each of `partials` begins with a shard's list
    and one of its typed values. Raises Err if the union cannot be determined exactly."""
    lists = [partial[0] for partial in partials]
    if any(isinstance(item, list | dict) for items in lists for item in items):
        raise not_mergeable("A list of lists", "reduce a field with simple values")
    counts = Counter(item for items in lists for item in items)
    for item, count in counts.items():
        if count > 1 and _may_be_rounded(item):
            raise not_mergeable(
                f"A list of numbers with {SHOWN_DIGITS} or more digits",
                "scale or round them with APPLY before GROUPBY",
            )
    # A multi-value field has its first value as its typed value. A string is its own typed value.
    has_json_strings = any(
        _first_json_value(sample) is not None and sample in items for items, sample, *_ in partials
    )
    if not has_json_strings and _has_equal_first_values(counts):
        raise not_mergeable(
            "TOLIST or COUNT_DISTINCT of JSON arrays with the same first value",
            "LOAD the field and use DIALECT 2",
        )
    return list(counts)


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
    except (ValueError, IndexError, RecursionError):
        return None


def _may_be_rounded(shown: bytes | None) -> bool:
    """Return whether `shown` looks like a number that was rounded for a reply."""
    if shown is None or not (b"." in shown or b"e+" in shown) or as_number(shown) is None:
        return False
    return b"e+" in shown or len(shown.partition(b"e")[0].replace(b".", b"").lstrip(b"-0")) >= SHOWN_DIGITS


def _count_distinct(partials: Sequence[Any]) -> float:
    if any(len(set(filter(_is_simple, items))) != count for items, _, count in partials):
        raise not_mergeable("COUNT_DISTINCT of lists or long numbers", "group by the field instead")
    return float(sum(item is not None for item in _distinct(partials)))


def _is_simple(item: object) -> bool:
    return isinstance(item, bytes)


class _Reducer(NamedTuple):
    partials: Words  # the reducers that each shard runs instead
    combine: Callable[[Sequence[Any]], Value]  # takes each shard's results of these


def _sum(partials: Sequence[Any], at: int = 0) -> float:
    return float(sum(partial[at] for partial in partials))


def _extreme(choose: Callable[[Iterable[float]], float], partials: Sequence[Any]) -> float:
    """Combine the shards' results of MIN or MAX with `choose`. A shard also returns 0 if it has no number or
    the result is infinite, so its other partial results must show which case applies. Raises Err if they do
    not, and the result depends on it."""
    numbers, may_have_zero = list[float](), False
    for extreme, distinct, total, sample in partials:
        is_text = isinstance(sample, bytes) and not _MAY_BE_NUMBER.match(sample)
        is_number = isinstance(sample, float) or (isinstance(sample, bytes) and _DECIMAL.fullmatch(sample))
        if not extreme and sample in (math.inf, -math.inf):
            numbers.append(sample)
        elif extreme or total or is_number:
            numbers.append(extreme)
        elif distinct > is_text:
            may_have_zero = True
    result = choose(numbers or [0.0])
    if may_have_zero and choose([result, 0.0]) != result:
        raise not_mergeable(
            "MIN or MAX of a field that also holds text or null",
            "select the documents that have a number, for example with @field:[-inf +inf] on a NUMERIC field",
        )
    return 0.0 if math.isinf(result) else result


# These partial results are the group's smallest and largest value, of any type.
_SAMPLES: Final = (b"ASC", b"DESC")
_REDUCERS: Final = {
    b"COUNT": _Reducer((b"COUNT",), _sum),
    b"SUM": _Reducer((b"SUM",), _sum),
    b"AVG": _Reducer((b"SUM", b"COUNT"), lambda partials: _sum(partials) / _sum(partials, 1)),
    b"MIN": _Reducer((b"MIN", b"COUNT_DISTINCT", b"SUM", b"ASC"), lambda partials: _extreme(min, partials)),
    b"MAX": _Reducer((b"MAX", b"COUNT_DISTINCT", b"SUM", b"DESC"), lambda partials: _extreme(max, partials)),
    b"TOLIST": _Reducer((b"TOLIST", b"ASC"), _distinct),
    b"COUNT_DISTINCT": _Reducer((b"TOLIST", b"ASC", b"COUNT_DISTINCT"), _count_distinct),
    b"COUNT_DISTINCTISH": _Reducer((b"TOLIST", b"ASC", b"COUNT_DISTINCT"), _count_distinct),
}


class Grouping:
    """One GROUPBY with its reducers."""

    def __init__(self, group_by: Option, reducers: Sequence[Option]) -> None:
        """Plan the shards' part. Raises Err if a reducer is invalid or cannot be merged."""
        self._keys = [name.removeprefix(b"@") for name in group_by.arguments]
        self.words = [*group_by.words]  # what the shards execute
        self.typed = [*self._keys]  # the fields whose typed values the shards must return
        self._outputs: dict[bytes, tuple[_Reducer, list[bytes]]] = {}  # with the names of the partial results
        for option in reducers:
            self._add(option)
        self.fields = [*self._keys, *self._outputs]  # of a merged row

    def _add(self, option: Option) -> None:
        function, *arguments = option.arguments
        reducer = _REDUCERS.get(function.upper())
        if reducer is None:
            known = ", ".join(name.decode() for name in _REDUCERS)
            raise not_mergeable(f"The reducer {quoted(function)}", f"use {known}, or reduce in the client")
        if len(arguments) != (function.upper() != b"COUNT"):
            raise Err(f"Bad arguments for {function.upper().decode()}")
        generated = b"__generated_alias" + function + b",".join(name.lstrip(b"@") for name in arguments)
        (alias,) = option.clauses.get(b"AS", (generated.lower(),))
        if alias in self._outputs or alias in self._keys:
            raise Err(f"Property {quoted(alias)} specified more than once")
        names = [b"__azimuth_%d_%b" % (len(self._outputs), partial) for partial in reducer.partials]
        for partial, name in zip(reducer.partials, names, strict=True):
            if partial in _SAMPLES:
                call: Words = (b"FIRST_VALUE", b"4", *arguments, b"BY", *arguments, partial)
            else:
                call = (partial, b"0") if partial == b"COUNT" else (partial, b"1", *arguments)
            self.words += (b"REDUCE", *call, b"AS", name)
            self.typed += [] if partial == b"TOLIST" else [name]
        self._outputs[alias] = reducer, names

    def merge(self, rows: Iterable[Row]) -> list[Row]:
        """Combine the shards' rows that belong to the same group."""
        groups: dict[tuple[Any, ...], list[Row]] = {}
        for row in rows:
            groups.setdefault(tuple(_group_key(row, key) for key in self._keys), []).append(row)
        return [self._combine(parts) for parts in groups.values()]

    def _combine(self, parts: Sequence[Row]) -> Row:
        first = parts[0]
        merged = Row(
            {key: first.shown.get(key) for key in self._keys}, {key: first.values[key] for key in self._keys}
        )
        for alias, (reducer, names) in self._outputs.items():
            partials = [[part.values.get(name, part.shown[name]) for name in names] for part in parts]
            merged.values[alias] = reducer.combine(partials)
            merged.shown[alias] = display(merged.values[alias])
        return merged


def _group_key(row: Row, name: bytes) -> object:
    """Return a hashable form of a row's field `name`, in which NaN equals NaN."""
    value, shown = row.values[name], row.shown.get(name)
    if isinstance(value, bytes) and isinstance(shown, bytes) and shown.startswith(value + b"\0"):
        return shown  # a typed string ends at its first null byte
    return (value.hex(),) if isinstance(value, float) else value


def read_row(shown: dict[bytes, Any], typed: Mapping[bytes, bytes | None]) -> Row:
    return Row(shown, {name: from_typed(value) for name, value in typed.items()})
