"""Restricts a shard's query to the documents of its own slots, while its engine holds other keys too.

RediSearch cannot exclude keys from a query. So a script lists the matches and computes their slots, in the
same transaction as the query:

* Without GROUPBY, the script finds the positions of the served hits or rows. The query fetches ranges of
  positions, and the foreign rows are dropped. It runs outside of the script, because Lua would reorder the
  fields of a RESP3 reply. So the ranges are estimated, and both are repeated if a row lies outside of them.
* With GROUPBY, the script runs the query with the served keys as INKEYS. That option cannot name a key with a
  null byte, changes scores, and loses matches with SLOP or INORDER. Where that matters, the script selects
  documents by their positions, with a LIMIT before the first step.

A query for which that would block the engine for long is not filtered, and waits until the other keys are
gone. Running it in batches of keys would change its scores, and would not be atomic.

FT.TAGVALS and FT.SPELLCHECK are not filtered: they show terms, and a foreign document's owner has them too.
FT.PROFILE and valkey-search need no filter, because they are refused with several shards.
"""

from binascii import crc_hqx
from collections.abc import Generator, Iterable, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

import msgpack

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import CRLF, encode_array, encode_bulk, encode_integer, encode_map
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.search.queries import replies
from azimuth.cluster.search.queries.aggregation import STEPS
from azimuth.cluster.search.queries.hits import has_content, page_of
from azimuth.cluster.search.queries.index_state import IndexState, read_state
from azimuth.cluster.search.queries.options import (
    AGGREGATE_OPTIONS,
    COUNTED,
    SEARCH_OPTIONS,
    Syntax,
    find_knn,
    split_options,
    timeout_of,
    words_of,
)
from azimuth.cluster.search.queries.plan import Words
from azimuth.cluster.search.queries.rows import DEFAULT_LIMIT
from azimuth.cluster.shard.routing.slots import keys_in, slots_in
from azimuth.cluster.types import SLOT_COUNT

KEYS_MAX: Final = 250_000  # of a list, which then blocks the engine for about a second
KEY_BYTES_MAX: Final = 16 << 20  # of a list
SPARE_ROWS: Final = 16
RANGES_MAX: Final = 16  # of one round; the engine executes the whole query for each
ADDED_TIMEOUT_MS: Final = 3_000  # because foreign documents and INKEYS slow a query down
READS_MAX: Final = 10_000_000  # the matches that a GROUPBY may skip to reach positions: about a second
_RESULT_LIMITS: Final = (b"MAXSEARCHRESULTS", b"MAXAGGREGATERESULTS")
_COUNTING: Final = frozenset(b"TIMEOUT WITHCOUNT WITHOUTCOUNT".split())
_WORD_ORDER: Final = frozenset({b"SLOP", b"INORDER"})
_PARTS_OF_HIT: Final = frozenset(b"WITHSCORES WITHPAYLOADS WITHSORTKEYS _REQUIRED_FIELDS".split())
_WORDS_AT_ONCE: Final = 200  # a Lua function has 250 registers
_LUA_VALUES: Final[dict[str, str | int]] = {
    "WORDS_AT_ONCE": _WORDS_AT_ONCE,
    "PRECEDING_WORDS": ",".join(f"words[at-{back}]" for back in reversed(range(_WORDS_AT_ONCE))),
    "CRC_TABLES": ",".join(
        "{[0]=" + ",".join(str(crc_hqx(bytes([byte]) + bytes(nulls), 0)) for byte in range(256)) + "}"
        for nulls in range(8)
    ),
}
_LOCATE_ROWS: Final = load_lua(__file__, "lua/locate_rows.lua", **_LUA_VALUES)
_GROUP_SERVED: Final = load_lua(__file__, "lua/group_served.lua", **_LUA_VALUES)
_TOO_MANY_MATCHES: Final = encode_bulk(b"")

