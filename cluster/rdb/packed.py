"""Decodes the compact encodings that store many elements in one string. Integers are returned as decimal
text.

Each function raises RdbError if its input is damaged.
"""

from collections.abc import Callable, Iterator
from enum import Enum
from functools import wraps
from typing import Final

from azimuth.cluster.rdb.encoding import RdbError

_PADDED_SIZES: Final = (16_383, 2_097_151, 268_435_455)  # of elements with their headers; see `ListpackForm`
PADDED_BYTES_MIN: Final = _PADDED_SIZES[0]  # a smaller listpack is the same in both forms
_END: Final = 0xFF
_LONG: Final = 0xFE  # in ziplists and zipmaps, a size of 4 bytes follows
_LISTPACK_INTEGER_BYTES: Final = {0xF1: 2, 0xF2: 3, 0xF3: 4, 0xF4: 8}
_ZIPLIST_INTEGER_BYTES: Final = {0xFE: 1, 0xC0: 2, 0xF0: 3, 0xD0: 4, 0xE0: 8}


class ListpackForm(Enum):
    """The way in which a server encodes the size that follows each element of a listpack.

    Older servers write a leading zero byte for an element of 16,378 bytes (or 2,097,146, or 268,435,450).
    Valkey 9.1.0 and Redis 8.8 leave it out, without a new RDB version. Each takes the other's form for
    damage, and crashes at a read if it has loaded the value without validation.
    """

    PADDED = "padded"
    UNPADDED = "unpadded"
    ANY = "any"  # both are read, so nothing is converted
    UNKNOWN = "unknown"  # of a server that cannot be probed; any listpack that has two forms gets the other


def _checked(decode: Callable[[bytes], Iterator[bytes]]) -> Callable[[bytes], list[bytes]]:
    """Wrap a decoder so that it returns a list, and reports damaged input as RdbError."""

    @wraps(decode)
    def checked(data: bytes) -> list[bytes]:
        try:
            return list(decode(data))
        except IndexError, KeyError:
            raise RdbError(f"damaged: a {decode.__name__} cannot be decoded") from None

    return checked


def _integer(data: bytes, at: int, size: int) -> bytes:
    return b"%d" % int.from_bytes(data[at : at + size], "little", signed=True)


def _listpack_entries(data: bytes) -> Iterator[tuple[bytes, int, int]]:
    """Yield each element of a listpack, its encoded size, and the position where that size is stored."""
    at = 6
    while (first := data[at]) != _END:
        if first < 0x80:
            size, element = 1, b"%d" % first
        elif first < 0xC0:
            size = 1 + (first & 0x3F)
            element = data[at + 1 : at + size]
        elif first < 0xE0:
            number = (first & 0x1F) << 8 | data[at + 1]
            size, element = 2, b"%d" % (number if number < 1 << 12 else number - (1 << 13))
        elif first < 0xF0:
            size = 2 + ((first & 0x0F) << 8 | data[at + 1])
            element = data[at + 2 : at + size]
        elif first == 0xF0:
            size = 5 + int.from_bytes(data[at + 1 : at + 5], "little")
            element = data[at + 5 : at + size]
        else:
            size = 1 + _LISTPACK_INTEGER_BYTES[first]
            element = _integer(data, at + 1, size - 1)
        at += size
        yield element, size, at
        at += (data[at] == 0) + (size.bit_length() + 6) // 7  # 7 bits in each byte; see `ListpackForm`


@_checked
def listpack(data: bytes) -> Iterator[bytes]:
    return (element for element, _, _ in _listpack_entries(data))


def listpack_elements(data: bytes) -> Iterator[bytes]:
    """Yield the elements of a listpack one at a time, so that the caller can pause between them."""
    try:
        yield from (element for element, _, _ in _listpack_entries(data))
    except IndexError, KeyError:
        raise RdbError("damaged: a listpack cannot be decoded") from None


def in_form(data: bytes, form: ListpackForm) -> bytes:
    """Return a listpack in `form`, which must not be ANY. Returns `data` itself if it has that form."""
    if form is ListpackForm.UNKNOWN:
        padded = in_form(data, ListpackForm.PADDED)
        return in_form(data, ListpackForm.UNPADDED) if padded is data else padded
    # 7F equals 00 FF: a set high bit means that the size has another byte before this one.
    old, new = (b"\x7f", b"\0\xff") if form is ListpackForm.PADDED else (b"\0\xff", b"\x7f")
    if old + b"\xff" not in data:
        return data
    parts, begin = [], 4
    try:
        for _, size, at in _listpack_entries(data):
            if size in _PADDED_SIZES and data.startswith(old, at):
                parts.append(data[begin:at])
                begin = at + len(old)
    except IndexError, KeyError:
        raise RdbError("damaged: a listpack cannot be decoded") from None
    body = new.join([*parts, data[begin:]])
    return (4 + len(body)).to_bytes(4, "little") + body if parts else data


@_checked
def ziplist(data: bytes) -> Iterator[bytes]:
    at = 10
    while data[at] != _END:
        at += 5 if data[at] == _LONG else 1  # the size of the previous element
        first = data[at]
        if first < 0xC0:
            begin = at + (1, 2, 5)[first >> 6]
            size = int.from_bytes(data[at + 1 : begin])
            at = begin + (size if first >= 0x80 else size | (first & 0x3F) << 8 * (first >> 6))
            yield data[begin:at]
        elif 0xF1 <= first <= 0xFD:
            at += 1
            yield b"%d" % (first - 0xF1)
        else:
            size = _ZIPLIST_INTEGER_BYTES[first]
            yield _integer(data, at + 1, size)
            at += 1 + size


@_checked
def zipmap(data: bytes) -> Iterator[bytes]:
    at = 1
    while data[at] != _END:
        for is_value in (False, True):
            size, at = data[at], at + 1
            if size == _LONG:
                size, at = int.from_bytes(data[at : at + 4], "little"), at + 4
            unused, at = (data[at], at + 1) if is_value else (0, at)
            yield data[at : at + size]
            at += size + unused


@_checked
def intset(data: bytes) -> Iterator[bytes]:
    size, count = data[0], int.from_bytes(data[4:8], "little")
    if size not in (2, 4, 8) or len(data) != 8 + size * count:
        raise IndexError
    return (_integer(data, at, size) for at in range(8, len(data), size))
