"""The commands that apply a source's index definitions: indexes, aliases, synonyms and dictionaries.

Every shard of a source cluster has all definitions, so only one source supplies them (`Scope`). The first
shard applies them together with that source's position, and the sequencer of search/definitions.py then
sends them to the other shards. A change goes through the same script as a client's, which records it.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import hiredis

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.module_commands import SEARCH_WRITES, STREAM_NAMES
from azimuth.cluster.migration.errors import CannotFollow, describe
from azimuth.cluster.search.queries.definition_store import (
    COMMAND_TO_DROP_ALL,
    command_to_change,
    command_to_read,
    read_definitions,
)
from azimuth.cluster.search.queries.definitions import (
    RECORDS,
    Change,
    Definitions,
    check_definition,
    check_name,
    deletes_documents,
)
from azimuth.cluster.shard.rewrites import Words

CHANGING_NAMES: Final = frozenset(name.encode() for name in (*SEARCH_WRITES, *STREAM_NAMES))


def records_definitions(table: CommandTable) -> bool:
    """Return whether the engine has a search module whose definitions the cluster can keep equal."""
    return "ft.dictadd" in table.specs


def definition_queries(table: CommandTable) -> Iterator[tuple[str, Words, Callable[[bytes], list[bytes]]]]:
    """Yield each kind of definition that exists without keys, with the command that lists it and the
    function that reads the names from the encoded reply."""
    if "ft._list" in table.specs:
        yield "index", [b"FT._LIST"], lambda reply: sorted(_decoded(reply))
    if records_definitions(table):
        yield "dictionary", list(command_to_read()), _dictionary_names


def _dictionary_names(reply: bytes) -> list[bytes]:
    return sorted(read_definitions(decoded).dictionaries) if (decoded := _decoded(reply)) else []


def _decoded(reply: bytes) -> list[Any]:
    """Decode a reply that is an array. Returns an empty list for an error."""
    reader = hiredis.Reader()
    reader.feed(reply)
    decoded = reader.gets()
    return decoded if isinstance(decoded, list) else []


class Indexes:
    """The translator for the one source that supplies the definitions."""

    def __init__(self, new_stamp: Callable[[], bytes]) -> None:
        self._new_stamp = new_stamp

    def apply(self, words: Words) -> list[Sequence[bytes]]:
        """Return the commands that carry out the source's command `words`, whose name is one of
        `CHANGING_NAMES`. Raises CannotFollow if the cluster would refuse it from a client."""
        logged = words[0].lower().decode()
        name = STREAM_NAMES.get(logged, logged)
        if name.startswith("ft.dict") and words[1].startswith(RECORDS):
            return []  # the source is an Azimuth, and this cluster writes its own records
        typed = (name.upper().encode(), *words[1:])
        try:
            _check(name, typed)
        except Err as error:
            raise CannotFollow(f"{describe(typed[0], typed[1:2])} cannot be applied: {error.text}") from None
        if name in ("ft.drop", "ft.dropindex"):
            typed = (b"FT.DROPINDEX", words[1])
        elif name == "ft.aliasadd":  # also logged if the alias exists
            typed = (b"FT.ALIASUPDATE", *words[1:])
        return [command_to_change(Change(typed, self._new_stamp()))]

    def drop_all(self) -> Sequence[bytes]:
        """Return the command that removes all definitions, as FLUSHALL and FLUSHDB do on the source."""
        return COMMAND_TO_DROP_ALL

    def add(self, copied: Definitions, present: Any) -> list[Sequence[bytes]]:
        """Return the commands that add the definitions of a full copy, or replace those with the same names.
        `present` is the engine's reply to `command_to_read`."""
        found = read_definitions(present)
        indexes = {name: index._replace(stamp=self._new_stamp()) for name, index in copied.indexes.items()}
        wanted = Definitions(
            {**found.indexes, **indexes},
            {**found.aliases, **copied.aliases},
            {**found.dictionaries, **copied.dictionaries},
        )
        return [command_to_change(change) for change in found.changes_to(wanted)]


def _check(name: str, words: Sequence[bytes]) -> None:
    """Raise Err if a change would make this cluster's engines differ or crash, or cannot be recorded."""
    check_definition(words)
    if name.startswith("ft.dict"):
        check_name(words[1], "dictionary")
    elif name in ("ft.aliasadd", "ft.aliasupdate"):
        check_name(words[1], "alias")
    elif deletes_documents(words):  # RediSearch 2.10 logs a DEL for each document instead
        raise Err("the source has not logged which documents it deleted; upgrade its search module")
