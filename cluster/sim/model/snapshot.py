"""The snapshot format of the model engine.

    b"AZMODEL1" (2 if a newer engine wrote it, which older ones refuse) + msgpack [CRC-32 of body, body]
    body = msgpack [[key, expiry in ms since 1970 or nil, type, content], …], sorted by key

The digest hashes exactly these rows, so equal digests mean equal files, regardless of the order in which a
value was built. A row [n] selects database n for the following rows; as the last row it gives the stream's
selected database. The default is database 0. Loaded sets, hashes and sorted sets are ordered by member.
A row [name, code] is a function library.

Snapshots are read whole, because simulated data sets are small.
"""

import zlib
from collections.abc import Iterator
from typing import Any, Protocol

import msgpack

from azimuth.cluster.errors import EngineError
from azimuth.cluster.sim.model import keyspace

MAGIC, NEWER_MAGIC = b"AZMODEL1", b"AZMODEL2"


class SnapshotFiles(Protocol):
    """The storage for a model engine's snapshots. Its methods raise OSError on failure."""

    def read(self, name: str) -> bytes: ...
    def write(self, name: str, data: bytes) -> None:
        """Create or replace the file `name`, without syncing it."""
        ...


def rows(db: keyspace.Keyspace) -> Iterator[list[object]]:
    """Yield the rows of a snapshot: [key, expiry, type, content] for each key, sorted by database and key.

    The keys of each database other than 0 are preceded by a row that holds only the database number. The
    function libraries come first.
    """
    yield from map(list, sorted(db.libraries.items()))
    here = db.database
    for database in db.databases:
        db.select(database)
        if database and db.data:
            yield [database]
        for key, value in sorted(db.data.items(), key=lambda item: item[0]):
            yield [key, db.expires.get(key), *canonical(value)]
    db.select(here)


def canonical(value: keyspace.Value) -> list[object]:
    """Return a value's type and content in a form that does not depend on insertion order."""
    name = keyspace.TYPE_NAMES[type(value)]
    match value:
        case keyspace.HashValue() | keyspace.SetValue() | keyspace.SortedSet():
            return [name, sorted(value.items())]
        case keyspace.Stream():
            return [name, value.entries, value.last]
        case _:
            return [name, value]


def dump(db: keyspace.Keyspace, *, stream_database: int = 0, newer: bool = False) -> bytes:
    found = list(rows(db))
    if stream_database or any(len(row) == 1 for row in found):
        found.append([stream_database])
    body = msgpack.packb(found)
    return bytes((NEWER_MAGIC if newer else MAGIC) + msgpack.packb([zlib.crc32(body), body]))


def load(db: keyspace.Keyspace, raw: bytes, *, newer: bool = False) -> None:
    """Load the snapshot `raw` into the empty keyspace `db`, and select the database that the replication
    stream had selected.

    Raises EngineError if the snapshot is damaged or in an unsupported format. The newer format is accepted
    only if `newer` is true.
    """
    if not raw.startswith((MAGIC, NEWER_MAGIC) if newer else MAGIC):
        raise EngineError("not a snapshot of a model engine")
    try:
        crc, body = msgpack.unpackb(raw[len(MAGIC) :])
        if zlib.crc32(body) != crc:
            raise ValueError("wrong checksum")
        for row in msgpack.unpackb(body):
            if len(row) == 1:
                db.select(row[0])
                continue
            if len(row) == 2:
                db.libraries[row[0]] = row[1]
                continue
            key, expiry, kind, *content = row
            db.data[key] = value_of(kind, content)
            if expiry is not None:
                db.expires[key] = expiry
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise EngineError(f"damaged: {error}") from None


def stream_database(raw: bytes) -> int:
    """Return the database that the replication stream had selected in the snapshot `raw`. Raises OSError if
    that is damaged."""
    db = keyspace.Keyspace(lambda members, count: members[:count])
    try:
        load(db, raw, newer=True)
    except EngineError as error:
        raise OSError(str(error)) from None
    return db.database


def value_of(kind: bytes, content: list[Any]) -> keyspace.Value:
    match kind:
        case b"string" | b"list":
            value: keyspace.Value = content[0]
            return value
        case b"set":
            return keyspace.SetValue(content[0])
        case b"hash":
            return keyspace.HashValue(content[0])
        case b"zset":
            return keyspace.SortedSet(content[0])
        case b"stream":
            stream = keyspace.Stream()
            stream.entries = [((ms, sequence), fields) for (ms, sequence), fields in content[0]]
            stream.last = (content[1][0], content[1][1])
            return stream
        case _:
            raise ValueError(f"unknown type {kind!r}")
