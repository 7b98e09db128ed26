"""Rewrites the function libraries in an exported RDB file so that other servers can load it.

Valkey 8 and later expose their Lua API as `server` as well as `redis`. A library that registers its functions
through `server.…` makes Redis, and Valkey before 8, refuse the whole file. So an export uses `redis.…`
instead, and drops the edits that a node made to the library (front/protocol/lua.py).

All files of an export get the libraries of the first, as in a restore.

Functions are at the start of an RDB file. Only that part is parsed, and the rest is copied only if a library
changes.
"""

import mmap
import os
import re
from pathlib import Path
from typing import Final, cast

from azimuth.cluster.backups.commands.store import CHUNK_BYTES, open_new, write_all
from azimuth.cluster.front.protocol import lua
from azimuth.cluster.rdb.encoding import encode_string, read_string, skip_all, skip_string
from azimuth.cluster.rdb.parser import AUX, FUNCTION, MODULE_AUX
from azimuth.cluster.rdb.values import skip_module_data
from azimuth.cluster.runtime.valkey.rdb_version import CHECKSUM_BYTES, COMMON_HEAD, with_other_head

_NAME: Final = re.compile(rb"\bname=[\"']?(\w+)", re.IGNORECASE)


def make_portable(rdb: Path, first: Path | None = None) -> dict[str, bool]:
    """Rewrite the function libraries in the file `rdb` so that Redis can load them. If `first` is given, the
    libraries are taken from that file.

    Returns `{library name: whether it was converted}` for the libraries that used Valkey-only Lua API. Raises
    OSError if the file cannot be rewritten.
    """
    found, libraries = {}, []
    for record in _leading_records(first or rdb):
        if record[0] == FUNCTION:
            stored, _ = read_string(record, 1)
            written = lua.as_written(stored)
            portable = lua.for_redis(written)
            if portable != written:
                found[_NAME.findall(written)[0].decode()] = portable is not None
            code = portable or written
            libraries.append(record if code == stored else bytes([FUNCTION]) + encode_string(code))
    old = _leading_records(rdb)
    if libraries != [record for record in old if record[0] == FUNCTION]:
        with open(rdb, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            new = [data[: len(COMMON_HEAD)], *(record for record in old if record[0] != FUNCTION), *libraries]
            _replace_head(rdb, data, len(COMMON_HEAD) + sum(map(len, old)), b"".join(new))
    return found


def _leading_records(rdb: Path) -> list[bytes]:
    """Return the records before the first key: fields, function libraries, and the data of modules."""
    skips = {AUX: skip_all(skip_string, skip_string), FUNCTION: skip_string, MODULE_AUX: skip_module_data}
    records, at = [], len(COMMON_HEAD)
    with open(rdb, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        while data[at] in skips:
            end = skips[data[at]](cast(bytes, data), at + 1)  # a mapping is indexed and sliced like bytes
            records.append(data[at:end])
            at = end
    return records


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
