"""The recent changes of one key, from the change feed.

The feed is read with the service's own rights. So the nodes are first asked what the session's user may read,
and a change keeps its arguments only if that user may read every key that it names, whatever the key's type.
"""

import threading
import time
from collections import deque
from collections.abc import Sequence
from functools import cache
from typing import Any, Final, NamedTuple

from azimuth.cluster.changes.changed_keys import Key, flushed_databases, written_keys
from azimuth.cluster.changes.commands.feed import Feed
from azimuth.cluster.changes.commands.node_logs import ADMINISTRATOR
from azimuth.cluster.changes.events import Change
from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.reader import NOW, FeedGone
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError, Err
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.service.console.connection import Connection, ErrorReply, Reply
from azimuth.cluster.service.console.database import Database, checked
from azimuth.cluster.service.console.text import command_text, whole_characters
from azimuth.cluster.shard.routing.slots import key_slot

CHANGES_MAX: Final = 50
ARGUMENTS_MAX: Final = 20
ARGUMENT_BYTES_MAX: Final = 200
OTHER_KEYS_MAX: Final = 8  # a change that names more is shown without its arguments
PERIODS_S: Final = (10, 60, 600, 3_600)  # a log is read forwards, so longer periods are tried in turn
READ_S: Final = 5.0
_READERS: Final = threading.BoundedSemaphore(2)  # each reads the logs of all shards
# A cheap read for each type. The engine checks the permissions before the type.
_READS: Final = (
    ("GETRANGE", 1, 0), ("LRANGE", 1, 0), ("SSCAN", 0, "COUNT", 1), ("ZRANGE", 1, 0),
    ("HSCAN", 0, "COUNT", 1), ("XRANGE", 2, 1),
)  # fmt: skip


class _Row(NamedTuple):
    """A change, shortened for the page."""

    time_ms: int
    name: bytes
    arguments: Sequence[bytes]
    other_keys: Sequence[bytes] | None  # None if it cannot be checked which keys the arguments name


def read_history(launcher: Launcher, database: Database, number: int, key: bytes) -> dict[str, Any]:
    """Return the newest `changes` of `key` in database `number`, newest first. They are all that were made
    after `since_ms`. Raises AzimuthError, also if the user may not read the key."""
    owner = database.owner(key)
    with database.connect(owner, number) as connection:
        if len(refusals := _refusals(connection, key)) == len(_READS):
            checked(refusals[0])
    deadline = time.monotonic() + READ_S * slowness()
    if not _READERS.acquire(timeout=READ_S):
        raise AzimuthError("the changes of other keys are being read: try again")
    try:
        since_ms, rows = _newest_rows(launcher, Key(number, key), deadline)
    finally:
        _READERS.release()
    with database.connect(owner, number) as connection:
        may_read = cache(lambda name: not _refusals(connection, name))
        changes = [
            {
                "time_ms": row.time_ms or None,
                "text": command_text([row.name, *row.arguments] if is_shown else [row.name]),
                "is_hidden": not is_shown,
            }
            for row in reversed(rows)
            for is_shown in [row.other_keys is not None and all(map(may_read, [key, *row.other_keys]))]
        ]
    return {"changes": changes, "since_ms": rows[0].time_ms if len(rows) == CHANGES_MAX else since_ms}


def _refusals(connection: Connection, key: bytes) -> list[Reply]:
    """Try to read `key` as each type, and return the errors, except those about its type."""
    replies = connection.pipeline([(name, key, *arguments) for name, *arguments in _READS])
    return [reply for reply in replies if isinstance(reply, ErrorReply) and reply.code != "WRONGTYPE"]


def _newest_rows(launcher: Launcher, key: Key, deadline: float) -> tuple[int, Sequence[_Row]]:
    """Return the start of the longest period that could be read by `deadline`, and its last changes."""
    found: tuple[int, Sequence[_Row]] | None = None
    starts = deque(time.time_ns() // 1_000_000 - 1000 * period_s for period_s in PERIODS_S)
    with Feed(launcher, ADMINISTRATOR, KeyFilter(names=[key.name]), NOW) as feed:
        while starts and (found is None or len(found[1]) < CHANGES_MAX):
            feed.restart(start_ms := starts.popleft())
            try:
                if (rows := _read_rows(feed, key, deadline)) is None:
                    break
                found = start_ms, rows
            except FeedGone as gone:
                is_later = gone.earliest_ms is not None and gone.earliest_ms > start_ms
                starts = deque([gone.earliest_ms] if gone.earliest_ms and is_later else [])
    if found is None:
        raise AzimuthError("the changes could not be read in time: use `azimuth changes --key`")
    return found


def _read_rows(feed: Feed, key: Key, deadline: float) -> Sequence[_Row] | None:
    """Read `feed` up to the present, and return the last changes of `key`. Returns None after `deadline`."""
    rows = deque[_Row](maxlen=CHANGES_MAX)
    for batch in feed.batches(NOW):
        if time.monotonic() > deadline:
            return None
        changes = [change for change in batch if _concerns(change, key)]
        rows.extend(_row_of(change, key, feed.table) for change in changes[-CHANGES_MAX:])
    return rows


def _concerns(change: Change, key: Key) -> bool:
    if change.keys:
        return key in written_keys(change)
    slot = key_slot(key.name)
    return key.database in flushed_databases(change) and any(it[0] <= slot <= it[1] for it in change.slots)


def _row_of(change: Change, key: Key, table: CommandTable) -> _Row:
    arguments = [
        word
        if len(word) <= ARGUMENT_BYTES_MAX
        else whole_characters(word[:ARGUMENT_BYTES_MAX]) + "…".encode()
        for word in change.arguments[:ARGUMENTS_MAX]
    ]
    arguments += ["…".encode()] * (len(change.arguments) > ARGUMENTS_MAX)
    return _Row(change.time_ms, change.name, arguments, _other_keys(change, key, table))


def _other_keys(change: Change, key: Key, table: CommandTable) -> list[bytes] | None:
    """Return the keys besides `key` that `change` names, or None if they are unknown or too many to check."""
    words = [change.name, *change.arguments]
    if not change.keys:
        return []
    # SORT names keys in patterns, and COPY can name one in another database.
    if change.name == b"SORT" or (change.name == b"COPY" and change.database != key.database):
        return None
    try:
        others = sorted({*table.lookup(words).keys(words), *change.keys} - {key.name})
    except Err:  # its module is no longer loaded
        return None
    return others if len(others) <= OTHER_KEYS_MAX and sum(map(len, others)) <= 1 << 16 else None
