"""Runs the GROUPBY of FT.AGGREGATE across shards: each shard reduces its own documents to partial results,
and the node combines those of equal groups."""

import math
import struct
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from azimuth.cluster.errors import Err
from azimuth.cluster.search.queries.added_fields import AddedFields
from azimuth.cluster.search.queries.distinct import apply_type, count_distinct, merge_lists, needs_types
from azimuth.cluster.search.queries.options import Option
from azimuth.cluster.search.queries.plan import Words, not_mergeable, quoted
from azimuth.cluster.search.queries.rows import (
    JsonMatches,
    Value,
    as_number,
    display,
    first_match,
    from_typed,
)

# RediSearch 2.10 frees a value that is still in use if more groups than this refer to it.
REFERENCES_MAX: Final = 65_000
ARRAY_ITEMS_MAX: Final = 1_024  # in the result of split()
_SELECT_NUMBERS: Final = (
    "select the documents that have a number, for example with @field:[-inf +inf] on a NUMERIC field"
)


class Row(NamedTuple):
    """A row of FT.AGGREGATE."""

    shown: dict[bytes, Any]  # the fields, as the reply shows them
    values: dict[bytes, Value]  # the exact values of the fields that the merge needs


class TypesNeeded(Exception):
    """The shards' lists of some fields cannot be merged without the types of their values (distinct.py)."""

    def __init__(self, fields: list[bytes]) -> None:
        self.fields = fields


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
        if math.isnan(total):  # the engine forgets the values before a NaN
            raise not_mergeable("MIN or MAX of a field that holds nan, or both infinities", _SELECT_NUMBERS)
        number = as_number(sample)
        if not extreme and math.isinf(total) and (distinct == 1 or choose([total, 0.0]) == total):
            numbers.append(total)
        elif extreme or (total and math.isfinite(total)) or (number is not None and math.isfinite(number)):
            numbers.append(extreme)
        elif distinct > (isinstance(sample, bytes) and number is None):
            may_have_zero = True
    result = choose(numbers or [0.0])
    if may_have_zero and choose([result, 0.0]) != result:
        raise not_mergeable("MIN or MAX of a field that also holds text or null", _SELECT_NUMBERS)
    return 0.0 if math.isinf(result) else result


# These partial results are the group's smallest and largest value, of any type.
_SAMPLES: Final = (b"ASC", b"DESC")
_LIST_PARTIALS: Final = (b"TOLIST", b"COUNT_DISTINCT", b"ASC")
_REDUCERS: Final = {
    b"COUNT": _Reducer((b"COUNT",), _sum),
    b"SUM": _Reducer((b"SUM",), _sum),
    b"AVG": _Reducer((b"SUM", b"COUNT"), lambda partials: _sum(partials) / _sum(partials, 1)),
    b"MIN": _Reducer((b"MIN", b"COUNT_DISTINCT", b"SUM", b"ASC"), lambda partials: _extreme(min, partials)),
    b"MAX": _Reducer((b"MAX", b"COUNT_DISTINCT", b"SUM", b"DESC"), lambda partials: _extreme(max, partials)),
    b"TOLIST": _Reducer(_LIST_PARTIALS, merge_lists),
    b"COUNT_DISTINCT": _Reducer(_LIST_PARTIALS, count_distinct),
    b"COUNT_DISTINCTISH": _Reducer(_LIST_PARTIALS, count_distinct),
}


