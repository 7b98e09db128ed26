"""Compares the index definitions of a shard's members: indexes, synonyms, aliases and dictionaries.

No I/O happens here. The members are read at one offset, so a concurrent change causes no false alarm. What an
index contains is not compared: each engine fills it in the background, and an HNSW graph is random.
"""

from collections.abc import Sequence
from typing import Any, Final

from azimuth.cluster.runtime.consistency.compare import (
    ALIAS,
    DICTIONARY,
    INDEX,
    Members,
    Mismatch,
)
from azimuth.cluster.search.queries.definitions import RECORDS, RESCAN_MARK
from azimuth.cluster.search.queries.replies import as_map
from azimuth.cluster.types import NodeId
from azimuth.cluster.value_types.comparison import Command

_LIST: Final = (b"FT._LIST",)
_DEFINING: Final = (
    b"index_name index_definition index_options attributes stopwords_list "
    b"language min_stem_size punctuation stop_words with_offsets"  # these are of valkey-search
).split()
_STATISTICS: Final = (b"capacity", b"size", b"user_indexed_memory")  # among valkey-search's attributes
_NAME_WORDS: Final = 4  # an attribute begins with its identifier and its name, which may be any words


def defining_part(command: bytes, reply: object) -> Any:
    """Return the part of the `reply` to a search command that must be equal on all members, in a fixed order.
    An error, which means that the name is unknown, gives an empty list."""
    if not isinstance(reply, list):
        return []
    if command == b"FT.SYNDUMP":
        return sorted([term, sorted(groups)] for term, groups in as_map(reply).items() if term != RESCAN_MARK)
    if command != b"FT.INFO":
        return sorted(reply)
    info = as_map(reply)
    info[b"attributes"] = [
        [*field[:_NAME_WORDS], *_without_statistics(field[_NAME_WORDS:])] for field in info[b"attributes"]
    ]
    return [info.get(name) for name in _DEFINING]


def _without_statistics(words: list[Any]) -> list[Any]:
    return [
        _without_statistics(word) if isinstance(word, list) else word
        for before, word in zip([None, *words], words, strict=False)
        if before not in _STATISTICS
    ]


class DefinitionComparison:
    """One comparison of the index definitions of a shard's primary and its replicas."""

    def __init__(self, members: Members, *, has_dictionaries: bool) -> None:
        """`has_dictionaries` is False for valkey-search, which has no synonyms and aliases either."""
        self._members = members
        self._has_dictionaries = has_dictionaries

    async def compare_all(self) -> list[Mismatch]:
        """Return the indexes, aliases and dictionaries that differ, also those that only a replica has."""
        lists: dict[str, Command] = {INDEX: _LIST}
        if self._has_dictionaries:
            lists[ALIAS] = b"FT.DICTDUMP", RECORDS + b"aliases"
            lists[DICTIONARY] = b"FT.DICTDUMP", RECORDS + b"dictionaries"
        found = await self._members.read_all(0, list(lists.values()))
        mismatches = []
        for what, *listed in zip(lists, found.primary, *found.replicas.values(), strict=True):
            for word in sorted(set().union(*listed)):
                name = word if what == INDEX else bytes.fromhex(word[1:].decode())
                if (mismatch := await self.compare(what, name)) is not None:
                    mismatches.append(mismatch)
        return mismatches

    async def compare(self, what: str, name: bytes) -> Mismatch | None:
        """Compare one `INDEX`, `ALIAS` or `DICTIONARY`. Returns None if it is equal on all members."""
        found = await self._members.read_all(0, self._commands(what, name))
        ours = _compared(what, found.primary)
        replicas: list[NodeId] = [
            replica for replica, theirs in sorted(found.replicas.items()) if _compared(what, theirs) != ours
        ]
        return Mismatch(0, name, self._members.primary, tuple(replicas), what) if replicas else None

    def _commands(self, what: str, name: bytes) -> Sequence[Command]:
        if what == DICTIONARY:
            return [(b"FT.DICTDUMP", name)]
        if what == ALIAS or not self._has_dictionaries:
            return [(b"FT.INFO", name)]
        return [(b"FT.INFO", name), (b"FT.SYNDUMP", name), (b"FT.DICTDUMP", RECORDS + b"index:" + name)]


def _compared(what: str, replies: list[Any]) -> Any:
    """Return the part of a member's `replies` that defines `what`. For an alias that is its index's name."""
    return replies[0][:1] if what == ALIAS else replies
