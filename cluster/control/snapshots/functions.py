"""Rewrites the function libraries in an exported RDB file so that other servers can load it.

Valkey 8 and later expose their Lua API as `server` as well as `redis`. A library that registers its functions
through `server.…` makes Redis, and Valkey before 8, refuse the whole file. So an export uses `redis.…`
instead, and drops the edits that a node made to the library (front/protocol/lua.py).

Functions are at the start of an RDB file. Only that part is parsed, and the rest is copied only if a library
changes.
"""

import mmap
import os
import re
from pathlib import Path
from typing import Final

from azimuth.cluster.control.snapshots.store import CHUNK_BYTES, open_new, write_all
from azimuth.cluster.front.protocol import lua
from azimuth.cluster.runtime.valkey.rdb_version import CHECKSUM_BYTES, COMMON_HEAD, with_other_head

AUX, FUNCTION, MODULE_AUX = 0xFA, 0xF5, 0xF7
_FLOAT_BYTES: Final = {3: 4, 4: 8}  # by the tag of an item in a module's data
_STRING_TAG: Final = 5
_LENGTH_32: Final = 0x80
_NAME: Final = re.compile(rb"\bname=[\"']?(\w+)", re.IGNORECASE)


def make_portable(rdb: Path) -> dict[str, bool]:
    """Rewrite the function libraries in the file `rdb` so that Redis can load them.

    Returns `{library name: whether it was converted}` for the libraries that used Valkey-only Lua API. Raises
    OSError if the file cannot be rewritten.
    """
    found = {}
    with open(rdb, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        at = len(COMMON_HEAD)
        head = data[:at]
        while data[at] in (AUX, FUNCTION, MODULE_AUX):
            if data[at] == MODULE_AUX:  # such as search indexes, which come before the functions
                end = _end_of_module_data(data, at + 1)
                head, at = head + data[at:end], end
                continue
            stored, end = _string(data, at + 1)
            code = stored
            if data[at] == AUX:  # a name and a value
                _, end = _string(data, end)
            else:
                written = lua.as_written(stored)
                portable = lua.for_redis(written)
                if portable != written:
                    found[_NAME.findall(written)[0].decode()] = portable is not None
                code = portable or written
            head += (
                data[at:end]
                if code == stored
                else bytes([FUNCTION, _LENGTH_32]) + len(code).to_bytes(4) + code
            )
            at = end
        if head != data[:at]:
            _replace_head(rdb, data, at, head)
    return found


def _end_of_module_data(data: mmap.mmap, at: int) -> int:
    """Return the end position of the module's id and tagged items that begin at position `at`."""
    tag, at = _length(data, _length(data, at)[1])
    while tag:
        if tag in _FLOAT_BYTES:
            at += _FLOAT_BYTES[tag]
        else:
            _, at = _string(data, at) if tag == _STRING_TAG else _length(data, at)
        tag, at = _length(data, at)
    return at


def _replace_head(rdb: Path, data: mmap.mmap, head_bytes: int, head: bytes) -> None:
    end = len(data) - CHECKSUM_BYTES
    beside = rdb.with_suffix(".new")
    with open_new(beside) as descriptor:
        write_all(descriptor, head)
        for at in range(head_bytes, end, CHUNK_BYTES):
            write_all(descriptor, data[at : min(at + CHUNK_BYTES, end)])
        write_all(descriptor, with_other_head(data[end:], data[:head_bytes], head, end - head_bytes))
        os.fsync(descriptor)
        beside.replace(rdb)


def _string(data: mmap.mmap, at: int) -> tuple[bytes, int]:
    """Decode the RDB string at position `at`, and return it with its end position. An integer string is
    returned as b""."""
    if data[at] >> 6 < 3:
        size, at = _length(data, at)
        return data[at : at + size], at + size
    encoding = data[at] & 0x3F
    if encoding < 3:  # an integer of 1, 2 or 4 bytes, so not a library
        return b"", at + 1 + (1 << encoding)
    size, at = _length(data, at + 1)
    _, at = _length(data, at)
    return _decompressed(data[at : at + size]), at + size


def _decompressed(lzf: bytes) -> bytes:
    """Decompress LZF data, which consists of literal runs and back references."""
    text, source = bytearray(), iter(lzf)
    for control in source:
        size, low_bits = divmod(control, 32)
        if size == 0:
            text.extend(next(source) for _ in range(low_bits + 1))
            continue
        size += next(source) if size == 7 else 0
        distance = (low_bits << 8) + next(source) + 1
        for _ in range(size + 2):
            text.append(text[-distance])
    return bytes(text)


def _length(data: mmap.mmap, at: int) -> tuple[int, int]:
    """Decode the RDB length at position `at`, and return it with its end position."""
    first = data[at]
    if first >> 6 == 0:
        return first, at + 1
    if first >> 6 == 1:
        return (first & 0x3F) << 8 | data[at + 1], at + 2
    size = 8 if first & 1 else 4
    return int.from_bytes(data[at + 1 : at + 1 + size], "big"), at + 1 + size
