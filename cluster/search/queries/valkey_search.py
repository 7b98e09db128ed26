"""The rules that keep the answers of valkey-search complete. They follow the source of its version 1.2.

* By default the module returns partial results after a timeout, and stops at 100,000 matches. So each query
  runs after a CONFIG SET, in the same transaction.
* The module leaves large documents out of a reply, and only counts them. So the counter is read before and
  after each query.
* A query in a transaction blocks the engine, so its timeout is limited.
* A replica indexes writes in the background. So a new primary waits for that (index_state.py).
* The module has no dictionaries, in which definition_store.py records the definitions. So it works with one
  shard only, and its indexes are not copied together with keys.
"""

import re
from collections.abc import Sequence
from typing import Final

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import OK, encode_array
from azimuth.cluster.search.queries import replies
from azimuth.cluster.search.queries.definitions import deletes_documents
from azimuth.cluster.search.queries.plan import Words

RECORD_TYPE: Final = "Vk-Search"  # of its indexes in an RDB file
DEFAULT_TIMEOUT_MS: Final = 3_000  # ends before the asking node gives up
TIMEOUT_MS_MAX: Final = 10_000  # a node restarts an engine that stays blocked for much longer
_CONFIGURE: Final = (
    b"CONFIG", b"SET",
    b"search.enable-partial-results", b"no",
    b"search.max-nonvector-search-results-fetched", b"%d" % (2**32 - 1),
    b"search.default-timeout-ms", b"%d" % DEFAULT_TIMEOUT_MS,
)  # fmt: skip
_READ_COUNTERS: Final = (b"INFO", b"search_query")
_DROPPED: Final = re.compile(rb"result_record_dropped_count:(\d+)")


def is_version_of_valkey_search(version: int) -> bool:
    """Return whether the module named "search" with this number in MODULE LIST is valkey-search.

    RediSearch reports 2.10.5 as 21005, 8.2.0 as 80200 and a development build as 999999. valkey-search
    reports 1.0 as 10000, and later versions with one byte for each part.
    """
    return not (20_000 <= version < 30_000 or 80_000 <= version < 0x20000 or version == 999_999)


def is_query(words: Words) -> bool:
    return bool(words) and words[0].upper() in (b"FT.SEARCH", b"FT.AGGREGATE")


def guarded(check: Words, query: Words) -> list[Words]:
    """Return the transaction for the `check` of an index and a `query`. `checked_reply` takes its reply."""
    return [_CONFIGURE, check, _READ_COUNTERS, query, _READ_COUNTERS]


def checked_reply(reply: bytes) -> bytes:
    """Convert the array `reply` to the transaction of `guarded` to the array of the replies to the check and
    the query. The query's reply becomes an error if it may be incomplete."""
    configured, state, before, result, after = replies.split(reply)[1]
    if configured != OK:
        reason = configured[1:-2].decode("utf-8", "replace")
        result = Err(
            f"This search module could return incomplete results without an error ({reason}): use "
            "valkey-search 1.2 or newer"
        ).resp()
    elif _DROPPED.findall(before) != _DROPPED.findall(after):
        result = Err(
            "A document of the result exceeds valkey-search's limits, by default 5 MB and 500 fields, so the "
            "module has left it out: ask for fewer fields with RETURN or LOAD"
        ).resp()
    return encode_array([state, result])


def check_change(args: Sequence[bytes]) -> None:
    """Raise Err if valkey-search cannot execute a command that changes definitions."""
    if deletes_documents(args):
        raise Err(
            "valkey-search cannot delete the documents of an index: drop it without DD, and delete the keys "
            "with SCAN and UNLINK"
        )
    if args[0].upper() == b"FT.CREATE" and any(b"\r" in word or b"\n" in word for word in args):
        raise Err("An index definition must not contain a line break, which would corrupt FT.INFO's reply")


def check_timeout(timeout_ms: int | None) -> None:
    """Raise Err if a query's TIMEOUT would let it block the engine for too long."""
    if timeout_ms is not None and timeout_ms > TIMEOUT_MS_MAX:
        raise Err(f"TIMEOUT must be at most {TIMEOUT_MS_MAX}: a query of valkey-search blocks its shard")
