"""Removes the keys of the console's proof and of the demo (cluster/proof_keys.py) from a shard's data file.

A key is removed only if it has a proof key's name and an expiry. All other records are copied byte for byte.
A file without such keys is not parsed or rewritten.

The manifest of a rewritten file gets new checksums, and a new digest if it had one. The digest of database 0
is the XOR of its keys' digests, so an engine has to load only the removed keys. With other databases it loads
the new file.
"""

import hashlib
import os
import struct
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

import google_crc32c

from azimuth.cluster.backups.commands.data_files import DataFile, writer
from azimuth.cluster.backups.commands.rdb_records import Reader, Unknown
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.backups.commands.store import open_new
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.proof_keys import PREFIX, is_proof_key
from azimuth.cluster.runtime.valkey.rdb_transfer import RDB_END
from azimuth.cluster.runtime.valkey.rdb_version import CHECKSUM_BYTES
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.system.valkey.binary import find_engine

_EXPIRES, _SELECT, _RESIZE, _LENGTH_32 = 0xFC, 0xFE, 0xFB, 0x80  # RDB opcodes
_END: Final = RDB_END + bytes(CHECKSUM_BYTES)  # no RDB checksum, because the manifest has two
# The part of an engine's digest that comes from the number of database 0
_DATABASE_0: Final = int(hashlib.sha1(hashlib.sha1(bytes(4)).digest()).hexdigest(), 16)


@dataclass(slots=True)
class _Contents:
    """The result of a first pass over a data file."""

    reader: Reader = field(default_factory=Reader)
    removed: list[bytes] = field(default_factory=list)  # the records of proof keys
    kept: Counter[int] = field(default_factory=Counter)  # the number of other keys in each database


def without_proof_keys(snapshot: Snapshot, file: DataFile) -> tuple[Snapshot, Path]:
    """Return the manifest and the path of a version of `file` that has no proof keys.

    New files are created beside `file`, with the same encryption, and the caller must delete them. Returns
    the original if it has no proof keys, or a format that rdb_records.py does not support. Raises
    AzimuthError.
    """
    if not _contains_prefix(file):
        return snapshot, file.path
    try:
        contents = _survey(file)
    except Unknown:
        return snapshot, file.path
    if not contents.removed:
        return snapshot, file.path
    label = f"shard {snapshot.shard}"
    filtered = replace(file, path=file.path.with_suffix(".filtered"))
    try:
        size, sha256, crc32c = _write(filtered, _kept_records(file, contents))
        if not snapshot.has_digest:
            digest = snapshot.digest
        elif not contents.kept:
            digest = "0" * len(snapshot.digest)
        elif contents.reader.counts.keys() == {0}:
            removed = replace(file, path=file.path.with_suffix(".removed"))
            _write(removed, [contents.reader.head, *contents.removed, _END])
            digest = f"{int(snapshot.digest, 16) ^ int(_digest(removed, label), 16) ^ _DATABASE_0:040x}"
        else:
            digest = _digest(filtered, label)
    except OSError as error:
        raise AzimuthError(f"{label}: cannot be written to {filtered.path}: {error.strerror}") from None
    return replace(snapshot, size=size, sha256=sha256, crc32c=crc32c, digest=digest), filtered.path


def _contains_prefix(file: DataFile) -> bool:
    """Return whether PREFIX occurs in the file's bytes. It also does if a key is compressed: LZF stores the
    start of a string literally, up to the first three bytes that repeat, and PREFIX has none."""
    prefix, tail = PREFIX.encode(), b""
    for piece in file.pieces():
        if prefix in tail + piece:
            return True
        tail = piece[-len(prefix) :]
    return False


def _is_removed(key: bytes, record: bytes) -> bool:
    return record[0] == _EXPIRES and is_proof_key(key)


def _survey(file: DataFile) -> _Contents:
    contents = _Contents()
    for database, keys, records in contents.reader.read(file.pieces()):
        removed = [record for key, record in zip(keys, records, strict=True) if _is_removed(key, record)]
        contents.removed += removed
        if len(removed) < len(keys):
            contents.kept[database] += len(keys) - len(removed)
    return contents


def _kept_records(file: DataFile, contents: _Contents) -> Iterator[bytes]:
    """Yield the bytes of an RDB file with the libraries of `file` and all its keys except proof keys."""
    yield b"".join([contents.reader.head, *contents.reader.functions])
    selected = None
    for database, keys, records in Reader().read(file.pieces()):
        if database != selected and database in contents.kept:
            selected = database
            yield struct.pack(">BBI", _SELECT, _LENGTH_32, database)
            yield struct.pack(">BBIB", _RESIZE, _LENGTH_32, contents.kept[database], 0)
        yield b"".join(it for key, it in zip(keys, records, strict=True) if not _is_removed(key, it))
    yield _END


def _write(file: DataFile, pieces: Iterable[bytes]) -> tuple[int, str, int]:
    """Write `pieces` to a new file and sync it. Return the size, SHA-256 and CRC-32C of the data."""
    size, sha256, crc32c = 0, hashlib.sha256(), 0
    with open_new(file.path) as descriptor:
        write = writer(descriptor, file.keys)
        for piece in filter(None, pieces):
            write(piece)
            sha256.update(piece)
            size, crc32c = size + len(piece), google_crc32c.extend(crc32c, piece)
        os.fsync(descriptor)
    return size, sha256.hexdigest(), crc32c


def _digest(file: DataFile, label: str) -> str:
    """Return the file's digest. The bundled engine computes it, because it loads every format that the
    parser supports, and the cluster's engine may be installed only on other hosts."""
    with loaded(find_engine(None), file, label) as scratch:
        return scratch.digest()
