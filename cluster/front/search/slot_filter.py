"""Restricts a shard's query to the documents of its own slots, while its engine holds other keys too.

RediSearch cannot exclude keys from a query, but INKEYS restricts it before KNN, counts and all steps. The
first of these methods that works is used:

1. FT.SEARCH asks for more hits than it needs, and a script lists all matches in the same transaction. The
   foreign hits are dropped, and the list gives the count. FT.INFO needs only the list.
2. The query is repeated with the served keys of that list. A short list is read again together with the
   query, which is repeated if a match is new.
3. SCAN finds the served keys with the index's prefixes, and the query runs once for each batch of them. The
   asking node merges the batches' replies like those of shards. This works for any number of documents.

Only the first method is atomic. The others may miss a document that begins to match after the query arrived,
and are refused where INKEYS would silently leave out a match (`_check_can_select`).

FT.TAGVALS and FT.SPELLCHECK are not filtered: they show terms, and a foreign document's owner has them too.
FT.PROFILE and valkey-search need no filter, because they are refused with several shards.
"""

import re
from collections.abc import Generator, Sequence
from contextlib import suppress
from typing import Final

import msgpack

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import encode_array, encode_integer
from azimuth.cluster.front.search import replies
from azimuth.cluster.front.search.hits import has_content, page_of
from azimuth.cluster.front.search.index_state import IndexState, read_state
from azimuth.cluster.front.search.options import (
    AGGREGATE_OPTIONS,
    COUNTED,
    SEARCH_OPTIONS,
    Syntax,
    find_knn,
    split_options,
    timeout_of,
    words_of,
)
from azimuth.cluster.front.search.plan import Words
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.shard.routing.slots import key_slots
from azimuth.cluster.types import SLOT_COUNT

KEYS_MAX: Final = 250_000  # of a list or a batch, which then blocks the engine for about a second
BATCH_KEY_BYTES_MAX: Final = 16 << 20
SCAN_KEYS: Final = 10_000
FETCHED_HITS_MAX: Final = 10_000
SPARE_HITS: Final = 16
SHORT_LIST_KEYS_MAX: Final = 1_000
ROUNDS_MAX: Final = 3  # in which a complete list is read
ADDED_TIMEOUT_MS: Final = 3_000  # because foreign documents and INKEYS slow a query down
_NOT_FOR_LISTING: Final = frozenset(b"LIMIT SORTBY TIMEOUT WITHCOUNT WITHOUTCOUNT".split())
_PARTS_OF_HIT: Final = frozenset(b"WITHSCORES WITHPAYLOADS WITHSORTKEYS _REQUIRED_FIELDS".split())
_LIST: Final = load_lua(__file__, "lua/list_matches.lua")

# Yields the commands of each transaction, receives their replies, and returns the replies to the query.
_Rounds = Generator[list[Words], list[bytes], list[bytes]]


class CannotFilter(Exception):
    """The query can run only while the engine has no foreign keys. The text says why."""


class LimitExceeded(Exception):
    """A method of filtering needs a larger reply or a longer list than is possible."""


def needs_filter(words: Words, slots: Sequence[tuple[int, int]]) -> bool:
    """Return whether a command could show or count documents outside of `slots`."""
    shows_documents = bool(words) and words[0].upper() in (b"FT.SEARCH", b"FT.AGGREGATE", b"FT.INFO")
    return shows_documents and sum(last + 1 - first for first, last in slots) < SLOT_COUNT


def keys_in(ranges: Sequence[tuple[int, int]], keys: Sequence[bytes]) -> list[bytes]:
    """Return those of `keys` whose slots are in `ranges`."""
    table = bytearray(SLOT_COUNT)
    for first, last in ranges:
        table[first : last + 1] = b"\1" * (last + 1 - first)
    return [key for key, slot in zip(keys, key_slots(keys), strict=True) if table[slot]]


