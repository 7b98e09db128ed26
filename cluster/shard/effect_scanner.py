"""Finds the places where a long run of effects may be cut into log entries.

Usually `ROLE` replies provide those places. But any amount of effects can lie between two of them: a pipeline
of scripts, the expiry or eviction of many keys, many blocked clients that are served at once.

The stream consists of atomic units: a single command, or `MULTI` … `EXEC`, in which the engine wraps the
effects of one command, script or transaction. An entry may end after any unit, and never inside one.
"""

import re
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from azimuth.cluster.types import Offset

STEP_BYTES: Final = 256 << 10  # about twenty milliseconds of small commands
_PIECE_BYTES: Final = 16 << 10  # hiredis needs small pieces, because it moves its buffer after every command
DELETIONS: Final = (b"DEL", b"UNLINK", b"HDEL")  # the effects of expiry and eviction
_COMMAND_START: Final = re.compile(rb"\*(\d+)\r\n\$\d+\r\n([^\r]*)\r\n")  # the count of words, and the name
_EMPTY_ARGUMENT: Final = b"$0\r\n\r\n"
Chunk = bytes | memoryview


class EffectScanner:
    """An incremental parser that finds where a large backlog of replication data can be split into log
    entries. It works in short steps, so that the node can send heartbeats in between. It skips arguments
    without copying them, and counts each as soon as its length is known."""

    def __init__(self, chunks: Iterable[Chunk], start: Offset, end: Offset, entry_bytes_target: int) -> None:
        """Prepare to scan the replication stream from offset `start` to `end`. `chunks` holds the data from
        `start` on, and `add` receives the rest. Neither offset may lie inside a command or a MULTI/EXEC
        block."""
        self.end = end
        # Boundaries before `end`. They are at most the target size apart, unless a single unit is larger.
        self.boundaries: list[Offset] = []
        self.largest_unit_bytes = 0  # also of the known part of the current unit, like the next
        self.largest_deletion_bytes = 0  # the most that the `DELETIONS` of one unit take
        self._deletion_bytes = 0  # of the current unit
        self._has_whole_deletion = False  # in the current unit
        self._whole_unit_bytes_max = 0  # of the units before it
        self._unparsed: deque[memoryview] = deque()
        self._missing_bytes = end - start
        self._entry_bytes_target = entry_bytes_target
        self._entry_start = self._unit_start = start
        self._in_transaction = False
        self._received: int = start  # the end of the parsed pieces
        self._rest = b""  # their incomplete last line
        self._position: int = start  # of the next line; beyond `_received` while an argument is incomplete
        self._argument_start: int = start
        self._name = b""  # of the current command; empty between two commands
        self._arguments = self._arguments_left = 0  # of that command; an incomplete one is not left
        for chunk in chunks:
            self.add(chunk)

    @property
    def has_input(self) -> bool:
        """Whether `step` has data to parse."""
        return bool(self._unparsed)

    def add(self, chunk: Chunk) -> None:
        """Queue the next chunk of the stream, as far as it lies before `end`."""
        if wanted := memoryview(chunk)[: self._missing_bytes]:
            self._unparsed.append(wanted)
            self._missing_bytes -= len(wanted)

    def step(self) -> bool:
        """Parse about `STEP_BYTES` more of the replication data. Returns True when the whole range is
        parsed."""
        scanned_bytes, unparsed = 0, self._unparsed
        while unparsed and scanned_bytes < STEP_BYTES:
            chunk = unparsed.popleft()
            if len(chunk) > _PIECE_BYTES:
                unparsed.appendleft(chunk[_PIECE_BYTES:])
            self._parse(piece := chunk[:_PIECE_BYTES])
            scanned_bytes += len(piece)
        if unparsed or self._missing_bytes:
            return False
        assert self._unit_start == self.end, "the engine's offset is not at the end of a command"
        return True

    def _parse(self, piece: memoryview) -> None:
        """Parse the next `piece` of the stream. The engine encodes effects in the strict form of RESP."""
        start = self._received - len(self._rest)
        data, at = self._rest + piece, self._position - start
        self._received += len(piece)
        while at <= len(data):
            before = at
            if self._arguments_left:
                if (line_end := data.find(b"\n", at)) < 0:
                    break
                self._argument_start = start + at
                self._arguments_left -= 1
                at = line_end + int(data[at + 1 : line_end]) + 3
            elif self._name:
                self._on_command_end(Offset(start + at))
            elif (command := _COMMAND_START.match(data, at)) is not None:
                self._name, at = command[2].upper(), command.end()
                self._arguments = self._arguments_left = int(command[1]) - 1
            else:
                break
            if self._name in DELETIONS:
                self._deletion_bytes += at - before
        self._position, self._rest = start + at, data[at:]
        self._measure_unit(self._position)

    def _measure_unit(self, end: int) -> None:
        """Record the size of the current unit up to the offset `end`."""
        self.largest_unit_bytes = max(self.largest_unit_bytes, end - self._unit_start)
        self.largest_deletion_bytes = max(self.largest_deletion_bytes, self._deletion_bytes)

    @property
    def _incomplete_arguments(self) -> int:
        """The number of arguments of the current command that have not been parsed to their end."""
        return self._arguments_left + (self._position > self._received)

    def awaits_deleted_name(self, unit_bytes_max: int) -> bool:
        """Return whether the first unit beyond `unit_bytes_max` may be an expiry whose first key or hash
        field is incomplete. An expiry deletes one key in each command, or any number of fields."""
        if self._has_whole_deletion or self._whole_unit_bytes_max > unit_bytes_max:
            return False
        if self._name == b"HDEL":
            return self._arguments - self._incomplete_arguments < 2
        return self._name in DELETIONS and self._arguments == 1

    def truncation(self) -> tuple[Offset, bytes]:
        """Return where the parsed stream can be cut, and what must follow there so that its last deletion is
        a complete command. The names that have not arrived are replaced by empty ones."""
        end = self._argument_start if self._position > self._received else self._position
        return Offset(end), _EMPTY_ARGUMENT * self._incomplete_arguments if self._name in DELETIONS else b""

    def _on_command_end(self, end: Offset) -> None:
        name, self._name = self._name, b""
        self._has_whole_deletion |= name in DELETIONS
        if not self._arguments and name in (b"MULTI", b"EXEC"):
            self._in_transaction = name == b"MULTI"
        if self._in_transaction:
            return
        self._measure_unit(end)
        self._whole_unit_bytes_max = self.largest_unit_bytes
        self._deletion_bytes, self._has_whole_deletion = 0, False
        for boundary in (self._unit_start, end):
            is_full = end - self._entry_start > self._entry_bytes_target
            if is_full and self._entry_start < boundary < self.end:
                self.boundaries.append(boundary)
                self._entry_start = boundary
        self._unit_start = end


def pieces(chunks: Sequence[Chunk], size: int) -> Iterator[bytes]:
    """Yield the first `size` bytes of the chunks in short pieces."""
    for chunk in chunks:
        for start in range(0, min(len(chunk), size), _PIECE_BYTES):
            yield bytes(chunk[start : min(start + _PIECE_BYTES, size)])
        size -= len(chunk)
