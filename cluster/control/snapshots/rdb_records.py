"""Splits an RDB file into records: each key with the bytes that store it. Values are skipped, not decoded.

This is several times faster than loading the file into an engine and dumping every key. It supports the
formats of Valkey 7.2 to 9.1 and expects a file whose checksum has been verified. Files assembled from the
records are checked against the source (restore/new_cluster.py).
"""

from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from azimuth.cluster.runtime.valkey.rdb_version import COMMON_HEAD, NEW_HEADS

_FUNCTION, _AUX, _RESIZE, _EXPIRES, _SELECT, _END = 0xF5, 0xFA, 0xFB, 0xFC, 0xFE, 0xFF
_IDLE, _FREQUENCY = 0xF8, 0xF9
_LENGTH_32, _LENGTH_64, _INTEGER_8, _COMPRESSED = 0x80, 0x81, 0xC0, 0xC3  # first byte of an encoded string
_ID_BYTES: Final = 16  # size of a stream entry's id
_TIME_BYTES: Final = 8

Skip = Callable[[bytes, int], int]  # maps the start position of an item to its end position


class Unknown(Exception):
    """An RDB file uses a format that the Python parser does not support. The caller must load the file into
    an engine instead."""


class Records(NamedTuple):
    database: int
    keys: list[bytes]
    records: list[bytes]  # each record includes its key and expiry time


class Reader:
    """A streaming parser of one RDB file. Its attributes are complete once `read` has finished."""

    def __init__(self) -> None:
        self.head = b""
        self.functions: list[bytes] = []  # the records of function libraries
        self.counts: Counter[int] = Counter()  # keys per database, as declared in the file
        self._database = 0
        self._is_over = False

    def read(self, pieces: Iterable[bytes]) -> Iterator[Records]:
        """Parse the file's bytes and yield its keys and records in batches. Raises Unknown if the file is
        unsupported or truncated."""
        waiting, size, wanted = list[bytes](), 0, 0
        for piece in chain(pieces, [b""]):
            waiting.append(piece)
            size += len(piece)
            if size >= wanted or not piece:
                data = b"".join(waiting)
                rest = data[(yield from self._complete_records(data)) :]
                # Retry an incomplete record only when the buffer has doubled.
                waiting, size, wanted = [rest], len(rest), 2 * len(rest)
        if not self._is_over:
            raise Unknown("it has no end")

    def _complete_records(self, data: bytes) -> Generator[Records, None, int]:
        """Yield the complete records in `data`, and return the number of bytes consumed."""
        at = 0
        if not self.head:
            if len(data) < len(COMMON_HEAD):
                return 0
            self.head, at = data[: len(COMMON_HEAD)], len(COMMON_HEAD)
            if self.head not in (COMMON_HEAD, *NEW_HEADS):
                raise Unknown(f"it begins with {self.head!r}")
        while not self._is_over:
            found = Records(self._database, [], [])
            at = _keys(data, at, found)
            if found.keys:
                yield found
            try:
                at = self._other(data, at)
            except IndexError:
                break
        return at

    def _other(self, data: bytes, at: int) -> int:
        """Parse one RDB metadata record, such as a database selector or a function library, and return its
        end position. Raises IndexError if the record at `at` holds a key or is incomplete."""
        kind = data[at]
        if kind == _SELECT:
            self._database, end = _length(data, at + 1)
        elif kind == _RESIZE:
            count, end = _length(data, at + 1)
            end = _lengths(data, end, 1)
            self.counts[self._database] += count
        elif kind == _AUX:
            end = _within(data, _string(data, _string(data, at + 1)))
        elif kind == _FUNCTION:
            end = _within(data, _string(data, at + 1))
            self.functions.append(data[at:end])
        elif kind == _END:
            self._is_over, end = True, at + 1
        elif kind in _VALUES or kind in _BEFORE_KEY:
            raise IndexError
        else:
            raise Unknown(f"it has a record of kind {kind}")
        return end


def _keys(data: bytes, begin: int, found: Records) -> int:
    """Parse consecutive RDB key records from position `begin` and append them to `found`. Returns the
    position after the last complete one. This is the parser's hot loop."""
    _, keys, records = found
    size, skip_of = len(data), _VALUES.get
    try:
        while True:
            at = begin
            while (skip := skip_of(kind := data[at])) is None:
                if kind not in _BEFORE_KEY and at == begin:
                    return begin
                if kind not in _BEFORE_KEY:
                    raise Unknown(f"it has a value of kind {kind}")
                at = _BEFORE_KEY[kind](data, at + 1)
            if (length := data[at + 1]) < 64:
                at += 2 + length
                key = data[at - length : at]
            else:
                key, at = _decoded(data, at + 1)
            end = skip(data, at)
            if end > size:
                return begin
            keys.append(key)
            records.append(data[begin:end])
            begin = end
    except IndexError:
        return begin


