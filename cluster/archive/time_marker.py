"""Writes time marks (archive/marks.py) while this node is primary, and follows the committed ones.

A primary writes a mark as soon as it is promoted, just before every whole second, and every 100 ms while
clients write. Marks pause during a bulk load, which allows no other entry between its pieces.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from azimuth.cluster.archive.marks import (
    LEAD_MS,
    SELECT_0,
    Archived,
    MarkFormat,
    MarkKind,
    next_second_mark_ms,
)
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.stream import HEADER_BYTES, decode_header
from azimuth.cluster.types import Offset

INTERVAL_MS: Final = 100
UPLOAD_PAUSE_US: Final = 3_000_000
UNANSWERED_MAX: Final = 60  # marks that may wait for a blocked engine or for their commit

Execute = Callable[[Sequence[bytes], Callable[[bytes], None]], None]


class TimeMarker:
    """The writer and observer of a shard's time marks on one node."""

    def __init__(self, context: NodeContext, execute: Execute, wall_ms: Callable[[], int]) -> None:
        """Create the marker. `execute(words, on_reply)` runs a command on the primary's engine."""
        self.archived = Archived()  # sent with each mark, and learned from committed ones
        self.last_ms = 0  # the time of the last committed mark
        self.settled_ms = 0  # the time of the first mark after the last write; 0 if none has followed it
        self.confirmed_us = 0  # when the last mark that this node has written and seen commit was sent
        self.failure = ""  # the engine's error for the last mark
        self._context = context
        self._execute = execute
        self._wall_ms = wall_ms
        self._format = MarkFormat(context.topology.cluster_id)
        self._only_marks_from: Offset | None = None  # no other effects were committed after this offset
        self._sent_ms = 0
        self._unanswered = 0
        self._paused_until_us = 0

    # -- writing --

    def delay_us(self) -> int:
        """Return the time until `on_timer` should be called next."""
        return 1000 * ((-LEAD_MS - self._wall_ms()) % INTERVAL_MS or INTERVAL_MS)

    def on_promoted(self) -> None:
        self._unanswered = self._paused_until_us = 0
        self.write(MarkKind.FIRST)

    def on_timer(self) -> None:
        """Write a mark if one is due."""
        is_new_second = next_second_mark_ms(self._wall_ms()) != next_second_mark_ms(self._sent_ms)
        follows_writes = not self.settled_ms and not self._unanswered
        if is_new_second or follows_writes:
            self.write_unless_paused()

    def write_unless_paused(self) -> None:
        """Write a regular mark, except during a bulk load."""
        if self._context.host.now_us() >= self._paused_until_us:
            self.write(MarkKind.REGULAR)

    def write(self, kind: MarkKind) -> None:
        """Write a mark, unless this node is not the primary or is in a planned failover."""
        if self._context.served_term() is not None and self._unanswered < UNANSWERED_MAX:
            self._sent_ms = self._wall_ms()
            self._unanswered += 1
            on_reply = partial(self._on_reply, self._context.host.now_us())
            self._execute(self._format.command(kind, self.archived), on_reply)

    def _on_reply(self, sent_us: int, reply: bytes) -> None:
        self._unanswered = 0  # replies keep their order, and earlier ones may have been lost
        self.failure = reply[1:200].decode(errors="replace").strip() if reply[:1] == b"-" else ""
        if not self.failure:
            self.confirmed_us = sent_us

    def pause_for_upload(self) -> None:
        """Write no marks for a while, unless a client writes."""
        self._paused_until_us = self._context.host.now_us() + UPLOAD_PAUSE_US

    # -- following --

    def on_committed(self, entry: Entry) -> None:
        if entry.kind is EntryKind.PIECE:
            self.pause_for_upload()
        if entry.kind is not EntryKind.EFFECTS:
            return
        payload, position = entry.payload, HEADER_BYTES
        for mark in self._format.marks(payload, HEADER_BYTES):
            if payload[position : mark.start] not in (b"", SELECT_0):
                self._on_write()
            if self._only_marks_from is None:
                self._only_marks_from = Offset(decode_header(payload)[0] + mark.start - HEADER_BYTES)
            self.last_ms, self.settled_ms = mark.time_ms, self.settled_ms or mark.time_ms
            if not self._context.is_primary:
                self.archived = mark.archived
            position = mark.end
        if position < len(payload):
            self._on_write()

    def _on_write(self) -> None:
        self.settled_ms = self._paused_until_us = 0
        self._only_marks_from = None

    def forget(self) -> None:
        """Forget the committed marks, because later entries may not be passed to `on_committed`."""
        self.last_ms = 0
        self._on_write()

    def only_marks_since(self, offset: Offset) -> bool:
        """Return whether all effects that were committed after `offset` are time marks."""
        return self._only_marks_from is not None and self._only_marks_from <= offset
