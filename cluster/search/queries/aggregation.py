"""Plans FT.AGGREGATE across shards, and merges the shards' rows.

The shards run all steps up to and including the first GROUPBY, and the node runs the rest.

* Without GROUPBY, each shard returns its rows that could be in the result. The node keeps the nearest ones of
  a KNN query, and sorts and limits them again. A FILTER after KNN, SORTBY or LIMIT must not remove rows
  before that, so the shards only mark the rows that it would remove.
* With GROUPBY, the node combines the shards' groups (groups.py), and runs the later steps itself.

Refused across shards: a GROUPBY after KNN, SORTBY, LIMIT or another GROUPBY, and reducers and functions that
the node does not have.
"""

import math
import re
import sys
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from typing import Any, Final

from azimuth.cluster.errors import Err
from azimuth.cluster.search.queries import replies
from azimuth.cluster.search.queries.added_fields import AddedFields
from azimuth.cluster.search.queries.expressions import Expression, check_no_null, compile_expression, is_true
from azimuth.cluster.search.queries.groups import Grouping, Row, TypesNeeded, read_row
from azimuth.cluster.search.queries.hits import page_of
from azimuth.cluster.search.queries.options import (
    AGGREGATE_OPTIONS,
    Knn,
    Option,
    checked_distance,
    find_knn,
    split_options,
    timeout_of,
    whole_number,
    words_of,
)
from azimuth.cluster.search.queries.plan import (
    MERGED_ROWS_MAX,
    Plan,
    RetryWithPlan,
    Words,
    check_row_count,
    merge_bytes,
    not_mergeable,
    only_reply,
    quoted,
)
from azimuth.cluster.search.queries.results import Result, read_rows
from azimuth.cluster.search.queries.rows import (
    DEFAULT_LIMIT,
    MISSING,
    JsonMatches,
    Missing,
    Value,
    ask_typed,
    display,
    first_match,
    sort_by,
)

EXPIRY_CHECKS: Final = 10_000  # so many matches are checked for expiry
CURSOR_ROWS_MAX: Final = 1_000_000  # if the rows are only concatenated
CURSOR_TIMEOUT_MS: Final = 3_000  # the default for a cursor, whose rows are all computed at once
_ROW_BYTES, _TYPED_VALUE_BYTES = 1_100, 100  # of the objects that a merge makes for a row
_RESULT_COPIES: Final = 3  # the packed rows, the encoded rows, and the reply
STEPS: Final = frozenset(b"LOAD APPLY FILTER GROUPBY REDUCE SORTBY LIMIT".split())
_NOT_FOR_SEARCH: Final = frozenset({b"ADDSCORES", b"FORMAT", b"WITHOUTCOUNT"})
_NAME_IN_EXPRESSION: Final = re.compile(rb"\w+")

Step = Callable[[list[Row]], list[Row]]
# Stores a result that a client reads in pages, and returns the first. Takes the option WITHCURSOR.
OpenCursor = Callable[[Option, Result], bytes]


def plan_aggregate(
    args: Sequence[bytes],
    protocol: int,
    open_cursor: OpenCursor,
    *,
    has_one_shard: bool,
    row_bytes_max: int = sys.maxsize,
    with_types: Collection[bytes] = (),
) -> Plan:
    """Plan `FT.AGGREGATE index query …`. For the fields `with_types`, the shards also report the types of the
    values. A decoded row may take `row_bytes_max` of memory. Raises Err if the arguments are invalid, or if
    the shards' results could not be merged exactly."""
    options = split_options(args[3:], AGGREGATE_OPTIONS)
    named = {option.name: option for option in options}
    steps = [option for option in options if option.name in STEPS]
    settings = [option for option in options if option.name not in STEPS and option.name != b"WITHCURSOR"]
    cursor, timeout_ms = named.get(b"WITHCURSOR"), timeout_of(named)
    head = (*args[:3], *words_of(settings))
    if cursor is not None and timeout_ms is None:
        head, timeout_ms = (*head, b"TIMEOUT", b"%d" % CURSOR_TIMEOUT_MS), CURSOR_TIMEOUT_MS
    matching = words_of(option for option in settings if option.name not in _NOT_FOR_SEARCH)
    expiry_check = (b"FT.SEARCH", *args[1:3], *matching, b"NOCONTENT", b"LIMIT", b"0", b"%d" % EXPIRY_CHECKS)
    pipeline = None
    if has_one_shard:
        words, merge = tuple(words_of(steps)), partial(_result_of_one, protocol=protocol)
    else:
        if b"GROUPBY" in named and b"FORMAT" in named and named[b"FORMAT"].arguments[0].upper() != b"STRING":
            raise not_mergeable("GROUPBY with FORMAT EXPAND", "leave out FORMAT")
        pipeline = _Pipeline(
            steps, find_knn(args[2], named), protocol, with_types, has_cursor=cursor is not None
        )
        words, merge = tuple(pipeline.words), partial(pipeline.merge)

    def is_passed_on(shard_replies: Sequence[bytes]) -> bool:
        return cursor is None and has_one_shard and not _has_null(shard_replies[0])

    def memory_of(shard_replies: Sequence[bytes]) -> int:
        if is_passed_on(shard_replies):
            return 0
        if pipeline is not None and pipeline.keeps_rows:
            return pipeline.memory_of(shard_replies)
        row_bytes = min(row_bytes_max, max(map(replies.decoded_bytes, shard_replies)))
        return row_bytes + _RESULT_COPIES * sum(map(len, shard_replies))

    def reply_to(shard_replies: Sequence[bytes]) -> bytes:
        if is_passed_on(shard_replies):
            return only_reply(shard_replies)
        try:
            result = merge(shard_replies, row_bytes_max)
        except TypesNeeded as needed:
            plan = plan_aggregate(
                args,
                protocol,
                open_cursor,
                has_one_shard=False,
                row_bytes_max=row_bytes_max,
                with_types=needed.fields,
            )
            raise RetryWithPlan(plan) from None
        return result.take_page(protocol) if cursor is None else open_cursor(cursor, result)

    return Plan((*head, *words), reply_to, expiry_check, timeout_ms, memory_of)


