"""Removes the keys from a shard's data file that belong in no snapshot. There are two kinds:

* the keys of the console's proof and of the demo (cluster/proof_keys.py), if they have an expiry;
* foreign keys, which a slot move has copied to the shard before its decision, or has left behind after it.

All other records are copied byte for byte. A file without such keys is not parsed or rewritten.

The manifest of a rewritten file gets new checksums, and a new digest if it had one. The digest of database 0
is the XOR of its keys' digests, so an engine has to load only the removed keys, in batches. With other
databases it loads the new file.
"""

import hashlib
import os
import struct
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import reduce
from operator import xor
from pathlib import Path
from typing import Final

import google_crc32c

from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.backups.commands.data_files import DataFile, writer
from azimuth.cluster.backups.commands.rdb_records import Reader, Unknown
from azimuth.cluster.backups.commands.salvage.history import History
from azimuth.cluster.backups.commands.salvage.node_directory import Copy
from azimuth.cluster.backups.commands.salvage.shard_file import Replayer
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.backups.commands.store import open_new
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.proof_keys import PREFIX, is_proof_key
from azimuth.cluster.runtime.valkey.rdb_transfer import RDB_END
from azimuth.cluster.runtime.valkey.rdb_version import CHECKSUM_BYTES
from azimuth.cluster.shard.routing.slot_ownership import SlotRecord, decode_record
from azimuth.cluster.shard.routing.slots import keys_in, parse_slot_range, slots_in
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import find_modules
from azimuth.cluster.system.valkey.trial import identify_modules
from azimuth.cluster.types import Slot

BATCH_BYTES: Final = 32 << 20
_EXPIRES, _SELECT, _RESIZE, _LENGTH_32 = 0xFC, 0xFE, 0xFB, 0x80  # RDB opcodes
_END: Final = RDB_END + bytes(CHECKSUM_BYTES)  # no RDB checksum, because the manifest has two
# The part of an engine's digest that comes from the number of database 0
_DATABASE_0: Final = int(hashlib.sha1(hashlib.sha1(bytes(4)).digest()).hexdigest(), 16)


@dataclass(slots=True)
class _Contents:
    """The result of a first pass over a data file."""

    foreign: frozenset[Slot]
    reader: Reader = field(default_factory=Reader)
    has_excluded: bool = False
    kept: Counter[int] = field(default_factory=Counter)  # the number of other keys in each database

    def split(self, keys: list[bytes], records: list[bytes]) -> tuple[list[bytes], list[bytes]]:
        """Return the `records` that are kept, and those that are excluded."""
        foreign = set(keys_in(self.foreign, keys)) if self.foreign else ()
        parts: tuple[list[bytes], list[bytes]] = [], []
        for key, record in zip(keys, records, strict=True):
            parts[key in foreign or (record[0] == _EXPIRES and is_proof_key(key))].append(record)
        return parts


def without_excluded_keys(snapshot: Snapshot, file: DataFile) -> tuple[Snapshot, Path]:
    """Return the manifest and the path of a version of `file` that has no excluded keys.

    New files are created beside `file`, with the same encryption, and the caller must delete them. If
    rdb_records.py does not support the file, its proof keys are kept, and foreign keys raise Unknown. Raises
    AzimuthError.
    """
    foreign, snapshot = _foreign_slots(snapshot), _without_moves(snapshot)
    if not foreign and not _contains_prefix(file):
        return snapshot, file.path
    try:
        contents = _survey(file, foreign)
    except Unknown:
        if foreign:
            raise
        return snapshot, file.path
    if not contents.has_excluded:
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
            digest = f"{reduce(xor, _excluded_digests(file, contents, label), int(snapshot.digest, 16)):040x}"
        else:
            digest = _digest(filtered, label)
    except OSError as error:
        raise AzimuthError(f"{label}: cannot be written to {filtered.path}: {error.strerror}") from None
    return replace(snapshot, size=size, sha256=sha256, crc32c=crc32c, digest=digest), filtered.path


