"""Logs each FLUSHALL and FLUSHDB that a primary commits, with its time and user, for `azimuth events`.

A flush is found in the committed effects, so it is logged however it was called, and only if it took effect.
Its caller is the command, script or transaction that ran between the replication offsets around it. If
several may have, it is the one that ended first. The native path already parses all effects, so they are
searched only if it has seen a flush.
"""

import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

import hiredis

from azimuth.cluster.access.engine_users import DEFAULT, engine_name
from azimuth.cluster.archive.marks import MarkFormat, next_second_mark_ms
from azimuth.cluster.front.native.path import NativePath
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.stream import HEADER_BYTES, commands_in, decode_header

CALLER_WAIT_US: Final = 50_000  # effects can commit before the engine's reply to their caller is read
CALLERS_MAX: Final = 10_000
REPEAT_MS: Final = 1_000  # a user's repetitions within this time are not logged
_FLUSH: Final = re.compile(rb"\*[12]\r\n\$[78]\r\n(?i:flush)")  # a quick filter; values can match too


class _Caller(NamedTuple):
    """A client's command that may have flushed, and the range of the effect stream in which it ran."""

    begin: int
    end: int
    user: str
    address: str  # "" on the native path


class _Flush(NamedTuple):
    command: str
    end: int  # the offset after it
    began_ms: int
    before_ms: int  # the time of the last time mark before it; 0 without a log archive
    is_replicated: bool  # the shard followed another server, so no client could write


class FlushLog(Part):
    """The observer of the flushes that this node commits as primary."""

    def __init__(
        self,
        context: NodeContext,
        native_path: Callable[[], NativePath | None],
        is_migrating: Callable[[], bool],
    ) -> None:
        self._context = context
        self._native_path = native_path
        self._is_migrating = is_migrating
        self._marks = MarkFormat(context.topology.cluster_id)
        self._callers: deque[_Caller] = deque(maxlen=CALLERS_MAX)
        self._pending: list[_Flush] = []
        self._last: tuple[tuple[str, str], int] = (
            ("", ""),
            0,
        )  # the last logged command and user, and its time

    def on_executed(self, user: str, address: str, begin: int, end: int) -> None:
        """Record that a client's flush, script or transaction ran between two offsets on the Python path."""
        if begin < end:
            self._callers.append(_Caller(begin, end, user, address))

    def on_committed(self, entries: Sequence[Entry], mark_ms: int) -> None:
        """Find the flushes in a primary's newly committed entries. `mark_ms` is the time of the last time
        mark before them, or 0."""
        native_path, start = self._native_path(), self._context.replica.commit_offset
        while not self._pending and self._callers and self._callers[0].end <= start:
            self._callers.popleft()
        if native_path is not None and native_path.core.flushed_until() <= start:
            return
        was_pending = bool(self._pending)
        for payload in (entry.payload for entry in entries if entry.kind is EntryKind.EFFECTS):
            marks = list(self._marks.marks(payload, HEADER_BYTES)) if mark_ms else []
            for command, position in _flushes_in(payload):
                before_ms = next((it.time_ms for it in reversed(marks) if it.end < position), mark_ms)
                began_ms = (
                    min(self._context.wall_ms(), next_second_mark_ms(before_ms))
                    if before_ms
                    else self._context.wall_ms()
                )
                end = decode_header(payload)[0] + position - HEADER_BYTES
                self._pending.append(_Flush(command, end, began_ms, before_ms, self._is_migrating()))
            mark_ms = marks[-1].time_ms if marks else mark_ms
        if self._pending and not was_pending:
            self._context.host.call_later(CALLER_WAIT_US, self.write_pending)

    def on_serving_changed(self, serving: Serving) -> None:
        if serving is not Serving.PRIMARY:
            self.write_pending()

    def on_stop(self) -> None:
        self.write_pending()

    def write_pending(self) -> None:
        """Log the flushes that were found. Call this also when the node stops being primary: it then forgets
        the callers, because the next primary may reuse their offsets."""
        if (native_path := self._native_path()) is not None:
            for begin, end, name in native_path.core.take_flush_callers():
                self.on_executed(
                    DEFAULT if name is None or name == engine_name(DEFAULT) else name, "", begin, end
                )
        pending, self._pending = self._pending, []
        for flush in pending:
            around = (caller for caller in self._callers if caller.begin < flush.end <= caller.end)
            _, _, user, address = min(around, key=lambda caller: caller.end, default=_Caller(0, 0, "", ""))
            if (flush.command, user) != self._last[0] or abs(flush.began_ms - self._last[1]) >= REPEAT_MS:
                self._last = (flush.command, user), flush.began_ms
                self._context.log.info(
                    "flushed", command=flush.command, user=user, address=address, began_ms=flush.began_ms,
                    before_ms=flush.before_ms, replicated=flush.is_replicated,
                )  # fmt: skip
        if not self._context.is_primary:
            self._callers.clear()


def _flushes_in(payload: bytes) -> Iterator[tuple[str, int]]:
    """Yield the name of each FLUSHALL and FLUSHDB in a log entry's payload, and the position after it."""
    if _FLUSH.search(payload) is None:
        return
    position = HEADER_BYTES
    for effect in commands_in(payload):
        # Effects are encoded in the strict form. The stub allows only tuples of one element.
        position += len(hiredis.pack_command(tuple(effect)))  # type: ignore[arg-type]
        if (name := effect[0].upper()) in (b"FLUSHALL", b"FLUSHDB"):
            yield name.decode(), position