def _has_null(reply: bytes) -> bool:
    """Return whether a reply may contain a null, as the row of an expired document is."""
    return b"\r\n$-1\r\n" in reply or b"\r\n_\r\n" in reply


def _result_of_one(shard_replies: Sequence[bytes], row_bytes_max: int, protocol: int) -> Result:
    """Return the result of a cluster's only shard, without the rows of expired documents."""
    result = Result()

    def add(fields: Any, _typed: object) -> None:
        if fields is not None:
            result.add(fields)

    result.total, result.value_format = read_rows(only_reply(shard_replies), protocol, (), row_bytes_max, add)
    return result


@dataclass(slots=True)
class _Arrangement:
    """The SORTBY and LIMIT between two GROUPBY steps. The engine joins them at the position of the first."""

    sort: Option | None = None
    keys: list[tuple[bytes, bool]] = field(default_factory=list)  # name, and whether it is descending
    offset: int = 0
    count: int | None = None
    is_loaded_later: bool = False  # a LOAD follows, so the rows may show other values than were sorted
    loaded_later: set[bytes] = field(default_factory=set)  # the names in those LOAD steps
    follows_load_all: bool = False
    # By sort key, the added field that shows whether the shard has sorted the key's values as strings.
    string_flags: dict[bytes, bytes] = field(default_factory=dict)

    def add(self, option: Option) -> None:
        if option.name == b"LIMIT":
            self.offset, self.count = page_of(option)
            return
        if self.sort is not None:
            raise Err("Multiple SORTBY steps are not allowed. Sort multiple fields in a single step")
        self.sort = option
        for word in option.arguments:
            if word[:1] == b"@":
                self.keys.append((word[1:], False))
            elif word.upper() in (b"ASC", b"DESC") and self.keys:
                self.keys[-1] = self.keys[-1][0], word.upper() == b"DESC"
            else:
                raise Err(f"MISSING ASC or DESC after sort field ({quoted(word)})")
        if b"MAX" in option.clauses:
            self.count = whole_number(option.clauses[b"MAX"][0], b"MAX") or None

    @property
    def end(self) -> int:
        """The number of rows up to the end of the page."""
        return self.offset + (DEFAULT_LIMIT if self.count is None else self.count)

    def words(self, count: int) -> Words:
        """Return the steps that make a shard return its first `count` rows."""
        sort = () if self.sort is None else self.sort.words[: 2 + len(self.sort.arguments)]
        return *sort, b"LIMIT", b"0", b"%d" % min(count, MERGED_ROWS_MAX + 1)

    def add_string_flags(self) -> Words:
        """Return the steps that make a shard report which sort keys hold strings. `LOAD *` loads the numeric
        fields of a hash as strings, and the engine sorts them so, but their typed values are numbers."""
        words = list[bytes]()
        for name in dict(self.keys):
            if _NAME_IN_EXPRESSION.fullmatch(name):
                flag = self.string_flags[name] = b"__azimuth_is_string_%b" % name
                # lower() returns null for a number.
                words += (b"APPLY", b"exists(@%b) && lower(@%b)" % (name, name), b"AS", flag)
        return tuple(words)

    def run(self, rows: list[Row]) -> list[Row]:
        self._check_keys(rows)
        for name, descending in reversed(self.keys):
            rows = sort_by(rows, partial(self._sort_value, name), descending=descending)
        rows = rows[self.offset : self.end]
        for row in rows:
            for flag in self.string_flags.values():
                del row.shown[flag]
        return rows

    def _check_keys(self, rows: Sequence[Row]) -> None:
        """Raise Err if a sort key has no consistent order among the rows that tie on the earlier keys."""
        ties = [rows]
        for name, _ in self.keys:
            by_value: dict[tuple[int, object], list[Row]] = {}
            for number, tied in enumerate(ties):
                values = [self._sort_value(name, row) for row in tied]
                _check_ordered(name, values)
                for row, value in zip(tied, values, strict=True):
                    by_value.setdefault((number, value), []).append(row)
            ties = [tied for tied in by_value.values() if len(tied) > 1]

    def _value_after_load_all(self, name: bytes, row: Row) -> Value:
        """Return the value by which a shard has sorted a numeric field: its number or its string. Raises Err
        if the row does not show that value."""
        flag, shown = self.string_flags.get(name), row.shown.get(name)
        if flag is not None and row.shown[flag] in (b"0", 0):
            return row.values[name]
        if flag is None or name in self.loaded_later or not isinstance(shown, bytes):
            raise not_mergeable(
                f"SORTBY {quoted(name)} after LOAD *", "name the fields in LOAD instead of LOAD *"
            )
        return shown

    def _sort_value(self, name: bytes, row: Row) -> Value | Missing:
        value, shown = first_match(row.values[name]), row.shown.get(name, MISSING)
        if isinstance(value, list) or (value is None and isinstance(shown, list)):
            raise not_mergeable("SORTBY a list", "sort by a field with simple values")
        if value is None:
            return None if shown is None or isinstance(row.values[name], JsonMatches) else MISSING
        if isinstance(value, float) and self.follows_load_all:
            return self._value_after_load_all(name, row)
        # The typed value of a SORTABLE field is in lower case, but the engine sorts by the loaded one.
        if isinstance(value, bytes) and isinstance(shown, bytes) and not self.is_loaded_later:
            return shown if _folded(shown) == _folded(value) else value
        return value


