"""The Lua script with which a shard deletes the documents of an index, for FT.DROPINDEX … DD.

Removing a vector from an HNSW graph takes about as long as adding it, on the primary and on each replica. So
the script drops such an index first, deletes the documents, and creates the index again. The shard then has
the same definitions as before, and the command can be repeated if it fails on another shard.
"""

from collections.abc import Sequence
from typing import Final

import msgpack

from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.search.queries.definitions import RECORDS, Definitions, Index
from azimuth.cluster.search.queries.plan import Words

DELETED_AT_ONCE: Final = 2_000
VECTORS_DELETED_AT_ONCE: Final = 100  # while their graph exists
# An index is emptied in one step, which is one entry of the log, once it is within these limits.
EMPTIED_DOCUMENTS_MAX: Final = 250_000
EMPTIED_KEY_BYTES_MAX: Final = 32 << 20
NOTHING_LEFT: Final = b"$0\r\n\r\n"
_TERMS_AT_ONCE: Final = 4_000  # Lua limits the number of arguments

_DELETE: Final = load_lua(
    __file__,
    "lua/delete_documents.lua",
    RECORDS=RECORDS,
    DOCUMENTS_MAX=EMPTIED_DOCUMENTS_MAX,
    KEY_BYTES_MAX=EMPTIED_KEY_BYTES_MAX,
)


def command_to_list_documents(name: bytes, count: int) -> Words:
    """Return the search for the keys of any `count` documents of the index `name`."""
    return b"FT.SEARCH", name, *b"* NOCONTENT WITHOUTCOUNT TIMEOUT 0 LIMIT 0".split(), b"%d" % count


def command_to_delete_documents(
    name: bytes, stamp: bytes, index: Index | None, keys: Sequence[bytes] = ()
) -> Words:
    """Return the command that deletes some or all documents of the index `name`, if it still has `stamp`.

    `index` is the shard's definition of the index, if it has one. The reply is an empty string if the command
    has deleted the last documents. The reply repeats if the documents cannot be deleted. With `keys`,
    only some of these are deleted, and the reply is never empty.
    """
    keys = keys[:DELETED_AT_ONCE]
    head = (b"EVAL", _DELETE, b"%d" % len(keys), *keys, name, stamp)
    if index is None or index.stamp != stamp or not _has_graph(index):
        return *head, b"%d" % DELETED_AT_ONCE
    changes = Definitions().changes_to(Definitions({name: index}))
    commands = [part for change in changes for part in _in_parts(change.executed_words)]
    return *head, b"%d" % VECTORS_DELETED_AT_ONCE, msgpack.packb(commands, use_bin_type=False)


def _has_graph(index: Index) -> bool:
    return any(word.upper() == b"HNSW" for part in index.parts for word in part)


def _in_parts(words: Words) -> list[Words]:
    """Split an FT.SYNUPDATE into commands that Lua can call. Any other command stays whole."""
    if words[0] != b"FT.SYNUPDATE":
        return [words]
    return [(*words[:3], *words[at : at + _TERMS_AT_ONCE]) for at in range(3, len(words), _TERMS_AT_ONCE)]
