"""Deletes the expired fields of hashes with long names in groups, before Redis deletes them one by one.

Redis logs one HDEL with the hash's whole name for each expired field, and one cycle of its active expiry
deletes 16,000 fields without interruption. With a long name, that exhausts the memory of every primary in
turn. So the primary searches its data in short steps, and its active expiry is off meanwhile.

A search begins:
1. after each promotion. It ends at once if no hash has expiring fields.
2. when a field expires in a *large* hash that the last search has found: one whose fields would have more
   than `BACKLOG_BYTES_MAX` of effects. Active expiry is turned off shortly before.
3. when expiry must wait for the log (expiry_pacing.py). Clients also cause that, so such searches take only a
   small share of the time, unless the last search has deleted fields.
4. when the effects show that such a hash may have got an expiring field, as by HEXPIRE or a slot move. These
   searches always take only that small share.

If the engine is faster than a search, it may exhaust its memory once. The next primary then begins with a
search. Left out: Redis 7.4, which cannot show expired fields (front/rules/rule_table.py).
"""

import re
from collections import deque
from collections.abc import Callable
from typing import Any, Final

import hiredis

from azimuth.cluster.engine.protocol import Lane, OpensLanes
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.rdb.values import HASH_NAME_BYTES_MAX
from azimuth.cluster.shard.expiry_pacing import BACKLOG_BYTES_MAX
from azimuth.cluster.types import Log

LEAD_MS: Final = 3_000  # longer than an idle node waits between two ticks
SEARCH_SHARE: Final = 10  # the searches that clients cause take at most 1/10 of the time
_START: Final = (b"0", b"1", b"0")  # the position at which the search of a database begins
_STEP: Final = load_lua(
    __file__,
    "long_name_expiry.lua",
    NAME_BYTES_MAX=HASH_NAME_BYTES_MAX,
    EFFECT_BYTES_MAX=BACKLOG_BYTES_MAX,
    FIELDS_MAX=1000,  # of one HDEL
    STEP_WORK=256 << 10,  # a few milliseconds; work is counted in bytes, like the next two
    FIELD_WORK=64,
    SCAN_WORK=256,
)
_SHOW_EXPIRED: Final = (b"DEBUG", b"SET-ALLOW-ACCESS-EXPIRED")
_DATABASE_WITH_EXPIRING_FIELDS: Final = re.compile(rb"(?m)^db(\d+):.*\bsubexpiry=[1-9]")
# The same effects as in `may_expire_long_name` (cluster/native/c/effects.c), and rarely a value that looks so
_LONG_NAME_EFFECT: Final = re.compile(
    rb"(?is)\n(?:hpexpireat|hsetex|restore|(?:rename|renamenx|copy)(?:\r\n.{0,1010}?)??)\r\n\$\d{4}"
)
_EFFECT_START_BYTES_MAX: Final = 1040  # of a match