def _check_ordered(name: bytes, values: Sequence[Value | Missing]) -> None:
    """Raise Err if the engine has no consistent order for the `values` of the sort key `name`."""
    numbers = [value for value in values if isinstance(value, float)]
    if numbers and any(isinstance(value, bytes) for value in values):
        raise not_mergeable(
            f"SORTBY {quoted(name)}, which holds both numbers and strings,", "select documents of one kind"
        )
    if 0 < sum(map(math.isnan, numbers)) < len(numbers):
        raise not_mergeable(
            f"SORTBY {quoted(name)}, which holds nan,", "remove those rows first, such as divisions by 0"
        )


def _folded(text: bytes) -> str:
    return text.decode("utf-8", "replace").casefold()


def _join_arrangements(steps: Sequence[Option]) -> list[Option | _Arrangement]:
    """Replace the SORTBY and LIMIT among `steps`, which contain no GROUPBY, with one `_Arrangement`."""
    joined, arrangement = list[Option | _Arrangement](), None
    for step in steps:
        if step.name == b"REDUCE":
            raise Err("REDUCE must follow GROUPBY")
        if step.name not in (b"SORTBY", b"LIMIT"):
            joined.append(step)
            continue
        if arrangement is None:
            joined.append(arrangement := _Arrangement())
        arrangement.add(step)
    return joined


