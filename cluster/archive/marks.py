"""Time marks: commands in a shard's effect stream that record the primary's clock.

    SPUBLISH azimuth.time.CLUSTER_ID "SECONDS MICROSECONDS KIND INDEX OFFSET ARCHIVED_MS"

A mark is an ordinary effect, so the native path replicates it. A script reads
the time inside the engine, so every effect before a mark was executed before the mark's time. Sharded
channels have no pattern subscribers, so clients do not receive marks. The last three numbers tell the
shard's other members how far the archive reaches.
"""

import re
from collections.abc import Iterator
from enum import IntEnum
from typing import Final, NamedTuple

import hiredis

from azimuth.cluster.shard.stream import commands_in
from azimuth.cluster.types import MARK_PREFIX, Index, Offset

MARK_SCRIPT: Final = (
    b"local t = redis.call('TIME') return redis.call('SPUBLISH', ARGV[1], t[1] .. ' ' .. t[2] .. ARGV[2])"
)
# Marks are due this long before each whole second, so that the last one before that second is close to it.
LEAD_MS: Final = 15
SELECT_0: Final = b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n"  # may precede a mark
# The digits of the times are limited so that every time is a valid date.
_MESSAGE: Final = rb"\$\d{2,3}\r\n(\d{1,11}) (\d{1,6}) ([012]) (\d{1,19}) (\d{1,19}) (\d{1,14})\r\n"


class MarkKind(IntEnum):
    REGULAR = 0
    FIRST = 1  # written as soon as the node became primary
    LAST = 2  # archiving was turned off, so later effects have no marks


class Archived(NamedTuple):
    """The end of a shard's archive: its last log entry and offset, and its newest restorable time."""

    entry: Index = Index(0)
    offset: Offset = Offset(0)
    time_ms: int = 0  # Unix time; 0 if nothing can be restored


class Mark(NamedTuple):
    """A time mark, and the bytes `[start, end)` that it occupies in the effects in which it was found."""

    time_ms: int  # Unix time, rounded up
    kind: MarkKind
    archived: Archived
    start: int
    end: int


def next_second_mark_ms(time_ms: int) -> int:
    """Return the first time after `time_ms` at which a primary writes a mark even if it is idle."""
    return ((time_ms + LEAD_MS) // 1000 + 1) * 1000 - LEAD_MS


class MarkFormat:
    """The encoder and parser of one cluster's time marks."""

    def __init__(self, cluster_id: str) -> None:
        self._channel = f"{MARK_PREFIX}{cluster_id}".encode()
        self._head = b"*3\r\n$8\r\nSPUBLISH\r\n$%d\r\n%b\r\n" % (len(self._channel), self._channel)
        self._message = re.compile(_MESSAGE)

    def command(self, kind: MarkKind, archived: Archived) -> tuple[bytes, ...]:
        """Return the command that makes a primary engine write a mark."""
        return (b"EVAL", MARK_SCRIPT, b"0", self._channel, b" %d %d %d %d" % (kind, *archived))

    def candidates(self, effects: bytes) -> Iterator[Mark]:
        """Yield everything in `effects` that looks like a mark. This is fast, but also matches a copy of a
        mark inside a value."""
        start = effects.find(self._head)
        while start >= 0:
            if found := self._message.match(effects, start + len(self._head)):
                seconds, micros, kind, index, offset, archived_ms = map(int, found.groups())
                archived = Archived(Index(index), Offset(offset), archived_ms)
                yield Mark(seconds * 1000 - (-micros // 1000), MarkKind(kind), archived, start, found.end())
            start = effects.find(self._head, start + 1)

    def marks(self, effects: bytes, start: int = 0) -> Iterator[Mark]:
        """Yield the marks among the commands of one log entry, which begin at `effects[start]`. Text inside a
        value or inside a transaction is not a mark, because the stream cannot be cut there."""
        reader, position, in_transaction = hiredis.Reader(), start, False
        for mark in self.candidates(effects):
            for command in commands_in(effects, position, mark.start, reader):
                if len(command) == 1 and (name := command[0].upper()) in (b"MULTI", b"EXEC"):
                    in_transaction = name == b"MULTI"
            position = mark.end
            reader.feed(effects[mark.start : mark.end])
            command = reader.gets()
            if command and command[:2] == [b"SPUBLISH", self._channel] and not in_transaction:
                yield mark
