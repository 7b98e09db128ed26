"""FUNCTION LOAD, DELETE, FLUSH, DUMP, RESTORE and LIST in the model engine.

The model stores libraries, but runs no Lua. It finds a library's functions by searching for calls of
`register_function` with a quoted name, and it refuses FCALL. LIST supports only the option WITHCODE.
"""

import re
import zlib
from collections.abc import Mapping, Sequence
from typing import Final

import msgpack

from azimuth.cluster.sim.model.data import Handler
from azimuth.cluster.sim.model.keyspace import Keyspace
from azimuth.cluster.sim.model.replies import OK, Refused, Reply, SetReply

_HEADER: Final = re.compile(rb"#!lua name=(\w+)\s*?\n")
_REGISTRATION: Final = re.compile(rb"""register_function\)*\s*\(\s*["'](\w+)""")
_FOOTER_BYTES: Final = 10  # as in Valkey, where a dump of this size holds no library


def _function(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    reply: Reply = OK
    match [word.lower() for word in argv[1:]]:
        case [b"dump"]:
            body = bytes(msgpack.packb(sorted(db.libraries.items()))) if db.libraries else b""
            return body + _footer(body)
        case [b"list"] | [b"list", b"withcode"]:
            return [_describe(*library, has_code=len(argv) > 2) for library in sorted(db.libraries.items())]
        case [b"load", _] | [b"load", b"replace", _]:
            reply = _load(db, argv[-1], replaces=len(argv) > 3)
        case [b"delete", _]:
            if db.libraries.pop(argv[2], None) is None:
                raise Refused("ERR Library not found")
        case [b"flush"] | [b"flush", b"sync" | b"async"]:
            db.libraries = {}
        case [b"restore", _]:
            _restore(db, argv[2], b"append")
        case [b"restore", _, b"append" | b"flush" | b"replace" as policy]:
            _restore(db, argv[2], policy)
        case _:
            raise Refused("ERR the model engine does not support these options of FUNCTION")
    db.changes += 1
    return reply


def _load(db: Keyspace, code: bytes, *, replaces: bool) -> bytes:
    if (header := _HEADER.match(code)) is None:
        raise Refused("ERR Missing library metadata")
    if header[1] in db.libraries and not replaces:
        raise Refused(f"ERR Library '{header[1].decode()}' already exists")
    if not _REGISTRATION.search(code):
        raise Refused("ERR No functions registered")
    db.libraries = _merge(db.libraries, {header[1]: code})
    return header[1]


def _restore(db: Keyspace, dump: bytes, policy: bytes) -> None:
    body = dump[:-_FOOTER_BYTES]
    if dump != body + _footer(body):
        raise Refused("ERR DUMP payload version or checksum are wrong")
    added = dict(msgpack.unpackb(body)) if body else {}
    if policy == b"append" and (both := added.keys() & db.libraries.keys()):
        raise Refused(f"ERR Library {min(both).decode()} already exists")
    db.libraries = _merge({} if policy == b"flush" else db.libraries, added)


def _merge(old: Mapping[bytes, bytes], added: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Return the libraries of both mappings. Raises Refused if two of them register the same function."""
    merged, seen = {**old, **added}, set()
    for name in _REGISTRATION.findall(b"\n".join(merged.values())):
        if name in seen:
            raise Refused(f"ERR Function {name.decode()} already exists")
        seen.add(name)
    return merged


def _footer(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(_FOOTER_BYTES)


def _describe(name: bytes, code: bytes, *, has_code: bool) -> Reply:
    functions: list[Reply] = [
        {b"name": each, b"description": None, b"flags": SetReply()} for each in _REGISTRATION.findall(code)
    ]
    library: dict[bytes, Reply] = {b"library_name": name, b"engine": b"LUA", b"functions": functions}
    return {**library, b"library_code": code} if has_code else library


def _fcall(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    raise Refused("ERR the model engine cannot run functions")


HANDLERS: Final[dict[bytes, Handler]] = {b"function": _function, b"fcall": _fcall}