class _Pipeline:
    """The steps of an FT.AGGREGATE, divided between the shards and the node."""

    def __init__(
        self,
        steps: Sequence[Option],
        knn: Knn | None,
        protocol: int,
        with_types: Collection[bytes],
        *,
        has_cursor: bool,
    ) -> None:
        self.words: list[bytes] = []  # the shards' steps
        self._knn, self._protocol = knn, protocol
        self._typed = [] if knn is None else [knn.distance]  # the fields whose typed values the node needs
        self._grouping: Grouping | None = None
        self._steps: list[Step] = []  # the node's steps
        self._added = AddedFields()
        self._is_limited = knn is not None  # the steps so far leave out rows because of other shards' rows
        for step in steps:
            if step.name in (b"APPLY", b"FILTER"):
                check_no_null(step.arguments[0])
        before = list(takewhile(lambda step: step.name != b"GROUPBY", steps))
        self._plan_rows(_join_arrangements(before))
        if len(before) < len(steps):
            self._plan_groups(steps[len(before)], steps[len(before) + 1 :], with_types)
        self._rows_max = (
            CURSOR_ROWS_MAX if has_cursor and not (self._typed or self._steps) else MERGED_ROWS_MAX
        )
        if not self._is_limited:
            self.words += (b"LIMIT", b"0", b"%d" % min(self._rows_max + 1, CURSOR_ROWS_MAX))
        self._typed = list(dict.fromkeys(self._typed))
        self.words += ask_typed(self._typed)

    def _plan_rows(self, steps: Sequence[Option | _Arrangement]) -> None:
        arrangement, has_loaded_all = None, False
        for step in steps:
            if isinstance(step, _Arrangement):
                arrangement = step
                count = step.end if self._knn is None else self._knn.nearest
                self.words += step.words(count)
                if has_loaded_all and count:  # the engine does not load the sort keys for LIMIT 0 0
                    step.follows_load_all = True
                    self.words += step.add_string_flags()
                self._typed += [name for name, _ in step.keys]
                self._steps.append(step.run)
                self._is_limited = True
            elif step.name == b"FILTER" and self._is_limited:
                mark = b"__azimuth_rejected_%d" % len(self._steps)
                self.words += (b"APPLY", b"!(%b)" % step.arguments[0], b"AS", mark)
                self._steps.append(partial(_remove_marked, mark))
            else:
                if step.clauses.get(b"AS", (None,))[0] in self._typed:
                    raise not_mergeable("An APPLY that replaces a sort field or distance", "use another name")
                if step.name == b"LOAD" and arrangement is not None:
                    arrangement.is_loaded_later = True
                    arrangement.loaded_later.update(name.removeprefix(b"@") for name in step.arguments)
                self._added.add(step)
                has_loaded_all |= step.name == b"LOAD" and step.words[1] == b"*"
                self.words += step.words

    def _plan_groups(self, group_by: Option, later: Sequence[Option], with_types: Collection[bytes]) -> None:
        if self._is_limited:
            raise not_mergeable(
                "GROUPBY after KNN, SORTBY or LIMIT",
                "select the documents with a range query or FILTER, or group them in the client",
            )
        if any(step.name == b"GROUPBY" for step in later):
            raise not_mergeable("A second GROUPBY", "group the rows of the first one in the client")
        reducers = list(takewhile(lambda step: step.name == b"REDUCE", later))
        grouping = self._grouping = Grouping(group_by, reducers, self._added, with_types)
        self.words += grouping.words
        self._typed += grouping.typed
        fields = set(grouping.fields)
        for step in _join_arrangements(later[len(reducers) :]):
            if isinstance(step, _Arrangement):
                if unknown := [name for name, _ in step.keys if name not in fields]:
                    raise Err(f"Property {quoted(unknown[0])} not loaded nor in schema")
                self._steps.append(step.run)
            elif step.name == b"LOAD":
                raise Err("LOAD cannot be applied after projectors or reducers")
            elif step.name == b"FILTER":
                self._steps.append(partial(_filter, compile_expression(step.arguments[0], fields)))
            else:
                (alias,) = step.clauses.get(b"AS", step.arguments)
                self._steps.append(partial(_apply, compile_expression(step.arguments[0], fields), alias))
                fields.add(alias)

    @property
    def keeps_rows(self) -> bool:
        """Whether the merge needs all rows at once, instead of only concatenating them."""
        return bool(self._typed or self._steps or self._grouping)

    def memory_of(self, shard_replies: Sequence[bytes]) -> int:
        """Estimate the memory for a merge that keeps all rows."""
        typed = len(self._typed)
        return merge_bytes(shard_replies, typed + 1, _ROW_BYTES + typed * _TYPED_VALUE_BYTES)

    def merge(self, shard_replies: Sequence[bytes], row_bytes_max: int) -> Result:
        result, rows, total, count = Result(), list[Row](), 0, 0
        keeps_rows, count_max = self.keeps_rows, min(self._rows_max, CURSOR_ROWS_MAX - 1)

        def add(fields: Any, typed: Any) -> None:
            nonlocal count
            count += 1
            check_row_count(count, count_max)
            if fields is not None and keeps_rows:
                rows.append(read_row(replies.as_map(fields), typed))
            elif fields is not None:
                result.add(replies.as_map(fields))

        for reply in shard_replies:
            found, result.value_format = read_rows(reply, self._protocol, self._typed, row_bytes_max, add)
            total += found
        if self._knn is not None:
            total, distance = min(total, self._knn.nearest), self._knn.distance
            rows = sorted(rows, key=lambda row: checked_distance(row.values[distance]))[: self._knn.nearest]
        if self._grouping is not None:
            rows = self._grouping.merge(rows)
            total = len(rows)
        for step in self._steps:
            rows = step(rows)
        result.total = total
        for row in rows:
            result.add(row.shown)
        return result


def _remove_marked(mark: bytes, rows: list[Row]) -> list[Row]:
    return [row for row in rows if row.shown.pop(mark) in (b"0", 0)]


def _filter(expression: Expression, rows: list[Row]) -> list[Row]:
    return [row for row in rows if is_true(expression(row.values))]


def _apply(expression: Expression, alias: bytes, rows: list[Row]) -> list[Row]:
    for row in rows:
        row.values[alias] = expression(row.values)
        row.shown[alias] = display(row.values[alias])
    return rows
