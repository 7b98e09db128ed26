"""Decodes the compact encodings that store many elements in one string. Integers are returned as decimal
text.

Each function raises RdbError if its input is damaged.
"""

from collections.abc import Callable, Iterator
from functools import wraps
from itertools import pairwise
from typing import Final

from azimuth.cluster.rdb.encoding import RdbError

PADDED_BYTES_MIN: Final = 16_383  # a smaller listpack has no padding
_END: Final = 0xFF
_LONG: Final = 0xFE  # in ziplists and zipmaps, a size of 4 bytes follows
_LISTPACK_INTEGER_BYTES: Final = {0xF1: 2, 0xF2: 3, 0xF3: 4, 0xF4: 8}
_ZIPLIST_INTEGER_BYTES: Final = {0xFE: 1, 0xC0: 2, 0xF0: 3, 0xD0: 4, 0xE0: 8}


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


def _listpack_entries(data: bytes) -> Iterator[tuple[bytes, int]]:
    """Yield each element of a listpack, and the position of the size that follows it."""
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
        yield element, at
        at += (data[at] == 0) + (size.bit_length() + 6) // 7  # 7 bits in each byte; see `without_padding`


@_checked
def listpack(data: bytes) -> Iterator[bytes]:
    return (element for element, _ in _listpack_entries(data))


def listpack_elements(data: bytes) -> Iterator[bytes]:
    """Yield the elements of a listpack one at a time, so that the caller can pause between them."""
    try:
        yield from (element for element, _ in _listpack_entries(data))
    except IndexError, KeyError:
        raise RdbError("damaged: a listpack cannot be decoded") from None


def without_padding(data: bytes) -> bytes:
    """Return a listpack in the form that Valkey 9.1 requires. Returns `data` itself if it has that form.

    Each element is followed by its size. Older servers, such as Redis 7.0, write the sizes 16,383 and
    2,097,151 with a leading zero byte, and Valkey 9.1 takes such a listpack for damaged.
    """
    if b"\0\xff\xff" not in data:
        return data
    try:
        zeros = [at for _, at in _listpack_entries(data) if data[at] == 0]
    except IndexError, KeyError:
        raise RdbError("damaged: a listpack cannot be decoded") from None
    parts = (data[after + 2 : before] for after, before in pairwise([2, *zeros, len(data)]))
    # 00 FF becomes 7F: a set high bit means that the size has another byte before this one.
    return (len(data) - len(zeros)).to_bytes(4, "little") + b"\x7f".join(parts) if zeros else data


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
