"""Plans FT.SEARCH across shards, and merges the shards' hits.

One engine finds the matching documents, keeps the nearest ones if the query has a KNN clause, sorts them by
the SORTBY field or by score, and returns one page. The merge takes the same steps. So each shard returns all
its documents that could be on the page, with the values that these steps need. Ties are ordered by distance,
then by shard.
"""

from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple

from azimuth.cluster.front.protocol.resp import encode_array, encode_integer
from azimuth.cluster.search.queries import replies
from azimuth.cluster.search.queries.options import (
    SEARCH_OPTIONS,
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
    Words,
    check_row_count,
    not_mergeable,
    nothing_to_merge,
    only_reply,
)
from azimuth.cluster.search.queries.rows import (
    DEFAULT_LIMIT,
    MISSING,
    Missing,
    Value,
    ask_typed,
    from_typed,
    sort_by,
)

EXPIRY_CHECKS_MIN: Final = 1_000  # so many matches are checked for expiry, even if the page is shorter
# These options choose what is shown of a document, and not which documents match or their order.
_OUTPUT: Final = frozenset(
    b"WITHSCORES WITHPAYLOADS WITHSORTKEYS EXPLAINSCORE RETURN SUMMARIZE HIGHLIGHT FORMAT LIMIT".split()
)


class _Hit(NamedTuple):
    sort_value: Value | Missing  # the SORTBY field, or the score
    distance: float
    parts: Any  # what the shard returned: a list in RESP2, and a dict in RESP3


def plan_search(args: Sequence[bytes], protocol: int, *, has_one_shard: bool) -> Plan:
    """Plan `FT.SEARCH index query …`. Raises Err if the arguments are invalid."""
    options = split_options(args[3:], SEARCH_OPTIONS)
    named = {option.name: option for option in options}
    offset, count = page_of(named[b"LIMIT"]) if b"LIMIT" in named else (0, DEFAULT_LIMIT)
    checked = b"%d" % min(max(offset + count, EXPIRY_CHECKS_MIN), MERGED_ROWS_MAX)
    matching = words_of(option for option in options if option.name not in _OUTPUT)
    expiry_check = (*args[:3], *matching, b"NOCONTENT", b"LIMIT", b"0", checked)
    if has_one_shard:
        return Plan(tuple(args), only_reply, expiry_check, timeout_of(named), nothing_to_merge)
    search = _Search(args[2], options, offset, count, protocol)
    words = (*args[:3], *words_of(option for option in options if option.name != b"LIMIT"))
    return Plan((*words, *search.added_options()), search.merge, expiry_check, timeout_of(named))


def page_of(limit: Option) -> tuple[int, int]:
    """Return the offset and the count of a LIMIT option."""
    offset, count = limit.arguments
    return whole_number(offset, b"LIMIT"), whole_number(count, b"LIMIT")


def has_content(options: Mapping[bytes, Option]) -> bool:
    """Return whether the hits of a search with these `options` show fields."""
    return b"NOCONTENT" not in options and not (b"RETURN" in options and not options[b"RETURN"].arguments)


def _markers_in(field: bytes, options: Sequence[Option]) -> list[bytes]:
    """Return the strings that HIGHLIGHT and SUMMARIZE among `options` insert into the value of `field`."""
    markers = list[bytes]()
    for option in options:
        if field in (option.clauses.get(b"FIELDS") or (field,)):
            if option.name == b"HIGHLIGHT":
                markers += option.clauses.get(b"TAGS", (b"<b>",))
            elif option.name == b"SUMMARIZE":
                markers += option.clauses.get(b"SEPARATOR", (b"... ",))
    return [marker for marker in markers if marker]


