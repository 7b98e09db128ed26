"""Rules for which engine versions can apply each other's effects. Pure.

An engine version is encoded in three bytes: product, major and minor. Every EFFECTS entry carries the version
of the engine that wrote it (stream.py). While a cluster is upgraded, old and new engines replicate from each
other:

* a newer engine applies the effects of an older one, as Valkey guarantees for replicas and RDB files;
* an older engine may meet commands that it does not know or interprets differently, so it must stop;
* Valkey descends from Redis 7.2 and can apply the effects of Redis up to that version, but not vice versa.

The stream of a plain cluster selects among several databases. Before Azimuth 0.2 engines had one database and
would write everything into it. Such a stream therefore sets a flag in the major version, which makes old
nodes treat it as too new. Another flag does the same for a stream that may hold the commands of modules,
which nodes of Azimuth 0.2 would ignore.
"""

import re
from functools import lru_cache
from typing import Final

ENGINE_VERSION_BYTES: Final = 3
UNKNOWN: Final = bytes(ENGINE_VERSION_BYTES)  # in entries written before versions were recorded
PRODUCTS: Final = ("", "Redis", "Valkey", "model")
_COMMON: Final = bytes([PRODUCTS.index("Redis"), 7, 2])  # the last version that Valkey shares with Redis
_DATABASES: Final = 0x80  # flag in the major version: the stream may select databases other than 0
_MODULES: Final = 0x40  # flag in the major version: the stream may hold the commands of modules
_VERSION: Final = re.compile(r"(\w+) (\d{1,2})\.(\d{1,2})\b")


def major_minor_of(version: str) -> bytes:
    """Encode an engine version such as "Valkey 9.1.2" as three bytes: product, major version and minor
    version. Returns UNKNOWN if the text cannot be parsed."""
    found = _VERSION.match(version)
    if found is None or found[1] not in PRODUCTS:
        return UNKNOWN
    return bytes([PRODUCTS.index(found[1]), int(found[2]), int(found[3])])


def selecting(major_minor: bytes) -> bytes:
    """Return the encoded engine version with its multi-database flag set. The flag marks a replication stream
    that may SELECT databases other than 0. UNKNOWN is returned unchanged."""
    return _with_flag(major_minor, _DATABASES)


def with_modules(major_minor: bytes) -> bytes:
    """Return the encoded engine version with the flag that marks a stream of an engine with modules. UNKNOWN
    is returned unchanged."""
    return _with_flag(major_minor, _MODULES)


def _with_flag(major_minor: bytes, flag: int) -> bytes:
    return (
        UNKNOWN if major_minor == UNKNOWN else bytes([major_minor[0], major_minor[1] | flag, major_minor[2]])
    )


def _without_flag(major_minor: bytes) -> bytes:
    return bytes([major_minor[0], major_minor[1] & ~(_DATABASES | _MODULES), major_minor[2]])


def major_minor_text(major_minor: bytes) -> str:
    major_minor = _without_flag(major_minor)
    return (
        f"{PRODUCTS[major_minor[0]] or 'unknown'} {major_minor[1]}.{major_minor[2]}"
        if major_minor[0] < len(PRODUCTS)
        else "?"
    )


@lru_cache  # a replica asks for each entry
def can_apply(engine: bytes, stream: bytes) -> bool:
    """Return whether an engine of version `engine` can apply a replication stream that was written by version
    `stream`."""
    engine, stream = _without_flag(engine), _without_flag(stream)
    if UNKNOWN in (engine, stream):
        return True
    if engine[0] == stream[0]:
        return engine >= stream
    return engine[0] == PRODUCTS.index("Valkey") and stream <= _COMMON
