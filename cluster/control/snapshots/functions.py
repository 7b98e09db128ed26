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
from typing import Final, cast

from azimuth.cluster.control.snapshots.store import CHUNK_BYTES, open_new, write_all
from azimuth.cluster.front.protocol import lua
from azimuth.cluster.rdb.encoding import encode_string, read_string, skip_all, skip_string
from azimuth.cluster.rdb.parser import AUX, FUNCTION, MODULE_AUX
from azimuth.cluster.rdb.values import skip_module_data
from azimuth.cluster.runtime.valkey.rdb_version import CHECKSUM_BYTES, COMMON_HEAD, with_other_head

_NAME: Final = re.compile(rb"\bname=[\"']?(\w+)", re.IGNORECASE)


def make_portable(rdb: Path) -> dict[str, bool]:
    """Rewrite the function libraries in the file `rdb` so that Redis can load them.

    Returns `{library name: whether it was converted}` for the libraries that used Valkey-only Lua API. Raises
    OSError if the file cannot be rewritten.
    """
    found = {}
    with open(rdb, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        at, content = len(COMMON_HEAD), cast(bytes, data)  # a mapping is indexed and sliced like bytes
        head = data[:at]
        while data[at] in (AUX, FUNCTION, MODULE_AUX):
            if data[at] == FUNCTION:
                stored, end = read_string(content, at + 1)
                written = lua.as_written(stored)
                portable = lua.for_redis(written)
                if portable != written:
                    found[_NAME.findall(written)[0].decode()] = portable is not None
                code = portable or written
                head += data[at:end] if code == stored else bytes([FUNCTION]) + encode_string(code)
            else:  # a name and a value, or data of a module, such as search indexes
                skip = skip_all(skip_string, skip_string) if data[at] == AUX else skip_module_data
                end = skip(content, at + 1)
                head += data[at:end]
            at = end
        if head != data[:at]:
            _replace_head(rdb, data, at, head)
    return found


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