class LongNameExpiry:
    """The searches of a Redis engine after its next promotion. Times are Unix times, like the engine's."""

    def __init__(self, engine: OpensLanes, wall_ms: Callable[[], int], log: Log) -> None:
        self.stops_active_expiry = True  # the caller must keep the engine's active expiry off
        self._engine = engine
        self._wall_ms = wall_ms
        self._log = log
        self._lane: Lane | None = None  # open during a step
        self._due_ms: int | None = 0  # when the next search begins, or the present one was due
        self._began_ms: int | None = None  # set during a search
        self._databases: deque[bytes] | None = None  # that are left to search, once they are known
        self._position: tuple[bytes, ...] = _START
        self._deleted_fields = 0
        self._earliest_ms: int | None = None  # of the fields in large hashes that this search has seen
        self._rests_until_ms = 0  # a backlog causes no search until then
        self._has_new_names = False  # since the last search began
        self._ignores_names_until_ms = 0
        self._last_effects = b""  # in which a match of `_LONG_NAME_EFFECT` may begin

    def update(self) -> bool:
        """Decide `stops_active_expiry` again, and return whether it has changed."""
        is_near = self._due_ms is not None and self._wall_ms() >= self._due_ms - LEAD_MS
        before, self.stops_active_expiry = self.stops_active_expiry, is_near or self._began_ms is not None
        return self.stops_active_expiry != before

    def close(self) -> None:
        """Abandon the present step, if any."""
        if self._lane is not None:
            self._lane.close()
            self._lane = None

    def on_backlog(self) -> None:
        """Require a search, unless the last one was recent and has deleted nothing."""
        if self._wall_ms() >= self._rests_until_ms:
            self._due_ms = 0

    def on_long_name(self) -> None:
        """Require a search, because a hash with a long name may have got an expiring field."""
        self._has_new_names = True

    def on_effects(self, data: bytes) -> None:
        """Look for long names in the next bytes of the effect stream. The native path does that itself."""
        effects = self._last_effects + data
        self._has_new_names |= _LONG_NAME_EFFECT.search(effects) is not None
        self._last_effects = effects[-_EFFECT_START_BYTES_MAX:]

    def step(self) -> None:
        """Start the next step if a search is due and no step is under way. The caller must call this on
        every tick at which the primary may delete expired data."""
        if self._lane is not None:
            return
        if self._began_ms is None:
            is_due = self._due_ms is not None and self._wall_ms() >= self._due_ms
            if not (is_due or (self._has_new_names and self._wall_ms() >= self._ignores_names_until_ms)):
                return
            self._began_ms, self._databases, self._position = self._wall_ms(), None, _START
            self._deleted_fields, self._earliest_ms, self._has_new_names = 0, None, False
        if self._databases is None:
            self._execute([(b"INFO", b"keyspace")], self._on_keyspace)
        else:
            step = (b"EVAL", _STEP, b"0", self._databases[0], *self._position)
            commands = [(*_SHOW_EXPIRED, b"1"), step, (*_SHOW_EXPIRED, b"0")]
            self._execute(commands, lambda replies: self._on_step(replies[1]))

    def _execute(self, commands: list[tuple[bytes, ...]], on_replies: Callable[[Any], None]) -> None:
        """Execute `commands` as one transaction, and pass their replies to `on_replies`. If the connection is
        lost or a script keeps the engine busy, the next step repeats them."""
        commands = [(b"MULTI",), *commands, (b"EXEC",)]
        reader = hiredis.Reader()
        replies: list[object] = []

        def on_data(data: bytes) -> None:
            reader.feed(data)
            while (reply := reader.gets()) is not False:
                replies.append(reply)
            if len(replies) < len(commands):
                return
            self.close()
            errors = [str(reply) for reply in replies if isinstance(reply, hiredis.ReplyError)]
            if not errors:
                on_replies(replies[-1])
            elif not any("BUSY" in error for error in errors):
                self._fail(errors[0])

        self._lane = self._engine.open_lane(on_data, self.close)
        self._lane.write(b"".join(map(hiredis.pack_command, commands)))  # type: ignore[arg-type]

    def _on_keyspace(self, replies: list[bytes]) -> None:
        self._databases = deque(_DATABASE_WITH_EXPIRING_FIELDS.findall(replies[0]))
        if not self._databases:
            self._finish()

    def _on_step(self, reply: Any) -> None:
        assert self._databases is not None
        if isinstance(reply, hiredis.ReplyError):
            self._fail(str(reply))
            return
        cursor, place, field_cursor, deleted_fields, earliest_ms = reply
        self._position = cursor, place, field_cursor
        self._deleted_fields += deleted_fields
        self._earliest_ms = min(filter(None, (self._earliest_ms, earliest_ms)), default=None)
        if place == b"0":
            self._databases.popleft()
            self._position = _START
        if not self._databases:
            self._finish()

    def _fail(self, reason: str) -> None:
        """End the search, because repeating the step would keep active expiry off for ever."""
        self._log.error("long_name_expiry_failed", reason=reason)
        self._earliest_ms = None
        self._finish()

    def _finish(self) -> None:
        assert self._began_ms is not None
        now_ms = self._wall_ms()
        if self._deleted_fields:
            self._log.warning("long_name_fields_expired", fields=self._deleted_fields)
        self._ignores_names_until_ms = now_ms + (now_ms - self._began_ms) * SEARCH_SHARE
        self._rests_until_ms = 0 if self._deleted_fields else self._ignores_names_until_ms
        self._due_ms, self._began_ms = self._earliest_ms, None
