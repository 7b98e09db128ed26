"""The Lua scripts that change and read the index definitions in an engine.

The search module cannot report its definitions completely: FT.INFO omits some options, and nothing lists
aliases or dictionaries. So a change also records what is missing, in the same script. The records are terms
in dictionaries of the module. These are not keys, but they are logged and saved together with the indexes,
and FLUSHALL removes both.

| dictionary | terms |
|---|---|
| `azimuth:1:index:<name>` | `s<stamp>`; `d<number> <hex>`: pieces of `Index.parts`; `h<hash>` of the schema |
| `azimuth:1:aliases`, `azimuth:1:dictionaries` | `n<hex>`: a name |

The 1 is the version of this format. If an index has no records, or its schema does not have the recorded
hash, it was created or changed outside Azimuth. Its definition is then reconstructed from FT.INFO.
"""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, Final

import msgpack

from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.search.queries.definitions import (
    RECORDS,
    RESCAN_MARK,
    Change,
    Definitions,
    Index,
    parts_from_info,
    with_exact_filter,
)
from azimuth.cluster.search.queries.plan import Words
from azimuth.cluster.search.queries.replies import as_map

PIECE_CHARS: Final = 200  # a term has at most 255 characters


# The module logs FT.ALTER as a command that does nothing if its first word names an existing field.
_ALTER_NOT_REPLICATED: Final = (
    b"ERR FT.ALTER is refused if its first path is the name of an existing field, because replicas would "
    b"ignore it: add another new field before it in the same command, or create the index with all fields"
)
_load_change: Final = partial(
    load_lua,
    __file__,
    "lua/change_definition.lua",
    RECORDS=RECORDS,
    ALTER_REFUSAL=_ALTER_NOT_REPLICATED,
    PIECE_CHARS=PIECE_CHARS,
    PIECE_END=PIECE_CHARS - 1,
)
_CHANGE: Final = _load_change(IS_FROM_CLIENT="false")
_CLIENT_CHANGE: Final = _load_change(IS_FROM_CLIENT="true")

_READ: Final = load_lua(__file__, "lua/read_definitions.lua", RECORDS=RECORDS)

_DROP_ALL: Final = load_lua(__file__, "lua/drop_definitions.lua", RECORDS=RECORDS)
COMMAND_TO_DROP_ALL: Final = (b"EVAL", _DROP_ALL, b"0")  # removes all definitions, and no keys


def as_changed(words: Sequence[bytes]) -> Sequence[bytes]:
    """Return the changing command in a result of `command_to_change`. Any other command stays unchanged."""
    return words[6:] if tuple(words[:2]) == (b"EVAL", _CHANGE) else words


def command_to_change(change: Change, *, is_from_client: bool = False) -> Words:
    """Return the command that executes and records `change`. Its reply is that of the changing command. A
    client's change is corrected and checked. The copy of a definition must equal its original instead."""
    if is_from_client:
        change = change._replace(words=with_exact_filter(change.words))
    part = msgpack.packb(change.part).hex().encode() if change.part else b""
    script = _CLIENT_CHANGE if is_from_client else _CHANGE
    return b"EVAL", script, b"0", change.stamp, part, change.words[1].hex().encode(), *change.executed_words


def command_to_read(other_names: Iterable[bytes] = ()) -> Words:
    """Return the command whose reply `read_definitions` takes. `other_names` are checked for being aliases or
    dictionaries that were created outside Azimuth."""
    return b"EVAL_RO", _READ, b"0", *other_names


def read_definitions(reply: Any) -> Definitions:
    """Return the definitions in the decoded reply to `command_to_read`."""
    indexes, aliases, dictionaries = reply
    return Definitions(
        {name: _read_index(*found) for name, *found in indexes},
        dict(map(tuple, aliases)),
        {name: frozenset(terms) for name, terms in dictionaries if terms and not name.startswith(RECORDS)},
    )


def _read_index(records: list[bytes], synonyms: list[Any], info: list[Any]) -> Index:
    if info:
        parts = parts_from_info(info)
    else:
        pieces = (term.partition(b" ")[2] for term in sorted(records) if term[:1] == b"d")
        unpacker = msgpack.Unpacker(use_list=False)
        unpacker.feed(bytes.fromhex(b"".join(pieces).decode()))
        parts = tuple(unpacker)
    return Index(
        parts,
        frozenset(
            (group, term)
            for term, groups in as_map(synonyms).items()
            for group in groups
            if term != RESCAN_MARK
        ),
        next((term[1:] for term in records if term[:1] == b"s"), b""),
    )