class Grouping:
    """One GROUPBY with its reducers."""

    def __init__(
        self, group_by: Option, reducers: Sequence[Option], added: AddedFields, with_types: Collection[bytes]
    ) -> None:
        """Plan the shards' part. `added` describes the earlier steps. For the fields `with_types`, the shards
        also report the types of the values. Raises Err if a reducer is invalid or cannot be merged."""
        self._keys, self._added = [name.removeprefix(b"@") for name in group_by.arguments], added
        self.words: list[bytes] = []  # what the shards execute
        self._type_lists = {field: b"__azimuth_type_%d" % at for at, field in enumerate(with_types)}
        for field, name in self._type_lists.items():
            loading, readable = added.make_readable(field, copy=name + b"_value")
            self.words += (*loading, *apply_type(readable, name))
        self.words += group_by.words
        for name in self._type_lists.values():
            self.words += (b"REDUCE", b"TOLIST", b"1", b"@" + name, b"AS", name)
        self.typed = [*self._keys]  # the fields whose typed values the shards must return
        self._outputs: dict[bytes, tuple[_Reducer, list[bytes]]] = {}  # with the names of the partial results
        self._lists_without_types: dict[
            bytes, list[bytes]
        ] = {}  # the names of their partial results, by field
        for option in reducers:
            self._add(option)
        self._check_references()
        self.fields = [*self._keys, *self._outputs]  # of a merged row

    def _check_references(self) -> None:
        """Raise Err if one document's value could be kept by too many groups of a shard. That needs arrays
        among the keys. A partial result of TOLIST keeps the value once, and a sample keeps it twice."""
        arrays = sum(key in self._added.arrays for key in self._keys)
        keeping = sum(reducer.partials[-1] in _SAMPLES for reducer, _ in self._outputs.values())
        if arrays and 3 * keeping * ARRAY_ITEMS_MAX ** min(arrays, 2) > REFERENCES_MAX:
            raise not_mergeable(
                "A GROUPBY of results of split() with these MIN, MAX, TOLIST or COUNT_DISTINCT",
                "group by one such field, with at most 20 of these reducers",
            )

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
        if reducer.partials == _LIST_PARTIALS:
            field = arguments[0].removeprefix(b"@")
            if field in self._type_lists:
                names.append(self._type_lists[field])
            else:
                self._lists_without_types[field] = names
        self._outputs[alias] = reducer, names

    def merge(self, rows: Iterable[Row]) -> list[Row]:
        """Combine the shards' rows that belong to the same group. Raises TypesNeeded, or Err."""
        groups: dict[tuple[Any, ...], list[Row]] = {}
        for row in rows:
            groups.setdefault(tuple(_group_key(row, key) for key in self._keys), []).append(row)
        if fields := [
            field
            for field, names in self._lists_without_types.items()
            if any(
                needs_types(_partials(parts, names), has_one_type=field not in self._added)
                for parts in groups.values()
            )
        ]:
            raise TypesNeeded([*self._type_lists, *fields])
        return [self._combine(parts) for parts in groups.values()]

    def _combine(self, parts: Sequence[Row]) -> Row:
        first = parts[0]
        merged = Row(
            {key: first.shown.get(key) for key in self._keys},
            {key: _key_value(first, key) for key in self._keys},
        )
        for alias, (reducer, names) in self._outputs.items():
            merged.values[alias] = reducer.combine(_partials(parts, names))
            merged.shown[alias] = display(merged.values[alias])
        return merged


def _partials(parts: Sequence[Row], names: Sequence[bytes]) -> list[list[Any]]:
    """Return each shard's partial results `names` for a group. They are typed, except for lists."""
    return [[part.values.get(name, part.shown[name]) for name in names] for part in parts]


def _key_value(row: Row, name: bytes) -> Value:
    """Return the whole value of the group key `name` in a shard's row."""
    value, shown = row.values[name], row.shown.get(name)
    if isinstance(value, bytes) and isinstance(shown, bytes) and shown.startswith(value + b"\0"):
        return shown  # a typed string ends at its first null byte
    if isinstance(shown, bytes) and shown != display(value):
        assert not isinstance(value, list | JsonMatches), "a typed value is simple"
        return JsonMatches(value, shown)
    return value


def _group_key(row: Row, name: bytes) -> object:
    """Return a hashable form of a row's field `name`. Like the engine, it compares numbers bit by bit."""
    value = first_match(_key_value(row, name))
    return (struct.pack("d", value),) if isinstance(value, float) else value


def read_row(shown: dict[bytes, Any], typed: Mapping[bytes, bytes | None]) -> Row:
    return Row(shown, {name: from_typed(value) for name, value in typed.items()})
