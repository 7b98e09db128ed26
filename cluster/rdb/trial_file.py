"""Rewrites an RDB file, so that an engine can load it while it holds only one value at a time. Pure.

1. Every key gets an expiry time in the past. A primary decodes such a value completely, and then frees it.
2. Values are copied byte for byte, so the engine meets the same defects as in the original.
3. A list, set, sorted set or hash of more than `PIECE_BYTES` becomes several values. The engine still decodes
   every element, but cannot notice a member that occurs in two pieces. Other values are never split.
4. Function libraries and the data that modules keep outside of keys are always copied.
5. So is everything from an unknown type on, because it cannot be skipped. Those keys stay in memory.
"""

from collections.abc import Callable, Iterator
from enum import StrEnum
from typing import Final

from azimuth.cluster.rdb.encoding import (
    TIME_BYTES,
    VALKEY_VERSION,
    Skip,
    UnknownType,
    encode_length,
    encode_time,
    read_length,
    skip_all,
    skip_bytes,
    skip_length,
    skip_string,
)
from azimuth.cluster.rdb.parser import END, EXPIRES, KEY_METADATA, RESIZE, SELECT, Parser, read_byte
from azimuth.cluster.rdb.values import Type, discarded

PIECE_BYTES = 16 << 20
_EXPIRED: Final = bytes([EXPIRES]) + encode_time(1)
_TRAILER: Final = bytes([END]) + bytes(8)  # an engine does not compare a checksum of zero
_REDIS_EXPIRING_HASH: Final = 24  # its count follows the smallest expiry time
# The layout of one element of each type that can be split.
_ELEMENTS: Final[dict[int, Skip]] = {
    Type.SET: skip_string,
    Type.HASH: skip_all(skip_string, skip_string),
    Type.ZSET: skip_all(skip_string, skip_bytes(8)),
    Type.LIST_QUICKLIST_2: skip_all(skip_length, skip_string),
}
_VALKEY_ELEMENTS: Final = _ELEMENTS | {
    Type.HASH_EXPIRING: skip_all(skip_string, skip_string, skip_bytes(TIME_BYTES))
}
_REDIS_ELEMENTS: Final = _ELEMENTS | {_REDIS_EXPIRING_HASH: skip_all(skip_length, skip_string, skip_string)}


class Keys(StrEnum):
    """The keys that a trial file contains."""

    NONE = "none"  # the file ends in front of its first database
    OF_MODULES = "modules"
    ALL = "all"


class TrialFile(Parser):
    """A parser that passes the rewritten file to `write`, as it is given the original with `add`."""

    def __init__(self, keys: Keys, write: Callable[[bytes], object]) -> None:
        super().__init__()
        self.is_written = False  # the rewritten file is complete
        self._keys = keys
        self._has_unknown_type = False
        self._write = write
        self._input = bytearray()  # received, and neither copied nor dropped yet

    def add(self, chunk: bytes) -> None:
        """Process the next bytes of the original. Raises RdbError if they cannot be parsed."""
        self._input += chunk
        try:
            for _ in () if self._has_unknown_type else self.feed(chunk):
                pass
        except UnknownType:
            self._has_unknown_type = True
        if self._has_unknown_type:
            self._write(bytes(self._input[: -len(_TRAILER)]))
            del self._input[: -len(_TRAILER)]
        elif self.is_complete and not self.is_written:
            self._write(self._take()[: -len(_TRAILER)])
            self._end()

    def finish(self) -> None:
        if self._has_unknown_type and self._input[0] == END and len(self._input) == len(_TRAILER):
            self._end()
        else:
            super().finish()

    def _end(self) -> None:
        self._write(_TRAILER)
        self.is_written = True

    def _take(self) -> bytes:
        """Remove the input that has been parsed since the last call, and return it."""
        size = len(self._input) - (len(self._buffer.data) - self._buffer.at)
        parsed = bytes(self._input[:size])
        del self._input[:size]
        return parsed

    def _read_simple_records(self) -> None:
        self._write(self._take())
        super()._read_simple_records()
        self._take()
        records = self._take_batch().records
        if self._keys is Keys.ALL:
            for record in records:
                self._write(_EXPIRED + (record[len(_EXPIRED) :] if record[0] == EXPIRES else record))

    def _metadata(self, opcode: int, *, is_valkey: bool) -> Iterator[None]:
        self._write(self._take()[:-1])
        if opcode == SELECT and self._keys is Keys.NONE:
            self._end()
            while True:
                yield None
        precedes_key = opcode == KEY_METADATA and not is_valkey  # no expiry time may come in between
        if opcode != RESIZE:  # or the engine would allocate a table for all keys
            self._write((_EXPIRED if precedes_key else b"") + bytes([opcode]))
        for event in super()._metadata(opcode, is_valkey=is_valkey):
            if event is None:
                self._pass_on(is_kept=opcode != RESIZE)
                yield None
        self._pass_on(is_kept=opcode != RESIZE)
        if precedes_key:
            yield from self._copy_key((yield from self._buffer.read(read_byte)), is_kept=True)

    def _key(self, number: int, expiry: bytes) -> Iterator[None]:
        self._write(self._take()[:-1])
        elements = _VALKEY_ELEMENTS if self.version >= VALKEY_VERSION else _REDIS_ELEMENTS
        if self._keys is Keys.ALL and number in elements:
            yield from self._split_key(number, elements[number])
            return
        is_kept = self._keys is Keys.ALL or number == Type.MODULE
        if is_kept:
            self._write(_EXPIRED + bytes([number]))
        yield from self._copy_key(number, is_kept=is_kept)

    def _copy_key(self, number: int, *, is_kept: bool) -> Iterator[None]:
        """Read a key's name and its value of type `number`, and write both if `is_kept`."""
        yield from self._buffer.raw(skip_string)
        for _ in discarded(self._values.read(number)[1]):
            self._pass_on(is_kept=is_kept)
            yield None
        self._pass_on(is_kept=is_kept)

    def _pass_on(self, *, is_kept: bool) -> None:
        parsed = self._take()
        if is_kept:
            self._write(parsed)

    def _split_key(self, number: int, skip: Skip) -> Iterator[None]:
        """Read a collection of type `number`, and write one key for each piece of it."""
        head = _EXPIRED + bytes([number]) + (yield from self._buffer.raw(skip_string))
        if number == _REDIS_EXPIRING_HASH:
            head += yield from self._buffer.raw(skip_bytes(TIME_BYTES))
        left = yield from self._buffer.read(read_length)
        self._take()  # an empty collection is left out, as an engine would skip it
        piece, count = bytearray(), 0
        for run in self._buffer.runs(left, skip):
            self._take()
            if run is None:
                yield None
                continue
            piece += run
            at = 0
            while at < len(run):
                at, count = skip(run, at), count + 1
            if len(piece) >= PIECE_BYTES or count == left:
                self._write(head + encode_length(count) + piece)
                piece, count, left = bytearray(), 0, left - count
