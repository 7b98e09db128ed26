"""Appends a feed's changes to a stream, exactly once.

One transaction appends some changes and stores the position after them. It runs only if the stored position
is still the one before them. So a writer learns the outcome of a transaction in doubt by reading the
position, and of several writers only one appends each change. The others stand by while the position moves.

The caller repeats these steps:

1. If `is_due(now_ms)`, it runs the dialogue `exchange(now_ms)` with the primary of the stream's slot. It may
   abandon the dialogue at any point.
2. If `wants_changes`, it polls the reader that `start_reader` has last asked for, and passes the batch to
   `add`, even if that is empty.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from azimuth.cluster.changes.events import Change
from azimuth.cluster.changes.to_stream.dialogue import Dialogue, Words, ask, fields_of
from azimuth.cluster.changes.to_stream.position import (
    LOST,
    EntryId,
    Position,
    decode_position,
    position_key,
    stream_key,
)
from azimuth.cluster.changes.to_stream.trimming import Trimmer
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.types import ShardId

FIELD: Final = b"change"  # the only field of an entry
RETRY_MS: Final = 100
CHECK_MS: Final = 1_000  # between two looks at the position by a writer that has nothing to append
# Storing a token is a write, which moves the token again. So without changes it is stored only after this
# time, or after this much of the logs. Both are far less than the archive and the nodes keep.
TOKEN_AGE_MS_MAX: Final = 60_000
TOKEN_AGE_BYTES_MAX: Final = 1 << 20
HELD_BYTES_MAX: Final = 256 << 20  # of other shards' changes, which wait for the rest of an atomic unit
ENTRY_OVERHEAD_BYTES: Final = 80  # of an XADD, besides its key and its value


class StreamBroken(AzimuthError):
    """A stream cannot be continued without a gap."""


class Settings(NamedTuple):
    """The description of one feed into a stream."""

    name: str
    key_filter: str  # as options of the command line; it must stay the same
    has_start: bool = False  # the user has chosen a start, and so accepts a gap after an earlier feed
    append_entries_max: int = 2_000  # in one transaction
    append_bytes_max: int = 1 << 20  # in one transaction, unless it has one entry


class Progress(NamedTuple):
    """The place of a reader after a batch."""

    token: str
    time_ms: int  # that the slowest shard has reached
    log_bytes: int  # the sum of the shards' offsets


type _Entry = tuple[Change, bytes]  # with its encoding; a named tuple takes much longer to make


class _Append(NamedTuple):
    """One transaction, which takes its entries from the front of the queue."""

    entries: int
    size: int
    position: Position
    ends_batch: bool


def _ahead_of(
    ahead: dict[ShardId, tuple[int, str]], read: Counter[ShardId]
) -> dict[ShardId, tuple[int, str]]:
    """Return a position's `ahead` for a later token, which follows the changes that `read` counts."""
    return {shard: (count - read[shard], at) for shard, (count, at) in ahead.items() if count > read[shard]}