class SlotFilter:
    """The rounds of one filtered query. Each round is one transaction."""

    def __init__(
        self, words: Words, matching: Words, slots: Sequence[tuple[int, int]], bytes_max: int, *, scans: bool
    ) -> None:
        """Prepare the query `words`, whose `Plan.expiry_check` is `matching`, and whose replies may have
        `bytes_max` together. With `scans`, only SCAN is tried. Raises CannotFilter."""
        self.commands: list[Words] = [(b"FT.CONFIG", b"GET", b"TIMEOUT")]  # of the next round
        self.scans = scans
        self._name, self._slots, self._bytes_max = words[0].upper(), slots, bytes_max
        self._unfiltered, self._is_info = words, self._name == b"FT.INFO"
        if self._is_info:
            words = matching = (b"FT.SEARCH", words[1], *b"* NOCONTENT WITHCOUNT LIMIT 0 0".split())
        syntaxes = AGGREGATE_OPTIONS if self._name == b"FT.AGGREGATE" else SEARCH_OPTIONS
        try:
            self._options = split_options(words[3:], {**syntaxes, b"_REQUIRED_FIELDS": Syntax(COUNTED)})
            self._named = {option.name: option for option in self._options}
            self._knn = find_knn(words[2], self._named)
            listing = split_options(matching[3:], SEARCH_OPTIONS)
        except Err as error:
            raise CannotFilter(error.text) from None
        self._head, self._query, self._timeout = words[:2], words[2], b""
        self._listing = tuple(words_of(option for option in listing if option.name not in _NOT_FOR_LISTING))
        self._index: IndexState | None = None
        self._rounds: _Rounds | None = None

    def on_replies(self, state: bytes, results: list[bytes]) -> list[bytes]:
        """Take the index's `state` and the replies to `commands`. Returns the replies to the query, or none
        if it needs another round. Raises CannotFilter, or LimitExceeded if those replies are too large."""
        index = read_state(state)
        index = None if index is None or index.is_filling else index
        if self._rounds is None:
            if results[0][:1] == b"-":
                return results
            if (timeout_ms := timeout_of(self._named)) is None:
                timeout_ms = int(dict(replies.decode(results[0]))[b"TIMEOUT"])
            self._timeout = b"%d" % (timeout_ms and timeout_ms + ADDED_TIMEOUT_MS)
        if self._rounds is None or index != self._index:
            self._index, self._rounds = index, self._run(index)
            self.commands = next(self._rounds)
            return []
        try:
            self.commands = self._rounds.send(results)
        except StopIteration as end:
            return list(end.value)
        return []

    def on_too_large(self) -> None:
        """Change to the next method, because the replies to `commands` were too large. Raises LimitExceeded
        if there is none."""
        if self._rounds is None:
            raise LimitExceeded
        self.commands = self._rounds.throw(LimitExceeded())

    def _run(self, index: IndexState | None) -> _Rounds:
        if index is None:  # the asking node shows no documents of a missing or incomplete index
            return (yield [self._unfiltered])
        if b"INKEYS" in self._named:  # the module reads each of these keys only up to a null byte
            named = [key.partition(b"\0")[0] for key in self._named[b"INKEYS"].arguments]
            return (yield [self._restricted_to(keys_in(self._slots, named))])
        if not self.scans:
            if self._name == b"FT.SEARCH" and b"LIMIT" in self._named:
                with suppress(LimitExceeded):
                    return (yield from self._drop_foreign_hits())
            with suppress(LimitExceeded):
                return (yield from self._count_listed() if self._is_info else self._restrict_to_listed())
        self.scans = True
        return (yield from self._scan(index.prefixes))

    # -- commands --

    def _command(self, query: bytes, *option: bytes) -> Words:
        """Return the command with the text `query`. An `option` replaces the one of the same name."""
        others = words_of(one for one in self._options if one.name not in (b"TIMEOUT", *option[:1]))
        return *self._head, query, b"TIMEOUT", self._timeout, *option, *others

    def _restricted_to(self, keys: Sequence[bytes]) -> Words:
        return self._command(self._query, b"INKEYS", b"%d" % len(keys), *keys)

    def _check_can_select(self, keys: Sequence[bytes]) -> None:
        """Raise CannotFilter if INKEYS could make the query miss one of the documents `keys`."""
        if b"\0" in b"".join(keys):
            raise CannotFilter("the key of a document has a null byte")
        # INKEYS makes the query a phrase. A part of a phrase that combines tags or ranges has no positions of
        # words, and so fails the module's check of their distance.
        has_such_part = re.search(rb"[{[]", self._query) and re.search(rb"[|*]|=>", self._query)
        if has_such_part and self._named.keys() & {b"SLOP", b"INORDER"}:
            raise CannotFilter("the query has SLOP or INORDER, and combines tags or ranges")

    def _query_for(self, neighbors: int) -> bytes:
        """Return the query's text with `neighbors` as the count of its KNN clause, if it has one."""
        if self._knn is None:
            return self._query
        begin, end = self._knn.count_span
        return b"%b%d%b" % (self._query[:begin], min(neighbors, KEYS_MAX + 1), self._query[end:])

    def _command_to_list(self, neighbors: int = 0) -> Words:
        order = (b"SORTBY", self._knn.distance) if self._knn else ()
        search = (self._head[1], self._query_for(neighbors), *order, *self._listing)
        return b"EVAL_RO", _LIST, b"0", b"%d" % KEYS_MAX, *search

    def _read_list(self, reply: bytes) -> tuple[int, list[bytes]]:
        """Return the number of all listed matches, and the keys of the served ones. Raises LimitExceeded if
        the listing has failed."""
        if reply[:1] == b"-":
            raise LimitExceeded
        total, *found = msgpack.unpackb(replies.decode(reply), raw=True)
        return total, keys_in(self._slots, found)

    # -- the methods --

    def _count_listed(self) -> _Rounds:
        listed, info = yield [self._command_to_list(), self._unfiltered]
        return [_with_document_count(info, len(self._read_list(listed)[1]))]

    def _drop_foreign_hits(self) -> _Rounds:
        """Fetch more and more hits, until enough of them are served."""
        knn, count = self._knn, sum(page_of(self._named[b"LIMIT"]))
        width = 1 + len(_PARTS_OF_HIT.intersection(self._named)) + has_content(self._named)
        fetched = 2 * (knn.nearest if knn else count) + SPARE_HITS
        while fetched <= FETCHED_HITS_MAX:
            limit = (b"LIMIT", b"0", b"%d" % (count and fetched))
            listed, reply = yield [
                self._command_to_list(fetched),
                self._command(self._query_for(fetched), *limit),
            ]
            if reply[:1] == b"-":
                break
            total, keys = self._read_list(listed)
            has_nearest = knn is None or len(keys) >= knn.nearest or total < fetched
            matches = set(keys[: knn.nearest] if knn else keys)
            if has_nearest and (page := _page_with(reply, width, matches, count)):
                return [page]
            fetched *= 16
        raise LimitExceeded

    def _restrict_to_listed(self) -> _Rounds:
        """Repeat the query with the served matches as INKEYS, until it has seen the right documents."""
        knn, rounds, given = self._knn, 0, dict[bytes, None]()
        neighbors = 2 * knn.nearest + SPARE_HITS if knn else 0
        query = self._command(self._query)
        while True:
            listed, reply = yield [self._command_to_list(neighbors), query]
            if listed[:1] == reply[:1] == b"-":
                return [reply]
            total, keys = self._read_list(listed)
            is_complete = knn is None or total < neighbors
            needed = knn.nearest if knn and not is_complete else len(keys)
            if not rounds and len(keys) == total and knn is None:  # a smaller KNN may break ties differently
                return [reply]
            if rounds and len(given.keys() & keys) >= needed:
                return [reply]
            self._check_can_select(keys)
            rounds += 1
            if len(keys) < needed or rounds > ROUNDS_MAX:
                neighbors *= 4
            given |= dict.fromkeys(keys)
            query = self._restricted_to(list(given))
            if is_complete and (len(keys) > SHORT_LIST_KEYS_MAX or rounds >= ROUNDS_MAX):
                return (yield [query])

    def _scan(self, prefixes: Words) -> _Rounds:
        """Run the query for each batch of the served keys with one of `prefixes`."""
        results, batch, previous = list[bytes](), list[bytes](), set[bytes]()
        cursor, batch_bytes, unselectable = b"", 0, list[bytes]()
        while cursor != b"0":
            (reply,) = yield [(b"SCAN", cursor or b"0", b"COUNT", b"%d" % SCAN_KEYS)]
            cursor, found = replies.decode(reply)
            # After the engine's table has shrunk, SCAN repeats the keys of the bucket at its cursor.
            keys = keys_in(
                self._slots, [key for key in found if key.startswith(prefixes) and key not in previous]
            )
            previous = set(found)
            if b"\0" in (names := b"".join(keys)):
                with_null = [key for key in keys if b"\0" in key]
                documents = map(
                    replies.decode, (yield [(b"FT.GET", self._head[1], key) for key in with_null])
                )
                unselectable += (
                    key for key, one in zip(with_null, documents, strict=True) if one is not None
                )
                keys = [key for key in keys if b"\0" not in key]
            if not self._is_info:
                self._check_can_select(unselectable)
            batch += keys
            batch_bytes += len(names)
            if cursor == b"0" or len(batch) >= KEYS_MAX or batch_bytes >= BATCH_KEY_BYTES_MAX:
                results += yield from self._query_batch(batch)
                batch, batch_bytes = [], 0
                if results[-1][:1] == b"-":
                    return results[-1:]
                if sum(map(len, results)) > self._bytes_max:
                    raise LimitExceeded
        if not self._is_info:
            return results
        (info,) = yield [self._unfiltered]
        totals = (replies.decode(reply)[0 if reply[:1] == b"*" else b"total_results"] for reply in results)
        return [_with_document_count(info, len(unselectable) + sum(totals))]

    def _query_batch(self, keys: list[bytes]) -> _Rounds:
        """Run the query for `keys`. A vector range loses some distances if INKEYS has documents that do not
        match, so those are removed first."""
        if self._knn is None and b"YIELD_DISTANCE_AS" in self._query.upper():
            options = b"TIMEOUT %b LIMIT 0 %d INKEYS %d" % (self._timeout, len(keys), len(keys))
            (reply,) = yield [
                (b"FT.SEARCH", self._head[1], self._query, *self._listing, *options.split(), *keys)
            ]
            if reply[:1] == b"-":
                return [reply]
            found = replies.decode(reply)
            keys = found[1:] if reply[:1] == b"*" else [hit[b"id"] for hit in found[b"results"]]
        return (yield [self._restricted_to(keys)])


