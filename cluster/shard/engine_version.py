"""Which engine's effects another engine understands. Pure.

An engine's *series* is its product, major and minor version, in three bytes; every EFFECTS entry carries the
series of the engine that wrote it (stream.py). During an upgrade of a cluster, old and new engines replicate
from each other for a while:

* a newer series applies what an older one wrote, as Valkey promises for replicas and RDB files;
* an older one may meet commands that it does not know, or takes otherwise: it must stop instead of guessing;
* Valkey descends from Redis 7.2 and understands what Redis up to there wrote, not the other way round.

A plain cluster has several databases, and its stream selects them. Before version 0.2 engines had one, and
would write everything into that. So such a stream names a series that these nodes take for a newer one.
"""

import re
from typing import Final

ENGINE_VERSION_BYTES: Final = 3
UNKNOWN: Final = bytes(ENGINE_VERSION_BYTES)  # of entries older than this rule
PRODUCTS: Final = ("", "Redis", "Valkey", "model")
_COMMON: Final = bytes([PRODUCTS.index("Redis"), 7, 2])  # the last that Valkey has in common with Redis
_DATABASES: Final = 0x80  # in the major version: the stream may select other databases than 0
_VERSION: Final = re.compile(r"(\w+) (\d{1,2})\.(\d{1,2})\b")


def major_minor_of(version: str) -> bytes:
    """Of "Valkey 9.1.2": Valkey 9.1. UNKNOWN if it cannot be told."""
    found = _VERSION.match(version)
    if found is None or found[1] not in PRODUCTS:
        return UNKNOWN
    return bytes([PRODUCTS.index(found[1]), int(found[2]), int(found[3])])


def selecting(major_minor: bytes) -> bytes:
    """For a stream of several databases."""
    return (
        major_minor
        if major_minor == UNKNOWN
        else bytes([major_minor[0], major_minor[1] | _DATABASES, major_minor[2]])
    )


def _plain(major_minor: bytes) -> bytes:
    return bytes([major_minor[0], major_minor[1] & ~_DATABASES, major_minor[2]])


def major_minor_text(major_minor: bytes) -> str:
    major_minor = _plain(major_minor)
    return (
        f"{PRODUCTS[major_minor[0]] or 'unknown'} {major_minor[1]}.{major_minor[2]}"
        if major_minor[0] < len(PRODUCTS)
        else "?"
    )


def can_apply(engine: bytes, stream: bytes) -> bool:
    """Does an engine of this series understand what one of that series wrote?"""
    engine, stream = _plain(engine), _plain(stream)
    if UNKNOWN in (engine, stream):
        return True
    if engine[0] == stream[0]:
        return engine >= stream
    return engine[0] == PRODUCTS.index("Valkey") and stream <= _COMMON