# Yields the commands of each transaction, receives their replies, and returns the reply to the query.
_Rounds = Generator[list[Words], list[bytes], bytes]


class _Page(NamedTuple):
    """The first hits or rows of served documents in a query's result."""

    identifiers: list[bytes | int]  # the keys of hits, or the document ids of rows
    positions: list[int]
    total: int  # of the served matches
    matches: int  # including the foreign ones


class _Rows(NamedTuple):
    """A reply to FT.SEARCH or FT.AGGREGATE, whose hits or rows are still encoded."""

    total: int
    elements: list[bytes]  # one for each row in RESP3, and several in RESP2
    value_format: bytes | None  # None in RESP2

    def encode(self) -> bytes:
        if self.value_format is None:
            return encode_array([encode_integer(self.total), *self.elements])
        return replies.encode_results(
            self.total, len(self.elements), b"".join(self.elements), self.value_format
        )


class CannotFilter(Exception):
    """The query can run only while the engine has no foreign keys."""


def needs_filter(words: Words, slots: Sequence[tuple[int, int]]) -> bool:
    """Return whether a command could show or count documents outside of `slots`."""
    shows_documents = bool(words) and words[0].upper() in (b"FT.SEARCH", b"FT.AGGREGATE", b"FT.INFO")
    return shows_documents and sum(last + 1 - first for first, last in slots) < SLOT_COUNT


