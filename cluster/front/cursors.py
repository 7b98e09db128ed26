"""Cursors of SCAN, HSCAN, SSCAN and ZSCAN, over a failover.

A cursor is a place in a hash table, and every engine process hashes in its own way. Given to another one it
skips elements without an error. So clients get it with a mark of the engine that it belongs to, in bits
that no table reaches; a scan with a cursor of another engine begins at 0 again. That may name an element
twice, as SCAN always may.

Left out: cursors that a script gives out or takes.
"""

import zlib
from typing import Final

from azimuth.cluster.front.resp import encode_bulk, encode_command, strict_integer

CURSOR_AT: Final = {"scan": 1, "hscan": 2, "sscan": 2, "zscan": 2}
_PLACE_BITS: Final = 40  # a table of so many buckets has 64 TB
_PLACE_MAX: Final = (1 << _PLACE_BITS) - 1
_MARKS: Final = (1 << 23) - 1  # together they are a positive number of 64 bits, also where that has a sign


def mark_of(node: str, booted_us: int) -> int:
    """Of an engine process; never 0, which marks nothing."""
    return zlib.crc32(f"{node} {booted_us}".encode()) % _MARKS + 1


def for_engine(args: list[bytes], cursor_at: int, mark: int) -> bytes:
    """The command as this engine shall hear it. What is no cursor at all is its business."""
    cursor = strict_integer(args[cursor_at])
    if not mark or not cursor or cursor < 0:
        return encode_command(args)
    place = cursor & _PLACE_MAX if cursor >> _PLACE_BITS == mark else 0
    return encode_command([*args[:cursor_at], b"%d" % place, *args[cursor_at + 1 :]])


def for_client(reply: bytes, mark: int) -> bytes:
    """`*2`, the next cursor, the elements; or an error."""
    head, _, rest = reply.partition(b"\r\n")
    if head != b"*2" or not mark:
        return reply
    size, _, rest = rest.partition(b"\r\n")
    digits, rest = rest[: int(size[1:])], rest[int(size[1:]) + 2 :]
    place = int(digits)
    return b"*2\r\n" + encode_bulk(b"%d" % (place and mark << _PLACE_BITS | place)) + rest