# -- lengths and strings: a returned end may lie beyond the data, and reading there raises IndexError --


def _within(data: bytes, end: int) -> int:
    if end > len(data):
        raise IndexError
    return end


def _length(data: bytes, at: int) -> tuple[int, int]:
    first = data[at]
    if first < 64:
        return first, at + 1
    if first < _LENGTH_32:
        return (first - 64) << 8 | data[at + 1], at + 2
    if first > _LENGTH_64:
        raise Unknown(f"a length begins with {first}")
    end = _within(data, at + (5 if first == _LENGTH_32 else 9))
    return int.from_bytes(data[at + 1 : end], "big"), end


def _lengths(data: bytes, at: int, count: int) -> int:
    for _ in range(count):
        _, at = _length(data, at)
    return at


def _string(data: bytes, at: int) -> int:
    first = data[at]
    if first < 64:
        return at + 1 + first
    if first < _LENGTH_32:
        return at + 2 + ((first - 64) << 8 | data[at + 1])
    if _INTEGER_8 <= first < _COMPRESSED:
        return at + 1 + (1 << first - _INTEGER_8)
    size, at = _length(data, at + (first == _COMPRESSED))
    return (_lengths(data, at, 1) if first == _COMPRESSED else at) + size


def _decoded(data: bytes, at: int) -> tuple[bytes, int]:
    first, end = data[at], _within(data, _string(data, at))
    if first == _COMPRESSED:
        return _decompressed(data[_lengths(data, at + 1, 2) : end]), end
    if first >= _INTEGER_8:
        return b"%d" % int.from_bytes(data[at + 1 : end], "little", signed=True), end
    return data[_lengths(data, at, 1) : end], end


def _decompressed(lzf: bytes) -> bytes:
    """Decompress LZF data, which consists of literal runs and back references that may overlap their own
    output."""
    plain, at = b"", 0
    while at < len(lzf):
        count, low = divmod(lzf[at], 32)
        if not count:
            plain += lzf[at + 1 : at + 2 + low]
            at += 2 + low
            continue
        if count == 7:
            at += 1
            count += lzf[at]
        back, count = (low << 8 | lzf[at + 1]) + 1, count + 2
        plain += (plain[-back:][:count] * (count // back + 1))[:count]
        at += 2
    return plain


# -- values ------------------------------------------------------------------------------------------------


def _fixed(size: int) -> Skip:
    return lambda data, at: at + size


def _many(*parts: Skip) -> Skip:
    """Build a parser function that skips a length-prefixed list in RDB data. `parts` are the functions that
    skip the fields of one list element, in order."""

    def skip(data: bytes, at: int) -> int:
        count, at = _length(data, at)
        for _ in range(count):
            for part in parts:
                at = part(data, at)
        return at

    return skip


def _stream(data: bytes, at: int) -> int:
    """Skip the RDB encoding of a Redis stream at position `at`, and return its end position. The encoding
    consists of listpacks, a length, three ids, a counter and the consumer groups."""
    return _GROUPS(data, _lengths(data, _PAIRS(data, at), 8))


_NUMBER: Final[Skip] = partial(_lengths, count=1)
_PAIRS: Final = _many(_string, _string)
_PENDING: Final = _many(_fixed(_ID_BYTES + _TIME_BYTES), _NUMBER)
_CONSUMERS: Final = _many(_string, _fixed(2 * _TIME_BYTES), _many(_fixed(_ID_BYTES)))
_GROUPS: Final = _many(_string, partial(_lengths, count=3), _PENDING, _CONSUMERS)
_BEFORE_KEY: Final[dict[int, Skip]] = {_EXPIRES: _fixed(_TIME_BYTES), _IDLE: _NUMBER, _FREQUENCY: _fixed(1)}
_VALUES: Final[dict[int, Skip]] = {
    **dict.fromkeys((0, 11, 16, 17, 20), _string),  # a string; small sets, hashes and sorted sets
    2: _many(_string),  # a set
    4: _PAIRS,  # a hash
    5: _many(_string, _fixed(8)),  # a sorted set
    18: _many(_NUMBER, _string),  # a list
    21: _stream,
    22: _many(_string, _string, _fixed(_TIME_BYTES)),  # a hash whose fields expire
}
