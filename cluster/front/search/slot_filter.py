"""Restricts a shard's query to the documents of its own slots, while its engine holds other keys too.

RediSearch cannot exclude keys from a query, but INKEYS restricts it before KNN, counts and all steps. So a
script lists the matches, and the query is repeated with the keys of the served ones. The script cannot do
that itself, because Lua limits the number of arguments, and computes slots slowly.

A short list is read again together with the query, which is repeated if a match is new. With a long list or
constant changes, the result may lack documents that began to match after the query arrived.

FT.TAGVALS and FT.SPELLCHECK are not filtered: they show terms, and a foreign document's owner has them too.
"""

from collections.abc import Sequence
from typing import Final

import msgpack

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import reply_end
from azimuth.cluster.front.search import replies
from azimuth.cluster.front.search.index_state import read_state
from azimuth.cluster.front.search.options import (
    AGGREGATE_OPTIONS,
    COUNTED,
    SEARCH_OPTIONS,
    Syntax,
    find_knn,
    split_options,
    words_of,
)
from azimuth.cluster.front.search.plan import Words
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.shard.routing.slots import key_slots
from azimuth.cluster.types import SLOT_COUNT

MATCHES_MAX: Final = 250_000  # listing them blocks the engine for about a second
SHORT_LIST_KEYS_MAX: Final = 1_000
ROUNDS_MAX: Final = 3  # in which a complete list is read
SPARE_NEIGHBORS: Final = 16  # of a KNN query, in case the nearest documents are deleted meanwhile
_NOT_FOR_LISTING: Final = frozenset(b"LIMIT SORTBY TIMEOUT WITHCOUNT WITHOUTCOUNT".split())
_LIST: Final = load_lua(__file__, "lua/list_matches.lua")


class CannotFilter(Exception):
    """The query can run only while the engine has no foreign keys. The text says why."""


def needs_filter(words: Words) -> bool:
    """Return whether a command shows or counts documents."""
    return bool(words) and words[0].upper() in (b"FT.SEARCH", b"FT.AGGREGATE", b"FT.INFO", b"FT.PROFILE")


def keys_in(ranges: Sequence[tuple[int, int]], keys: Sequence[bytes]) -> list[bytes]:
    """Return those of `keys` whose slots are in `ranges`."""
    table = bytearray(SLOT_COUNT)
    for first, last in ranges:
        table[first : last + 1] = b"\1" * (last + 1 - first)
    return [key for key, slot in zip(keys, key_slots(keys), strict=True) if table[slot]]


class SlotFilter:
    """The rounds of one filtered query. Each round is one transaction."""

    def __init__(self, words: Words, matching: Words, slots: Sequence[tuple[int, int]]) -> None:
        """Prepare the query `words`, whose `Plan.expiry_check` is `matching`. Raises CannotFilter."""
        name = words[0].upper()
        if name == b"FT.PROFILE":
            raise CannotFilter("FT.PROFILE would count their documents")
        self._words, self._slots, self._is_info = words, slots, name == b"FT.INFO"
        matching = matching or (b"FT.SEARCH", words[1], b"*", b"NOCONTENT")
        syntaxes = AGGREGATE_OPTIONS if name == b"FT.AGGREGATE" else SEARCH_OPTIONS
        try:
            self._options = split_options(words[3:], {**syntaxes, b"_REQUIRED_FIELDS": Syntax(COUNTED)})
            options = split_options(matching[3:], SEARCH_OPTIONS)
            self._knn = find_knn(matching[2], {option.name: option for option in options})
        except Err as error:
            raise CannotFilter(error.text) from None
        kept = words_of(option for option in options if option.name not in _NOT_FOR_LISTING)
        self._query, self._listing_options = matching[2], tuple(kept)
        self._neighbors = 2 * self._knn.nearest + SPARE_NEIGHBORS if self._knn else 0  # how many to list
        self._keys: list[bytes] | None = None  # for INKEYS; None in the first round
        self._state, self._rounds, self._lists = b"", 0, True

    def commands(self) -> list[Words]:
        """Return the commands of the next round."""
        words = self._words
        if self._keys is not None:
            others = words_of(option for option in self._options if option.name != b"INKEYS")
            words = (*words[:3], b"INKEYS", b"%d" % len(self._keys), *self._keys, *others)
        if not self._lists:
            return [words]
        query = self._query
        if self._knn is not None:
            begin, end = self._knn.count_span
            query = b"%b%d%b" % (query[:begin], min(self._neighbors, MATCHES_MAX + 1), query[end:])
        head = (b"EVAL_RO", _LIST, b"0", b"%d" % MATCHES_MAX, b"%d" % bool(self._knn))
        return [(*head, words[1], query, *self._listing_options), words]

    def on_replies(self, state: bytes, data: bytes) -> bytes:
        """Take the index's `state` and the replies to `commands`. Returns the query's reply, or b"" if it
        needs another round. Raises CannotFilter."""
        end = reply_end(data, 0) if self._lists else 0
        reply, index = data[end:], read_state(state)
        if index is None or index.is_filling:
            return reply  # the asking node shows no documents then
        if self._keys is not None and state != self._state:  # the keys are those of another index
            self._keys, self._lists = None, True
            return b""
        if not self._lists:
            return reply
        if data[:1] == b"-":
            if self._is_info or reply[:1] == b"-":
                return reply
            raise CannotFilter(data[1 : end - 2].decode(errors="replace").removeprefix("ERR "))
        total, *found = msgpack.unpackb(replies.decode(data[:end]), raw=True)
        keys = keys_in(self._slots, found)
        if self._is_info:
            return _with_document_count(reply, len(keys))
        self._state = state
        return b"" if self._maybe_plan_round(keys, total) else reply

    def _maybe_plan_round(self, keys: list[bytes], total: int) -> bool:
        """Prepare another round, unless this round's query has seen the right documents. `keys` are the
        served ones of the `total` matches that this round has listed."""
        is_complete = self._knn is None or total < self._neighbors
        needed = self._knn.nearest if self._knn and not is_complete else len(keys)
        if self._keys is None:
            if len(keys) == total and self._knn is None:  # a smaller KNN may break ties differently
                return False
        elif len(set(self._keys).intersection(keys)) >= needed:
            return False
        if b"\0" in b"".join(keys):  # INKEYS would not find it
            raise CannotFilter("the key of a matching document has a null byte")
        self._rounds += 1
        if len(keys) < needed or self._rounds > ROUNDS_MAX:
            self._neighbors *= 4
        self._lists = not is_complete or (len(keys) <= SHORT_LIST_KEYS_MAX and self._rounds < ROUNDS_MAX)
        self._keys = list(dict.fromkeys(self._keys + keys)) if self._keys else keys
        return True


def _with_document_count(info: bytes, count: int) -> bytes:
    """Replace `num_docs` in the reply to FT.INFO, and keep its type."""
    header, fields = replies.split(info)
    at = 2 * list(map(replies.decode, fields[::2])).index(b"num_docs") + 1
    kind = fields[at][:1]
    fields[at] = replies.encode(b"%d" % count, 2) if kind == b"$" else b"%b%d\r\n" % (kind, count)
    return header + b"".join(fields)
