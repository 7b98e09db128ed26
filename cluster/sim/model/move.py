"""The commands that move a key between model engines: SCAN, DUMP, RESTORE and PEXPIRETIME.

A dumped value is a version marker followed by the value in snapshot format (snapshot.py). Like Valkey, an
older engine rejects a newer engine's dump. SCAN visits keys in checksum order, so it returns every key that
exists throughout the scan, regardless of other changes. Its MATCH and TYPE options are not supported.
"""

import zlib
from bisect import bisect_left
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

import msgpack

from azimuth.cluster.errors import EngineError
from azimuth.cluster.sim.model import snapshot as model_snapshot
from azimuth.cluster.sim.model.data import Handler
from azimuth.cluster.sim.model.keyspace import SYNTAX, Keyspace, integer
from azimuth.cluster.sim.model.replies import OK, Refused, Reply, Status

MAGIC, NEWER_MAGIC = b"AZVALUE1", b"AZVALUE2"
_WRONG: Final = Refused("ERR DUMP payload version or checksum are wrong")
_COUNT: Final = 10


@lru_cache(maxsize=8)  # most steps of a scan see the same keys
def _scan_order(keys: tuple[bytes, ...]) -> list[tuple[int, bytes]]:
    """Return `keys` with their cursors, in the order of a scan."""
    return sorted((zlib.crc32(key) + 1, key) for key in keys)


def _scan(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    if not argv[1].isdigit():
        raise Refused("ERR invalid cursor")
    count = _COUNT
    match [word.upper() for word in argv[2:]]:
        case []:
            pass
        case [b"COUNT", raw]:
            count = integer(raw)
        case _:
            raise SYNTAX
    if count < 1:
        raise SYNTAX
    places = _scan_order(tuple(db.data))
    left = places[bisect_left(places, (int(argv[1]), b"")) :]
    end = left[count][0] if len(left) > count else 0
    keys = [key for place, key in left[:count] if not end or place < end]
    if end and not keys:  # keys with the same checksum are returned together
        keys, end = [key for place, key in left if place == end], end + 1
    # As in Valkey, a primary deletes the expired keys that it visits.
    return [b"%d" % end, [key for key in keys if db.find(key) is not None]]


def _dump(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    value = db.find(argv[1])
    if value is None:
        return None
    magic = NEWER_MAGIC if db.newer else MAGIC
    return bytes(magic + msgpack.packb(model_snapshot.canonical(value)))


def _restore(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    key, expires_ms, data = argv[1], integer(argv[2]), argv[3]
    options = {word.upper() for word in argv[4:]}
    if not options <= {b"REPLACE", b"ABSTTL"}:
        raise SYNTAX
    if b"REPLACE" not in options and db.find(key) is not None:
        raise Refused("BUSYKEY Target key name already exists.")
    if expires_ms < 0:
        raise Refused("ERR Invalid TTL value, must be >= 0")
    if not data.startswith((MAGIC, NEWER_MAGIC) if db.newer else MAGIC):
        raise _WRONG
    try:
        kind, *content = msgpack.unpackb(data[len(MAGIC) :])
        value = model_snapshot.value_of(kind, content)
    except ValueError, TypeError, msgpack.UnpackException, EngineError:
        raise _WRONG from None
    if expires_ms and b"ABSTTL" not in options:
        expires_ms += db.now_ms
    if expires_ms and db.already_past(expires_ms):
        if db.delete(key):
            db.rewrite = [b"UNLINK", key]
        return OK
    db.put(key, value)
    if expires_ms:
        db.expires[key] = expires_ms
        db.rewrite = [argv[0], key, b"%d" % expires_ms, data, *sorted(options | {b"ABSTTL"})]
    return OK


def _expires_at(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    return -2 if db.find(argv[1]) is None else db.expires.get(argv[1], -1)


def digest_value(db: Keyspace, key: bytes) -> Reply:
    """Return the digest of a key's value and of whether it has an expiry time, also if that has passed."""
    if (value := db.data.get(key)) is None:
        return Status(b"0" * 40)
    content = msgpack.packb([model_snapshot.canonical(value), key in db.expires])
    return Status(b"%040x" % (zlib.crc32(content) + 1))


HANDLERS: Final[dict[bytes, Handler]] = {
    b"scan": _scan,
    b"dump": _dump,
    b"restore": _restore,
    b"pexpiretime": _expires_at,
}