def only_own_slots(
    snapshot: Snapshot, file: DataFile, config: ClusterConfig, directory: Path, report: Report
) -> tuple[Snapshot, Path]:
    """Remove the foreign keys from a file that only an engine can read, such as one with a module's data.
    The engine and the modules are those of `config`, which is in `directory`. Raises AzimuthError."""
    history, filtered = History(), replace(file, path=file.path.with_suffix(".filtered"))
    history.start_from(snapshot, file.pieces)
    copy = Copy(snapshot.cluster_id, snapshot.shard, history, written_ms=snapshot.created_ms)
    try:
        binary = find_engine(config.engine_path)
        modules = identify_modules(binary, find_modules(config.modules, directory)) if config.modules else ()
        made = Replayer(binary, modules, file.path.parent).write(
            copy, sorted(_own(snapshot)), filtered, report
        )
    except (AzimuthError, OSError) as error:
        raise AzimuthError(
            f"shard {snapshot.shard}: slots are moving, and the keys of other shards could not be removed "
            f"({error}): run the command on a node's host, or after the move"
        ) from None
    moves = _without_moves(snapshot).moves
    return replace(
        made.manifest, moves=moves, modules=snapshot.modules, history=snapshot.history
    ), filtered.path


def _own(snapshot: Snapshot) -> frozenset[Slot]:
    return slots_in([*map(parse_slot_range, snapshot.slots)])


def _foreign_slots(snapshot: Snapshot) -> frozenset[Slot]:
    record = decode_record(bytes.fromhex(snapshot.moves)) if snapshot.moves else SlotRecord()
    return record.leftovers.union(() if record.incoming is None else record.incoming.slots) - _own(snapshot)


def _without_moves(snapshot: Snapshot) -> Snapshot:
    """Return `snapshot` with a slot record that names no arriving or left-over keys."""
    if not snapshot.moves:
        return snapshot
    record = replace(decode_record(bytes.fromhex(snapshot.moves)), incoming=None, leftovers=frozenset())
    return replace(snapshot, moves=record.encode().hex())


def _contains_prefix(file: DataFile) -> bool:
    """Return whether PREFIX occurs in the file's bytes. It also does if a key is compressed: LZF stores the
    start of a string literally, up to the first three bytes that repeat, and PREFIX has none."""
    prefix, tail = PREFIX.encode(), b""
    for piece in file.pieces():
        if prefix in tail + piece:
            return True
        tail = piece[-len(prefix) :]
    return False


def _survey(file: DataFile, foreign: frozenset[Slot]) -> _Contents:
    contents = _Contents(foreign)
    for database, keys, records in contents.reader.read(file.pieces()):
        kept, excluded = contents.split(keys, records)
        contents.has_excluded |= bool(excluded)
        if kept:
            contents.kept[database] += len(kept)
    return contents


def _excluded_digests(file: DataFile, contents: _Contents, label: str) -> Iterator[int]:
    """Yield the part of the digest that comes from each batch of the excluded keys in database 0."""
    batch = replace(file, path=file.path.with_suffix(".excluded"))
    parts = (b"".join(contents.split(keys, records)[1]) for _, keys, records in Reader().read(file.pieces()))
    for first in filter(None, parts):
        data = bytearray(first)
        while len(data) < BATCH_BYTES and (part := next(parts, None)) is not None:
            data += part
        _write(batch, [contents.reader.head, bytes(data), _END])
        yield int(_digest(batch, label), 16) ^ _DATABASE_0
        batch.path.unlink()


def _kept_records(file: DataFile, contents: _Contents) -> Iterator[bytes]:
    """Yield the bytes of an RDB file with the libraries of `file` and the keys that are kept."""
    yield b"".join([contents.reader.head, *contents.reader.functions])
    selected = None
    for database, keys, records in Reader().read(file.pieces()):
        if database != selected and database in contents.kept:
            selected = database
            yield struct.pack(">BBI", _SELECT, _LENGTH_32, database)
            yield struct.pack(">BBIB", _RESIZE, _LENGTH_32, contents.kept[database], 0)
        yield b"".join(contents.split(keys, records)[0])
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
