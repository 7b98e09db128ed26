"""The basic encodings of the RDB format: lengths, strings, LZF compression and the checksum.

Functions that take `(data, at)` parse the item at position `at`. They raise IndexError if `data` ends too
early. A `skip_…` function may instead return a position beyond the end, so its caller must check.
"""

from collections.abc import Callable
from typing import Final

import anycrc

from azimuth.cluster.errors import AzimuthError, clipped

COMMON_VERSION: Final = 11  # the last version that Redis and Valkey share
REDIS_VERSION_MAX: Final = 17
VALKEY_VERSION: Final = 80
VALKEY_VERSION_MAX: Final = 81
TIME_BYTES: Final = 8
_LENGTH_32, _LENGTH_64, _INTEGER_8, _COMPRESSED = 0x80, 0x81, 0xC0, 0xC3  # first byte of a length or string
LZF_RATIO_MAX: Final = 88  # a back reference of 3 bytes stands for at most 264
_LZF_ITEM_BYTES_MAX, _LZF_DISTANCE_MAX = 33, 8192
_NOT_LZF: Final = "damaged: a compressed string cannot be decompressed"

Skip = Callable[[bytes, int], int]  # maps the start position of an item to its end position

# Returns the CRC-64/Jones of some data. An optional second argument is the CRC of the data before it.
crc64: Final[Callable[..., int]] = anycrc.Model("CRC64-REDIS").calc


class RdbError(AzimuthError):
    """RDB data is damaged, or uses a format that cannot be parsed. Parsing cannot continue."""


class UnknownType(RdbError):
    """RDB data has a value type or an opcode whose layout is unknown, so it cannot even be skipped."""


class Incomplete(IndexError):
    """The data ends inside an item. Parsing can succeed only when the data has `needed` bytes."""

    def __init__(self, needed: int) -> None:
        self.needed = needed


def is_known_version(version: int) -> bool:
    return 1 <= version <= REDIS_VERSION_MAX or VALKEY_VERSION <= version <= VALKEY_VERSION_MAX


def quoted(key: bytes) -> str:
    """Format a key for an error message: quoted, shortened, and with unprintable characters escaped."""
    return repr(clipped(key[:400].decode(errors="backslashreplace"), 80))


def within(data: bytes, end: int) -> int:
    """Return `end`. Raises Incomplete if that position is beyond `data`."""
    if end > len(data):
        raise Incomplete(end)
    return end


def read_length(data: bytes, at: int) -> tuple[int, int]:
    """Return a length, which also encodes other unsigned numbers, and its end position."""
    first = data[at]
    if first < 64:
        return first, at + 1
    if first < _LENGTH_32:
        return (first - 64) << 8 | data[at + 1], at + 2
    if first > _LENGTH_64:
        raise RdbError(f"damaged: a length begins with the byte {first}")
    end = within(data, at + (5 if first == _LENGTH_32 else 9))
    return int.from_bytes(data[at + 1 : end]), end


def read_lengths(data: bytes, at: int, count: int) -> tuple[list[int], int]:
    numbers = []
    for _ in range(count):
        number, at = read_length(data, at)
        numbers.append(number)
    return numbers, at


def read_time(data: bytes, at: int) -> tuple[int, int]:
    """Return a Unix time in milliseconds, and its end position."""
    end = within(data, at + TIME_BYTES)
    return int.from_bytes(data[at:end], "little", signed=True), end


def read_string_header(data: bytes, at: int) -> tuple[tuple[int, int], int]:
    """Return a string's `(stored size, decompressed size)`, and the position of its stored bytes."""
    first = data[at]
    if first == _COMPRESSED:
        (stored, size), at = read_lengths(data, at + 1, 2)
        return (stored, size), at
    size, at = (
        (1 << first - _INTEGER_8, at + 1) if _INTEGER_8 <= first < _COMPRESSED else read_length(data, at)
    )
    return (size, size), at


def read_string(data: bytes, at: int) -> tuple[bytes, int]:
    """Return a decoded string and its end position."""
    first = data[at]
    if first < 64:
        end = within(data, at + 1 + first)
        return data[at + 1 : end], end
    (stored, size), begin = read_string_header(data, at)
    end = within(data, begin + stored)
    if first == _COMPRESSED:
        return decompress(data[begin:end], size), end
    if first >= _INTEGER_8:
        return b"%d" % int.from_bytes(data[begin:end], "little", signed=True), end
    return data[begin:end], end


