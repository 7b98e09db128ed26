"""The Lua script that a shard runs together with a query, to prepare and check the index.

RediSearch answers incompletely without an error in three cases, which the check prevents or detects:

* After a timeout. The check makes timeouts errors.
* While an index is being filled from existing keys. The check reports that.
* A key that has expired stays in the index until it is deleted. If any key has an expiry time, the check
  accesses the keys that the query matches, which deletes the expired ones.

valkey-search also indexes replicated writes in the background. On request, the check reports an index with
such writes in its queue as being filled.

The check and the query run in one transaction, so the reported state is the one that the query saw.

Reading the state with FT.INFO costs more than a typical query. So the check reuses the state of a filled
index while its *version* is unchanged: a hash of its stamp, and of the engine's statistics of all commands
that change or drop indexes. The statistics count every caller, and the stamp outlasts CONFIG RESETSTAT. The
state of an alias, or of an index without a stamp, is never reused.
"""

from functools import lru_cache
from typing import Final, NamedTuple

import msgpack

from azimuth.cluster.front.protocol.module_commands import SEARCH_READS
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.search.queries.definitions import RECORDS
from azimuth.cluster.search.queries.plan import Words

STATES_CACHED: Final = 16  # nearly every query returns the same state as the one before
EXPIRY_ROUNDS_MAX: Final = 10  # each deleted match makes room for another, which may have expired too

_CHECK: Final = load_lua(
    __file__,
    "lua/check_index.lua",
    RECORDS=RECORDS,
    EXPIRY_ROUNDS_MAX=EXPIRY_ROUNDS_MAX,
    READS=f" {' '.join(sorted(SEARCH_READS))} ",
)


class IndexState(NamedTuple):
    name: bytes  # of the index itself, if the query named an alias
    stamp: bytes  # see `definitions.Index`
    prefixes: Words
    is_filling: bool
    percent_filled: int


def command_to_check(
    index: bytes, expiry_check: Words, *, waits_for_queue: bool = False, known: bytes = b""
) -> Words:
    """Return the command whose reply, a bulk string, `read_state` takes. `known` is the content of an earlier
    reply about this index from the same engine, if it had a version."""
    return b"EVAL_RO", _CHECK, b"0", index, b"%d" % waits_for_queue, known, *expiry_check


@lru_cache(STATES_CACHED)
def without_version(content: bytes) -> bytes:
    """Return the content of the reply to `command_to_check` as it is sent to other nodes."""
    if not content:
        return content
    fields = msgpack.unpackb(content, raw=True)
    if len(fields) == len(IndexState._fields):
        return content
    return bytes(msgpack.packb(fields[:-1], use_bin_type=False))


@lru_cache(STATES_CACHED)
def read_state(content: bytes) -> IndexState | None:
    """Decode the content of the reply to `command_to_check`. Returns None if there is no such index."""
    if not content:
        return None
    name, stamp, prefixes, is_filling, percent, *_ = msgpack.unpackb(content, raw=True, use_list=False)
    return IndexState(name, stamp, prefixes or (b"",), is_filling, percent)