class SlotFilter:
    """The rounds of one filtered query. Each round is one transaction."""

    def __init__(
        self, words: Words, matching: Words, protocol: int, slots: Sequence[tuple[int, int]]
    ) -> None:
        """Prepare the query `words`, whose `Plan.expiry_check` is `matching`. Raises CannotFilter."""
        # The commands of the next round.
        self.commands: list[Words] = [(b"FT.CONFIG", b"GET", name) for name in (b"TIMEOUT", *_RESULT_LIMITS)]
        self._slots, self._protocol = slots, protocol
        self._is_search = words[0].upper() != b"FT.AGGREGATE"
        self._unfiltered, self._is_info = words, words[0].upper() == b"FT.INFO"
        if self._is_info:
            words = matching = (b"FT.SEARCH", words[1], *b"* NOCONTENT WITHCOUNT LIMIT 0 0".split())
        syntaxes = SEARCH_OPTIONS if self._is_search else AGGREGATE_OPTIONS
        try:
            options = split_options(words[3:], {**syntaxes, b"_REQUIRED_FIELDS": Syntax(COUNTED)})
            self._named = {option.name: option for option in options}
            self._knn = find_knn(words[2], self._named)
            listing = split_options(matching[3:], SEARCH_OPTIONS)
        except Err:
            raise CannotFilter from None
        self._head, self._query, self._timeout_ms = words[:2], words[2], 0
        if b"LIMIT" not in self._named:  # an aggregation of the nearest documents needs none
            words = (b"LIMIT", b"0", b"%d" % (self._knn.nearest if self._knn else DEFAULT_LIMIT))
            options += split_options(words, syntaxes)
            self._named[b"LIMIT"] = options[-1]
        self._options = [option for option in options if option.name not in _COUNTING]
        omitted = {b"LIMIT", b"SORTBY", *_COUNTING}
        self._listing = tuple(words_of(option for option in listing if option.name not in omitted))
        self._typed = self._named[b"_REQUIRED_FIELDS"].arguments if b"_REQUIRED_FIELDS" in self._named else ()
        self._config: dict[bytes, bytes] = {}
        self._index: IndexState | None = None
        self._rounds: _Rounds | None = None

    def on_replies(self, state: bytes, results: list[bytes]) -> bytes:
        """Take the index's `state` and the replies to `commands`. Returns the reply to the query, or b"" if
        it needs another round. Raises CannotFilter."""
        index = read_state(state)
        index = None if index is None or index.is_filling else index
        if self._rounds is None:
            if results[0][:1] == b"-":
                return results[0]
            for result in results:
                self._config.update(replies.decode(result))
            if (timeout_ms := timeout_of(self._named)) is None:
                timeout_ms = int(self._config[b"TIMEOUT"])
            self._timeout_ms = timeout_ms and timeout_ms + ADDED_TIMEOUT_MS
        if self._rounds is None or index != self._index:
            self._index, self._rounds = index, self._run(index)
            self.commands = next(self._rounds)
            return b""
        try:
            self.commands = self._rounds.send(results)
        except StopIteration as end:
            return bytes(end.value)
        return b""

    def on_too_large(self) -> None:
        """Ask for less, because the replies to `commands` were too large. Raises CannotFilter."""
        if self._rounds is None:
            raise CannotFilter
        self.commands = self._rounds.throw(CannotFilter())

    def _run(self, index: IndexState | None) -> _Rounds:
        if index is None:  # the asking node shows no documents of a missing or incomplete index
            return (yield [self._unfiltered])[0]
        if b"INKEYS" in self._named:  # the module reads each of these keys only up to a null byte
            named = [key.partition(b"\0")[0] for key in self._named[b"INKEYS"].arguments]
            return (yield [self._restricted_to(keys_in(slots_in(self._slots), named))])[0]
        reply = yield from self._group_served() if b"GROUPBY" in self._named else self._drop_foreign_rows()
        if not self._is_info or reply[:1] == b"-":
            return reply
        (info,) = yield [self._unfiltered]
        return _with_document_count(info, _split_rows(reply).total)

    # -- commands --

    def _command(self, query: bytes, *words: bytes) -> Words:
        """Return the command with the text `query` and the options `words`."""
        return *self._head, query, b"TIMEOUT", b"%d" % self._timeout_ms, b"WITHCOUNT", *words

    def _options_without(self, *names: bytes) -> Iterable[bytes]:
        return words_of(option for option in self._options if option.name not in names)

    def _restricted_to(self, keys: Sequence[bytes]) -> Words:
        return self._command(
            self._query, b"INKEYS", b"%d" % len(keys), *keys, *self._options_without(b"INKEYS")
        )

    def _query_for(self, neighbors: int) -> bytes:
        """Return the query's text with `neighbors` as the count of its KNN clause, if it has one."""
        if self._knn is None:
            return self._query
        begin, end = self._knn.count_span
        return b"%b%d%b" % (self._query[:begin], min(neighbors, KEYS_MAX + 1), self._query[end:])

    def _command_to_list(self, query: bytes, *words: bytes) -> Words:
        """Return the FT.SEARCH for the keys that match `query`, with the further options `words`."""
        return b"FT.SEARCH", *self._command(query, *self._listing, *words)[1:]

    def _script(self, code: bytes, text: bytes, **request: object) -> Words:
        """Return the command that runs the script `code` for the query `text`."""
        served = bytearray(SLOT_COUNT)
        for first, last in self._slots:
            served[first : last + 1] = b"\1" * (last + 1 - first)
        request |= {
            "listing": self._command_to_list(text, *((b"SORTBY", self._knn.distance) if self._knn else ())),
            "nearest": self._knn and self._knn.nearest,
            "matches_max": KEYS_MAX,
            "key_bytes_max": KEY_BYTES_MAX,
        }
        return b"EVAL_RO", code, b"0", bytes(served), msgpack.packb(request, use_bin_type=False)

    def _transact(self, *commands: Words) -> Generator[list[Words], list[bytes], list[bytes]]:
        """Run `commands` as one round, and return their replies. The module's limits on results are raised
        within that transaction, because foreign matches must not count toward them."""
        limits = {name: self._config[name] for name in _RESULT_LIMITS if self._config[name].isdigit()}
        low = [name for name, limit in limits.items() if int(limit) < KEYS_MAX]
        results = yield [
            *((b"FT.CONFIG", b"SET", name, b"%d" % KEYS_MAX) for name in low),
            *commands,
            *((b"FT.CONFIG", b"SET", name, limits[name]) for name in low),
        ]
        return results[len(low) : len(low) + len(commands)]

    # -- the methods --

    def _drop_foreign_rows(self) -> _Rounds:
        """Fetch ranges of the query's hits or rows, until they include the first ones of served documents."""
        count, nearest = sum(page_of(self._named[b"LIMIT"])), self._knn.nearest if self._knn else 0
        neighbors, spare = 4 * nearest + SPARE_ROWS, SPARE_ROWS
        ranges, was_too_large = [range(2 * count + min(2 * count, 1_000) + spare)], False
        while True:
            try:
                results = yield from self._transact(*self._commands_to_fetch(neighbors, count, ranges))
            except CannotFilter:
                if was_too_large:
                    raise
                ranges, spare, was_too_large = [range(1)], 0, True
                continue
            if error := next((result for result in results if result[:1] == b"-"), None):
                (without_documents,) = yield [self._restricted_to(())]
                if without_documents[:1] == b"-":
                    return error
                raise CannotFilter  # the query may have failed only because of foreign documents
            if results[0] == _TOO_MANY_MATCHES:
                raise CannotFilter
            page = _Page(*msgpack.unpackb(replies.decode(results[0]), raw=True))
            if page.total < nearest and page.matches >= neighbors:
                neighbors *= 8
                continue
            fetched = _join(results[1:])
            rows = self._by_identifier(fetched)
            found = [rows[identifier] for identifier in page.identifiers if identifier in rows]
            # A row that is absent from all positions up to its own is one that the module does not return.
            if len(found) == len(page.positions) or (0 in ranges[0] and page.positions[-1] in ranges[0]):
                break
            ranges, spare = _ranges_around(page.positions, spare), 8 * spare + 1
        return _Rows(page.total, [part for row in found for part in row], fetched.value_format).encode()

    def _commands_to_fetch(self, neighbors: int, count: int, ranges: Sequence[range]) -> list[Words]:
        """Return the script that locates `count` served rows, and a query for each of `ranges`."""
        query, at = self._query_for(neighbors), self._options.index(self._named[b"LIMIT"])
        # The steps after a shard's LIMIT remove no rows, so the script does not need them.
        steps = words_of(option for option in self._options[:at] if option.name != b"_REQUIRED_FIELDS")
        with_ids = () if self._is_search else (b"WITHRAWIDS",)
        before, after = (*with_ids, *words_of(self._options[:at])), tuple(words_of(self._options[at + 1 :]))
        order = self._named[b"SORTBY"].words if b"SORTBY" in self._named else ()
        if self._is_search:
            rows = self._command_to_list(query, *order)
        else:
            rows = self._command(query, b"NOCONTENT", b"WITHRAWIDS", *steps)
        script = self._script(
            _LOCATE_ROWS,
            query,
            count=count,
            is_search=self._is_search,
            ends_at_limit=not (self._is_search or order or self._knn),
            rows=rows,
        )
        limits = (
            b"LIMIT %d %d" % (one.start, count and min(one.stop, KEYS_MAX) - one.start) for one in ranges
        )
        return [script, *(self._command(query, *before, *limit.split(), *after) for limit in limits)]

    def _by_identifier(self, rows: _Rows) -> dict[bytes | int, list[bytes]]:
        """Return the elements of each hit by its key, or those of each row by its document id."""
        elements = rows.elements
        if rows.value_format is not None:
            return {replies.decode(row)[b"id"]: [row] for row in elements}
        if self._is_search:
            first, width = 0, 1 + len(_PARTS_OF_HIT.intersection(self._named)) + has_content(self._named)
        else:
            first, width = 1, 2 + len(self._typed)
        identifiers = replies.decode(encode_array(elements[::width]))
        return {one: elements[at * width + first : (at + 1) * width] for at, one in enumerate(identifiers)}

    def _group_served(self) -> _Rounds:
        """Run an aggregation with GROUPBY in the script that selects the served documents."""
        step_names, has_scores = (*STEPS, b"_REQUIRED_FIELDS"), b"ADDSCORES" in self._named
        steps = list(words_of(option for option in self._options if option.name in step_names))
        query = self._command(self._query, *self._options_without(*step_names))
        has_distances = b"YIELD_DISTANCE_AS" in self._query.upper()
        if has_scores or has_distances or b"MATCHED_TERMS" in b" ".join(steps).upper():
            by_key = None if has_scores or self._named.keys() & _WORD_ORDER else query
        else:  # the keys are exactly the matches, and the steps need nothing else from the query
            by_key = self._command(b"*", *self._options_without(*step_names, *_WORD_ORDER, b"INFIELDS"))
        script = self._script(
            _GROUP_SERVED, self._query, query=query, query_by_key=by_key, steps=steps, reads_max=READS_MAX
        )
        (reply,) = yield from self._transact(script)
        if reply == _TOO_MANY_MATCHES:
            raise CannotFilter
        if reply[:1] == b"-":
            return reply
        groups = _join(replies.split(reply)[1])
        return (groups if self._protocol == 2 else _in_resp3(groups, self._typed)).encode()