def skip_length(data: bytes, at: int) -> int:
    return read_length(data, at)[1]


def skip_string(data: bytes, at: int) -> int:
    first = data[at]
    if first < 64:
        return at + 1 + first
    if first < _LENGTH_32:
        return at + 2 + ((first - 64) << 8 | data[at + 1])
    if _INTEGER_8 <= first < _COMPRESSED:
        return at + 1 + (1 << first - _INTEGER_8)
    (stored, _), at = read_string_header(data, at)
    return within(data, at + stored)


def skip_bytes(size: int) -> Skip:
    """Build a function that skips `size` bytes."""
    return lambda data, at: at + size


def skip_all(*parts: Skip) -> Skip:
    """Build a function that skips several consecutive items."""

    def skip(data: bytes, at: int) -> int:
        for part in parts:
            at = part(data, at)
        return at

    return skip


def encode_length(number: int) -> bytes:
    if number < 64:
        return number.to_bytes()
    if number < 1 << 14:
        return (1 << 14 | number).to_bytes(2)
    return b"\x80" + number.to_bytes(4) if number < 1 << 32 else b"\x81" + number.to_bytes(8)


def encode_string(text: bytes) -> bytes:
    return encode_length(len(text)) + text


def encode_time(time_ms: int) -> bytes:
    return time_ms.to_bytes(TIME_BYTES, "little", signed=True)


def decompress(lzf: bytes, size: int) -> bytes:
    """Decompress LZF data. Raises RdbError unless the result has `size` bytes."""
    plain, end = bytearray(), len(lzf)
    if size > end * LZF_RATIO_MAX or _decompress_into(plain, size, lzf, end) != end or len(plain) != size:
        raise RdbError(_NOT_LZF)
    return bytes(plain)


def _decompress_into(plain: bytearray, size: int, lzf: bytes, end: int) -> int:
    """Call `lzf_decoder`, and raise RdbError if it fails."""
    if (at := lzf_decoder(plain, min(size, len(plain) + len(lzf) * LZF_RATIO_MAX), lzf, end)) < 0:
        raise RdbError(_NOT_LZF)
    return at


def decode_lzf(plain: bytearray, size: int, lzf: bytes, end: int) -> int:
    """Append the LZF items that begin before `end` to `plain`, and return the position of the next item. An
    item is a literal run, or a back reference that may overlap its own output. Returns -1 if one is
    damaged, or if `plain` exceeds `size` bytes."""
    at = 0
    try:
        while at < end and len(plain) < size:
            control = lzf[at]
            if control < 32:
                plain += lzf[at + 1 : at + 2 + control]
                at += 2 + control
                continue
            count = (control >> 5) + 2
            if count == 9:
                at += 1
                count += lzf[at]
            back = ((control & 31) << 8 | lzf[at + 1]) + 1
            if back > len(plain):
                return -1
            if back > count:
                plain += plain[-back : count - back]
            else:
                plain += (plain[-back:] * (count // back + 1))[:count]
            at += 2
    except IndexError:
        return -1
    return at if end <= at <= len(lzf) and len(plain) <= size else -1


lzf_decoder = decode_lzf  # a node's process replaces it with the same function in C


class StringDecoder:
    """An incremental decoder of one string, so that a long one is neither kept nor decompressed at once."""

    def __init__(self, header: bytes) -> None:
        (self.unread_bytes, self.size), _ = read_string_header(header, 0)
        self._header = header
        self._undecoded = b""
        self._window = bytearray()  # the output that back references can still reach
        self._missing_bytes = self.size

    def feed(self, stored: bytes) -> bytes:
        """Return the text that the next `stored` bytes complete. Raises RdbError if they are damaged."""
        self.unread_bytes -= len(stored)
        if self._header[0] < _INTEGER_8:
            return stored
        data = self._undecoded = self._undecoded + stored
        if self._header[0] != _COMPRESSED:
            return b"" if self.unread_bytes else read_string(self._header + data, 0)[0]
        window, begin = self._window, len(self._window)
        end = len(data) - (_LZF_ITEM_BYTES_MAX if self.unread_bytes else 0)
        self._undecoded = data[_decompress_into(window, begin + self._missing_bytes, data, end) :]
        text = bytes(window[begin:])
        del window[:-_LZF_DISTANCE_MAX]
        self._missing_bytes -= len(text)
        if self._missing_bytes and not self.unread_bytes:
            raise RdbError(_NOT_LZF)
        return text