def _page_with(reply: bytes, width: int, keys: set[bytes], count: int) -> bytes:
    """Reduce the `reply` to FT.SEARCH to its first `count` hits among `keys`, whose number becomes the total.
    A hit has `width` elements in RESP2. Returns b"" if the reply has too few of these hits."""
    elements = replies.split(reply)[1]
    if reply[:1] == b"*":
        starts = [at for at in range(1, len(elements), width) if replies.decode(elements[at]) in keys][:count]
        parts = (part for at in starts for part in elements[at : at + width])
        found, page = len(starts), encode_array([encode_integer(len(keys)), *parts])
    else:
        fields = dict(zip(map(replies.decode, elements[::2]), elements[1::2], strict=True))
        hits = [hit for hit in replies.split(fields[b"results"])[1] if replies.decode(hit)[b"id"] in keys]
        found, value_format = min(len(hits), count), replies.decode(fields[b"format"])
        page = replies.encode_results(len(keys), found, b"".join(hits[:count]), value_format)
    return page if found == min(count, len(keys)) else b""


def _with_document_count(info: bytes, count: int) -> bytes:
    """Replace `num_docs` in the reply to FT.INFO, and keep its type."""
    header, fields = replies.split(info)
    at = 2 * list(map(replies.decode, fields[::2])).index(b"num_docs") + 1
    kind = fields[at][:1]
    fields[at] = replies.encode(b"%d" % count, 2) if kind == b"$" else b"%b%d\r\n" % (kind, count)
    return header + b"".join(fields)