class _Search:
    def __init__(
        self, query: bytes, options: Sequence[Option], offset: int, count: int, protocol: int
    ) -> None:
        named = {option.name: option for option in options}
        self._offset, self._count, self._protocol = offset, count, protocol
        self._knn = find_knn(query, named)
        sort = named.get(b"SORTBY")
        self._sort_field = None if sort is None else sort.arguments[0]
        self._markers = [] if sort is None else _markers_in(sort.arguments[0], options)
        self._is_descending = sort is None or b"DESC" in sort.clauses
        self._is_sorted_by_distance = self._knn is not None and self._knn.distance == self._sort_field
        counting = [option.name for option in options if option.name in (b"WITHCOUNT", b"WITHOUTCOUNT")]
        dialect = named[b"DIALECT"].arguments[0] if b"DIALECT" in named else b""
        self._counts_all = counting[-1] == b"WITHCOUNT" if counting else dialect != b"4"
        # The parts of each hit that the shards return, in the order of RESP2 and with the names of RESP3.
        wanted = {
            b"id": True,
            b"score": b"WITHSCORES" in named,
            b"payload": b"WITHPAYLOADS" in named,
            b"sortkey": b"WITHSORTKEYS" in named,
            b"required_fields": False,
            b"extra_attributes": has_content(named),
        }
        needed = {
            b"score": sort is None,
            b"sortkey": sort is not None,
            b"required_fields": self._knn is not None and not self._is_sorted_by_distance,
        }
        self._parts = [part for part, is_wanted in wanted.items() if is_wanted or needed.get(part)]
        self._added = [part for part in self._parts if not wanted[part]]

    def added_options(self) -> Words:
        """Return the options that each shard gets in addition to the client's, including the LIMIT."""
        count = self._offset + self._count if self._count else 0
        if self._knn is not None and count:
            is_nearest_first = self._is_sorted_by_distance and not self._is_descending
            count = min(count, self._knn.nearest) if is_nearest_first else self._knn.nearest
        words = [b"LIMIT", b"0", b"%d" % min(count, MERGED_ROWS_MAX + 1)]
        if b"score" in self._added:
            words.append(b"WITHSCORES")
        if b"sortkey" in self._added:
            words.append(b"WITHSORTKEYS")
        if self._knn is not None and b"required_fields" in self._added:
            # With WITHSORTKEYS the engine skips the first name.
            words += ask_typed([self._knn.distance] * (2 if b"sortkey" in self._parts else 1))
        return tuple(words)

    def merge(self, shard_replies: Sequence[bytes]) -> bytes:
        total, found, value_format = 0, list[dict[bytes, Any]](), b""
        for reply in map(replies.decode, shard_replies):
            if self._protocol == 3:
                total, value_format = total + reply[b"total_results"], reply[b"format"]
                found += reply[b"results"]
            else:
                total, width = total + reply[0], len(self._parts)
                for at in range(1, len(reply), width):
                    found.append(dict(zip(self._parts, reply[at : at + width], strict=True)))
            check_row_count(len(found))
        hits = [self._hit(parts) for parts in found]
        if self._knn is not None:
            total = min(total, self._knn.nearest)
            hits = sorted(hits, key=attrgetter("distance"))[: self._knn.nearest]
        is_in_order = self._is_sorted_by_distance and all(hit.sort_value == hit.distance for hit in hits)
        if self._is_descending or not is_in_order:
            hits = sort_by(hits, attrgetter("sort_value"), descending=self._is_descending)
        page = [hit.parts for hit in hits[self._offset : self._offset + self._count]]
        for parts in page:
            for part in self._added:
                del parts[part]
        total = total if self._counts_all else len(page)
        if self._protocol == 3:
            return replies.encode_results(
                total, len(page), b"".join(map(replies.encode_result, page)), value_format
            )
        elements = [replies.encode(part, 2) for parts in page for part in parts.values()]
        return encode_array([encode_integer(total), *elements])

    def _hit(self, parts: dict[bytes, Any]) -> _Hit:
        value: Value | Missing
        if self._sort_field is None:
            score = parts[b"score"]
            value = float(score[0] if isinstance(score, list) else score)  # a list has an explanation
        else:
            value = MISSING if parts[b"sortkey"] is None else from_typed(parts[b"sortkey"])
            if self._is_sorted_by_distance:
                return _Hit(value, checked_distance(value), parts)
            self._check_not_highlighted(value, parts.get(b"extra_attributes"))
        if self._knn is None:
            return _Hit(value, 0.0, parts)
        typed = parts[b"required_fields"]
        distance = from_typed(typed[self._knn.distance] if isinstance(typed, dict) else typed)
        return _Hit(value, checked_distance(distance), parts)

    def _check_not_highlighted(self, sort_value: object, fields: Any) -> None:
        """Raise Err if a hit's sort key is the highlighted or summarized text in its `fields`. The engine
        sorts by the original text, but returns that as the sort key only if the field is SORTABLE."""
        has_marker = isinstance(sort_value, bytes) and any(marker in sort_value for marker in self._markers)
        if has_marker and sort_value in replies.as_map(fields or {}).values():
            raise not_mergeable(
                "SORTBY a field that HIGHLIGHT or SUMMARIZE changes",
                "make the field SORTABLE, or name only other fields after FIELDS",
            )