class StreamWriter:
    """The state of one process that appends a feed to a stream."""

    def __init__(
        self,
        settings: Settings,
        encode: Callable[[Change], bytes],
        start_reader: Callable[[str | None], None],
        trimmer: Trimmer | None = None,
    ) -> None:
        """Create a writer. `start_reader` replaces the reader with one that begins at a token, or at the
        user's start if it gets None. Without a `trimmer` the stream grows without limit."""
        self.settings = settings
        self.position: Position | None = None  # as last seen in the cluster
        self.has_begun = False  # the caller knows that a position has been stored, now or in the past
        self.is_reading = False  # False at the start, and while another writer appends
        self.time_ms = 0  # every change before this time is in the stream
        self.appended = 0  # entries, by this writer
        self._key, self._position_key = stream_key(settings.name), position_key(settings.name)
        self._encode = encode
        self._start_reader = start_reader
        self._trimmer = trimmer
        self._queue: list[_Entry] = []
        self._progress: Progress | None = None  # after the queue
        self._read: Counter[ShardId] = Counter()  # changes after the position's token
        self._before_queue: tuple[Progress, Counter[ShardId]] | None = None  # `_progress` and `_read` there
        self._lacks_rest_of_unit = False  # of the stream's last entry
        self._append: _Append | None = None  # kept until its outcome is known
        self._check_at_ms = self._retry_at_ms = self._store_at_ms = self._store_at_bytes = 0

    # -- changes -------------------------------------------------------------------------------------------

    @property
    def wants_changes(self) -> bool:
        is_new = self.position is None and self._progress is not None  # its start must be stored first
        return self.is_reading and not (self._append or is_new or self._has_entries)

    @property
    def _has_entries(self) -> bool:
        return bool(self._queue) and not self._lacks_rest_of_unit

    def add(self, changes: Sequence[Change], progress: Progress, values: Sequence[bytes] = ()) -> None:
        """Queue a batch, without the changes that an earlier writer has appended. `values` are the encoded
        changes, if the caller has them."""
        assert self.wants_changes
        assert self.position is not None or not changes, "a reader has a token before its first change"
        if not self._queue and self._progress is not None:
            self._before_queue = self._progress, self._read.copy()
        entries = list(zip(changes, values or map(self._encode, changes), strict=True))
        if self.position is not None and self.position.ahead:
            entries = [entry for entry in entries if self._count_and_is_new(entry[0], self.position)]
        else:
            self._read.update([change.shard for change in changes])
        self._queue += entries
        if self._progress is None:
            self._store_at_bytes = progress.log_bytes + TOKEN_AGE_BYTES_MAX
        self._progress = progress
        if self._lacks_rest_of_unit and entries:
            self._move_rest_of_unit_to_front()
        if not self._queue:
            self.time_ms = max(self.time_ms, progress.time_ms)

    @property
    def is_appending_rest(self) -> bool:
        """Whether the current transaction has all queued changes, so that the writer will want more."""
        return self._append is not None and self._append.ends_batch and self._append.entries > 0

    def store_token(self) -> None:
        """Have the token of the last batch stored, even if there is nothing to append."""
        self._store_at_ms = 0

    def _count_and_is_new(self, change: Change, position: Position) -> bool:
        self._read[change.shard] += 1
        count, place = position.ahead.get(change.shard, (0, ""))
        if self._read[change.shard] == count and change.place != place:
            raise self._broken(f"the feed has {change.id} where {self._key} has {change.shard}:{place}")
        return self._read[change.shard] > count

    def _move_rest_of_unit_to_front(self) -> None:
        """Keep other shards' changes out of an atomic unit that an earlier writer has left unfinished."""
        assert self.position is not None
        queue, shard = self._queue, self.position.open_shard
        start = next((at for at, (it, _) in enumerate(queue) if it.shard == shard), None)
        if start is not None:
            end = next(at for at in range(start, len(queue)) if queue[at][0].is_last) + 1
            queue[:end] = queue[start:end] + queue[:start]
            self._lacks_rest_of_unit = False
        elif sum(len(value) for _, value in queue) > HELD_BYTES_MAX:
            self._stop_reading()

    def _stop_reading(self) -> None:
        self.is_reading, self._progress, self._append, self._before_queue = False, None, None, None
        self._queue.clear()
        self._read.clear()

    # -- the stream ----------------------------------------------------------------------------------------

    def is_due(self, now_ms: int) -> bool:
        """Return whether `exchange` has something to do."""
        return now_ms >= self._retry_at_ms and (now_ms >= self._check_at_ms or self.has_to_append(now_ms))

    def has_to_append(self, now_ms: int) -> bool:
        """Return whether changes or a token are waiting to be stored."""
        if self._progress is None or self._queue:
            return self._has_entries
        is_old = now_ms >= self._store_at_ms or self._progress.log_bytes >= self._store_at_bytes
        position = self.position
        return bool(self._append) or position is None or (is_old and position.token != self._progress.token)

    def exchange(self, now_ms: int) -> Dialogue[None]:
        """Read the stored position, and make one attempt at the next transaction. `now_ms` is the Unix time.

        Raises TryLater after a transient error, and StreamBroken or ConfigError if the feed must end.
        """
        self._retry_at_ms = now_ms + RETRY_MS
        if (found := (yield from self._load())) is None:
            return
        stored, length, last_id = found
        self._check_at_ms = now_ms + CHECK_MS
        if self._append is not None and stored == self._append.position:  # its reply was lost
            self._on_appended(self._append, now_ms)
        elif stored != self.position or not self.is_reading:
            self._follow(stored, now_ms)
        elif self.has_to_append(now_ms):
            append = self._append = self._append or self._plan(now_ms, last_id)
            trimmer = self._trimmer if append.entries else None
            if trimmer and not (yield from trimmer.make_room(length, last_id, append.entries, append.size)):
                self._retry_at_ms = now_ms + CHECK_MS
                return
            *_, results = yield from ask((b"MULTI",), *self._commands(append), (b"EXEC",))
            if results is None:  # the position has changed, or a failover has ended the WATCH
                return
            if append.entries and results[append.entries - 1] != append.position.last_id.encode():
                raise self._broken(f"another client has changed or deleted {self._key}")
            self._on_appended(append, now_ms)
        self._retry_at_ms = 0

    def _load(self) -> Dialogue[tuple[Position | None, int, EntryId] | None]:
        """Watch the position, and return it with the stream's length and last id, after checking that they
        belong together. Returns None if the position has changed meanwhile."""
        key, position_key = self._key.encode(), self._position_key.encode()
        *_, value, exists, length, newest = yield from ask(
            (b"UNWATCH",),
            (b"WATCH", position_key),
            (b"GET", position_key),
            (b"EXISTS", key),
            (b"XLEN", key),
            (b"XREVRANGE", key, b"+", b"-", b"COUNT", b"1"),
        )
        stored = None if value in (None, LOST) else decode_position(self._position_key, value)
        last_id = EntryId.parse(newest[0][0]) if newest else EntryId(0, 0)
        if stored is None or last_id != stored.last_id:
            # Consumers may have deleted the newest entries, or another writer may have appended.
            if exists and not (stored and last_id > stored.last_id):
                (info,) = yield from ask((b"XINFO", b"STREAM", key))
                last_id = EntryId.parse(fields_of(info)[b"last-generated-id"])
            if (yield from ask((b"GET", position_key))) != [value]:
                return None
        if stored is not None:
            self._check(stored, last_id)
        elif self.position is not None or (
            (value or any(last_id) or self.has_begun) and not self.settings.has_start
        ):
            yield from ask((b"SET", position_key, LOST, b"NX"))
            raise StreamBroken(
                f"the position of {self._key} was deleted, flushed or evicted, so changes may be missing: "
                "begin again with --from"
            )
        return stored, length, last_id

    def _check(self, stored: Position, last_id: EntryId) -> None:
        """Raise an error unless this writer can continue at `stored`, in a stream that ends at `last_id`."""
        if stored.key_filter != self.settings.key_filter:
            raise ConfigError(
                f"{self._key} has the changes of {stored.key_filter or 'all keys'}: give the same keys, or "
                f"another name to --to-stream. {self.way_to_begin_again}"
            )
        if self.position is not None and stored.last_id.series != self.position.last_id.series:
            raise StreamBroken(f"another reader has begun {self._key} again, so changes may be missing")
        if last_id != stored.last_id and (stored.last_id.number or last_id > stored.last_id):
            what = "appended to" if last_id > stored.last_id else "deleted"
            raise self._broken(f"another client has {what} {self._key}")

    @property
    def way_to_begin_again(self) -> str:
        return f"To begin again, delete the key {self._position_key}, and give --from"

    def _broken(self, reason: str) -> StreamBroken:
        return StreamBroken(f"{reason}, so the feed cannot continue. {self.way_to_begin_again}")

    def _follow(self, stored: Position | None, now_ms: int) -> None:
        """Adopt a position that this writer has not stored. Read from it, unless it has just moved."""
        is_first_look = self.position is None and not self.is_reading
        has_moved, self.position = stored != self.position, stored
        self._stop_reading()
        if stored is not None:
            self.time_ms = max(self.time_ms, stored.time_ms)
            self._store_at_ms = min(stored.stored_ms, now_ms) + TOKEN_AGE_MS_MAX
        if is_first_look or not has_moved:
            self._start_reader(None if stored is None else stored.token)
            self.is_reading = True
            self._lacks_rest_of_unit = stored is not None and stored.open_shard is not None

    def _plan(self, now_ms: int, last_id: EntryId) -> _Append:
        """Return the next transaction. It ends with an atomic unit, unless that alone is too large."""
        assert self._progress is not None
        token, time_ms, _ = self._progress
        first_id = EntryId(max(now_ms, last_id.series + 1), 0)
        position = self.position or Position(self.settings.key_filter, first_id, token, 0, 0, {}, None)
        entries = self._queue[: self.settings.append_entries_max]
        count = size = whole = 0
        for change, value in entries:
            size += len(value) + len(self._key) + ENTRY_OVERHEAD_BYTES
            if count and size > self.settings.append_bytes_max:
                break
            count += 1
            whole = count if change.is_last else whole
        del entries[whole or count :]
        ahead = dict(position.ahead)
        if ends_batch := len(entries) == len(self._queue):
            ahead = _ahead_of(ahead, self._read)
            position = position._replace(token=token, time_ms=time_ms, stored_ms=now_ms)
        else:
            # From an older token, the next reader might also return an expiry that this one knew to be a
            # repetition (merger.py). The numbers in `ahead` would then be wrong.
            if self._before_queue is not None:
                before, read = self._before_queue
                ahead, position = _ahead_of(ahead, read), position._replace(token=before.token)
            for change, _ in entries:
                ahead[change.shard] = (ahead.get(change.shard, (0, ""))[0] + 1, change.place)
        if entries:
            last = entries[-1][0]
            position = position._replace(
                last_id=EntryId(position.last_id.series, position.last_id.number + len(entries)),
                open_shard=None if last.is_last else last.shard,
            )
        size = sum([len(value) for _, value in entries])
        return _Append(len(entries), size, position._replace(ahead=ahead), ends_batch)

    def _commands(self, append: _Append) -> list[Words]:
        series, last = append.position.last_id
        first = last - append.entries + 1
        # Only the first entry creates the stream, so that a deletion cannot go unnoticed.
        start = (b"XADD", self._key.encode(), *([b"NOMKSTREAM"] if first > 1 else []))
        commands: list[Words] = [
            (*start, b"%d-%d" % (series, number), FIELD, value)
            for number, (_, value) in enumerate(self._queue[: append.entries], first)
        ]
        return [*commands, (b"SET", self._position_key.encode(), append.position.encode())]

    def _on_appended(self, append: _Append, now_ms: int) -> None:
        assert self._progress is not None
        self.position, self._append = append.position, None
        self.appended += append.entries
        self.time_ms = max(self.time_ms, append.position.time_ms)
        del self._queue[: append.entries]
        if self._before_queue is not None:
            self._read -= self._before_queue[1]
            self._before_queue = None
        if append.ends_batch:
            self._read.clear()
            self._store_at_ms = now_ms + TOKEN_AGE_MS_MAX
            self._store_at_bytes = self._progress.log_bytes + TOKEN_AGE_BYTES_MAX
