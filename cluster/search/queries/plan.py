"""A query's plan: the command that every shard executes, and the function that merges the replies."""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from azimuth.cluster.errors import Err, TryAgain, shown
from azimuth.cluster.search.queries.replies import UNEXPECTED_SHAPE, decoded_bytes, unexpected_reply

REPLY_BYTES_MAX: Final = 64 << 20  # of all shards' replies to one query together
MERGED_ROWS_MAX: Final = 100_000  # documents, rows or groups that the shards may return for one merge

HIT_OVERHEAD_BYTES: Final = 900  # of a merge's own objects
LESS_DATA: Final = "ask for fewer documents with LIMIT, or for fewer fields with RETURN or LOAD"

Words = tuple[bytes, ...]


def merge_bytes(replies: Sequence[bytes], width: int = 2, overhead_bytes: int = HIT_OVERHEAD_BYTES) -> int:
    """Estimate the memory for decoding all `replies` at once, merging them, and encoding the result. A hit or
    row has at least `width` elements in RESP2, and the merge needs `overhead_bytes` for it."""
    size = 0
    for reply in replies:
        if reply[:1] in (b"*", b"~"):
            rows = int(reply[1 : reply.index(b"\r\n")]) // width
        else:
            rows = reply.count(b"\n+values\r\n")  # each result of RESP3 has this field
        size += decoded_bytes(reply) + 2 * len(reply) + overhead_bytes * rows
    return size


def nothing_to_merge(replies: Sequence[bytes]) -> int:
    """Return 0, the memory for a merge that passes its only reply on."""
    return 0


class Plan(NamedTuple):
    words: Words
    # Takes the shards' replies, none of which is an error. Raises ReplyError or RetryWithPlan.
    merge: Callable[[Sequence[bytes]], bytes]
    # An FT.SEARCH for the keys that the query is about. Those that have expired are removed first.
    expiry_check: Words = ()
    timeout_ms: int | None = None  # the query's TIMEOUT, if it has one
    memory_of: Callable[[Sequence[bytes]], int] = merge_bytes  # estimates what `merge` needs for the replies

    def reply_from(self, replies: Sequence[bytes]) -> bytes:
        """Return the client's reply, given the shards' `replies`. Raises ReplyError if they cannot be
        merged, or RetryWithPlan."""
        try:
            return self.merge(replies)
        except UNEXPECTED_SHAPE as error:
            raise unexpected_reply(error) from error


class RetryWithPlan(Exception):
    """The shards' replies do not suffice for an exact merge. The query must be repeated with another plan."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan


def only_reply(replies: Sequence[bytes]) -> bytes:
    """Return the reply of a cluster's only shard. Raises TryAgain if a shard was added during the query."""
    if len(replies) != 1:
        raise TryAgain("A shard was added during the search")
    return replies[0]


def check_row_count(count: int, count_max: int = MERGED_ROWS_MAX) -> None:
    """Raise Err if the shards have returned more than `count_max` documents, rows or groups."""
    if count > count_max:
        raise Err(
            f"The shards returned more than {count_max} results to merge: use a smaller LIMIT, or narrow the "
            "query, for example to a range of the sort field"
        )


def not_mergeable(what: str, way_out: str) -> Err:
    """Return the error for a query that one engine can answer, but several shards cannot answer exactly."""
    return Err(f"{what} cannot be merged exactly across shards: {way_out}, or use a cluster of one shard")


def quoted(word: bytes) -> str:
    """Return the start of a client's argument, quoted for an error message."""
    return shown(word[:200].decode("utf-8", "replace"))