def _ranges_around(positions: Sequence[int], spare: int) -> list[range]:
    """Return a few ranges that cover the ascending `positions`, and `spare` more on both sides of each."""
    gaps = [(last, first) for last, first in pairwise(positions) if first - last > 1 + 64 * spare]
    widest = sorted(sorted(gaps, key=lambda gap: gap[0] - gap[1])[: RANGES_MAX - 1])
    bounds = pairwise([(0, positions[0]), *widest, (positions[-1], 0)])
    return [range(max(0, first - spare), last + 1 + spare) for (_, first), (last, _) in bounds]


def _split_rows(reply: bytes) -> _Rows:
    elements = replies.split(reply)[1]
    if reply[:1] == b"*":
        return _Rows(replies.decode(elements[0]), elements[1:], None)
    fields = dict(zip(map(replies.decode, elements[::2]), elements[1::2], strict=True))
    total, value_format = (replies.decode(fields[name]) for name in (b"total_results", b"format"))
    return _Rows(total, replies.split(fields[b"results"])[1], value_format)


def _join(results: Sequence[bytes]) -> _Rows:
    """Concatenate the rows of several replies, and add their totals. The asking node sorts the rows and
    combines equal groups, whichever reply they come from."""
    parts = [_split_rows(result) for result in results]
    elements = [element for part in parts for element in part.elements]
    return _Rows(sum(part.total for part in parts), elements, parts[0].value_format)


def _in_resp3(groups: _Rows, typed: Words) -> _Rows:
    """Convert `groups` from RESP2. Each has the values of the fields `typed`, and then its shown fields."""
    names, results = [encode_bulk(name) for name in typed], []
    for *values, fields in zip(*[iter(groups.elements)] * (len(typed) + 1), strict=True):
        header, _, body = fields.partition(CRLF)
        results.append(
            b"%%3\r\n+required_fields\r\n%b+extra_attributes\r\n%%%d\r\n%b+values\r\n*0\r\n"
            % (encode_map(list(zip(names, values, strict=True)), 3), int(header[1:]) // 2, body)
        )
    return _Rows(groups.total, results, b"STRING")


def _with_document_count(info: bytes, count: int) -> bytes:
    """Replace `num_docs` in the reply to FT.INFO, and keep its type."""
    header, fields = replies.split(info)
    at = 2 * list(map(replies.decode, fields[::2])).index(b"num_docs") + 1
    kind = fields[at][:1]
    fields[at] = replies.encode(b"%d" % count, 2) if kind == b"$" else b"%b%d\r\n" % (kind, count)
    return header + b"".join(fields)
