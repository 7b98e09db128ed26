"""Splits an RDB file into small files, so that engines can load all of it with little memory. Pure.

1. Keys are copied byte for byte, and none is divided.
2. Each part begins with all that precedes the first database, such as functions and the data of modules.
3. A part has the keys of one database. But everything from an unknown type on stays in one part, because it
   cannot be skipped.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

from azimuth.cluster.rdb.encoding import UnknownType, encode_length, skip_string
from azimuth.cluster.rdb.parser import END, RESIZE, SELECT, Event, Parser
from azimuth.cluster.rdb.values import discarded

PART_BYTES = 16 << 20
KEY_OVERHEAD_BYTES: Final = 100  # counted for each key, for its memory in an engine
_TRAILER: Final = bytes([END]) + bytes(8)  # an engine does not compare a checksum of zero


def split_file(chunks: Iterable[bytes]) -> Iterator[Iterator[bytes]]:
    """Yield the parts of the file in `chunks`, each as pieces that must be read before the next part is.
    Raises RdbError in place of a part's end if the file is damaged."""
    pieces = _pieces(chunks)

    def part(piece: bytes) -> Iterator[bytes]:
        yield piece
        while piece is not _TRAILER:
            yield (piece := next(pieces))

    return map(part, pieces)


def _pieces(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the bytes of all parts. The object `_TRAILER` ends each."""
    parser, unsent, sent, prefix, is_known = _CutFinder(), bytearray(), 0, bytearray(), True
    for chunk in chunks:
        unsent += chunk
        try:
            deque(parser.feed(chunk) if is_known else (), maxlen=0)
        except UnknownType:
            is_known = False
        end = sent + len(unsent) - len(_TRAILER)
        end = min(end, parser.position) if is_known else end
        while sent < end or (parser.cuts and parser.cuts[0][0] == sent):
            size = max(0, min(end, parser.cuts[0][0] if parser.cuts else end) - sent)
            prefix += unsent[: max(0, min(size, (parser.prefix_bytes or end) - sent))]
            yield bytes(unsent[:size])
            del unsent[:size]
            sent += size
            if parser.cuts and parser.cuts[0][0] == sent:
                yield from (_TRAILER, bytes(prefix) + parser.cuts.popleft()[1])
    if is_known:
        parser.finish()
    yield _TRAILER


class _CutFinder(Parser):
    """A parser that finds the positions at which parts begin."""

    def __init__(self) -> None:
        super().__init__()
        self.cuts: deque[tuple[int, bytes]] = deque()  # each with the record that selects its database
        self.prefix_bytes = 0  # in front of the first database, once that is reached
        self._part_begin = self._part_keys = 0

    def _cut(self, position: int, select: bytes) -> None:
        self.cuts.append((position, select))
        self._part_begin, self._part_keys = position, 0

    def _on_keys(self, count: int) -> None:
        self._part_keys += count
        size = self.position - self._part_begin + KEY_OVERHEAD_BYTES * self._part_keys
        if count and size >= PART_BYTES:
            resize = bytes([RESIZE]) + encode_length(self._part_keys) + encode_length(0)  # avoids rehashing
            self._cut(self.position, bytes([SELECT]) + encode_length(self._batch.database) + resize)

    def _read_simple_records(self) -> None:
        super()._read_simple_records()
        self._on_keys(len(self._take_batch().keys))

    def _key(self, number: int, expiry: bytes) -> Iterator[None]:
        yield from self._buffer.raw(skip_string)
        yield from discarded(self._values.read(number)[1])
        self._on_keys(1)

    def _metadata(self, opcode: int, *, is_valkey: bool) -> Iterator[Event | None]:
        if opcode == SELECT and self.prefix_bytes:
            self._cut(self.position - 1, b"")
        elif opcode == SELECT:
            self.prefix_bytes = self.position - 1
        return super()._metadata(opcode, is_valkey=is_valkey)
