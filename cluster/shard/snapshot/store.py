"""The snapshots in a node's directory: every step that must survive a power cut, in the order it must have.

All functions do blocking input and output on a `Directory` (wal/format.py), real or simulated.
Call them where blocking is allowed (`SnapshotFiles`). Errors are OSError, and
`SnapshotInvalid` for what must not be used.

    NAME.rdb, NAME.json      a snapshot; the manifest comes last, and makes it one
    NAME.tmp                 data under way from an engine
    NAME.part, NAME.note     data under way from a peer, and how much of it is on the disk
    *.bad                    quarantined: never used, kept for a look at it, the newest one only

Data without a manifest, and a *.tmp or *.moving that no job works on, is left over from work that failed or
was interrupted: `sweep` removes it. A part stays, because its transfer may go on.
"""

import errno
import hashlib
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Protocol, TypeVar

import google_crc32c

from azimuth.cluster.errors import SnapshotInvalid, WalCorrupt
from azimuth.cluster.raft.storage import LogStorage
from azimuth.cluster.shard.snapshot.manifest import (
    DATA_SUFFIX,
    MANIFEST_BYTES_MAX,
    MANIFEST_SUFFIX,
    Snapshot,
    decode,
    snapshot_name,
)
from azimuth.cluster.types import Index, Log, NullLog
from azimuth.cluster.wal.format import Directory, File

READ_BYTES = 1 << 20
BAD_SUFFIX, PART_SUFFIX, NOTE_SUFFIX, TEMPORARY_SUFFIX = ".bad", ".part", ".note", ".tmp"
MOVING_SUFFIX = ".moving"  # an engine's file on its way from another file system
KEPT = 2  # the newest, and the one before it: it covers the log that is kept, should the newest be damaged
_SILENT = NullLog()
_T = TypeVar("_T")


class SnapshotFiles(Protocol):
    """Where work on the snapshot directory is done without blocking the node."""

    def run(self, work: Callable[[Directory], _T], on_done: Callable[[_T | Exception], None]) -> None:
        """Do `work` with the directory, one after another in the order of the calls; then, back on the loop,
        `on_done` with what it returned, or with the OSError or SnapshotInvalid that it raised."""
        ...


def load(directory: Directory, events: Log = _SILENT) -> list[Snapshot]:
    """All that count, oldest first. Removes what is left of work that was interrupted, also of a transfer
    that no transfer needs any more, and puts a snapshot whose files do not fit together into quarantine,
    which `events` is told."""
    names = set(directory.list())
    found: list[Snapshot] = []
    for name in sorted(names):
        if not name.endswith(MANIFEST_SUFFIX):
            continue
        stem = name.removesuffix(MANIFEST_SUFFIX)
        try:
            with _unreadable_is_invalid(name):
                snapshot = decode(_read_all(directory, name, MANIFEST_BYTES_MAX))
            if snapshot.name != stem:
                raise SnapshotInvalid(f"{name} is the manifest of {snapshot.name}")
            if stem + DATA_SUFFIX not in names or _size(directory, stem + DATA_SUFFIX) != snapshot.size:
                raise SnapshotInvalid(f"{stem}{DATA_SUFFIX} is missing or has another size")
            found.append(snapshot)
        except SnapshotInvalid as error:
            quarantine(directory, stem)
            _report(events, stem, str(error))
    found.sort(key=lambda snapshot: snapshot.index)
    if found:
        _drop_parts(directory, found[-1])
    sweep(directory)
    return found


def _report(events: Log, name: str, reason: str) -> None:
    events.error("snapshot_quarantined", name=name, reason=reason)


def _drop_parts(directory: Directory, newest: Snapshot) -> None:
    """Of transfers that are no longer needed."""
    for name in directory.list():
        stem = name.removesuffix(PART_SUFFIX).removesuffix(NOTE_SUFFIX)
        if stem != name and stem <= newest.name:
            directory.unlink(name)


def sweep(directory: Directory) -> None:
    """Remove what is left of an engine's work and of publishing. Not while an engine writes."""
    names = set(directory.list())
    for name in sorted(names):
        half = name.endswith(DATA_SUFFIX) and name.removesuffix(DATA_SUFFIX) + MANIFEST_SUFFIX not in names
        if half or name.endswith((TEMPORARY_SUFFIX, MOVING_SUFFIX)):
            directory.unlink(name)
    directory.sync_dir()


@dataclass(frozen=True, slots=True)
class Opened:
    """What a starting node finds. `start`: begin from it; None: from the beginning of the log. `install`: it
    is not in the log yet, and must be marked there first."""

    snapshots: list[Snapshot]  # oldest first; `start` is the last
    start: Snapshot | None
    install: bool


def open_store(
    directory: Directory, log: LogStorage, cluster_id: str, shard: str, events: Log = _SILENT
) -> Opened:
    """Which snapshot a node starts from: the newest that can be proven undamaged. All that is published is a
    prefix of what was committed, so one that the log does not hold (its installation was interrupted, or the
    log was lost) takes the log's place. WalCorrupt if the log begins behind all of them. `events` is told of
    each that goes into quarantine."""
    snapshots = []
    for snapshot in load(directory, events):
        if (snapshot.cluster_id, snapshot.shard) == (cluster_id, shard):
            snapshots.append(snapshot)
        else:
            quarantine(directory, snapshot.name)
            _report(events, snapshot.name, f"it is one of {snapshot.cluster_id}/{snapshot.shard}")
    while snapshots:
        start = snapshots[-1]
        if start.index < log.first_index - 1:
            break  # older than anything in the log: of no use
        if trouble := check(directory, start):
            _report(events, start.name, trouble)
            snapshots.pop()
            continue
        held = start.index <= log.last_index and log.term(Index(start.index)) == start.term
        return Opened(snapshots, start, install=not held)
    if log.first_index > 1:
        raise WalCorrupt(f"the log begins at {log.first_index}, and no snapshot covers what was before")
    return Opened([], None, install=False)


def checksum_and_sync(directory: Directory, name: str) -> tuple[int, str, int]:
    """Size, SHA-256 and CRC-32C of a file, which is on the disk when this returns."""
    file = directory.open(name)
    try:
        file.sync()
        digest, crc = hashlib.sha256(), 0
        for data in _pieces(file):
            digest.update(data)
            crc = google_crc32c.extend(crc, data)
        return file.size(), digest.hexdigest(), crc
    finally:
        file.close()


def publish(directory: Directory, temporary: str, snapshot: Snapshot) -> None:
    """Make a sealed file the data of `snapshot`, which counts from now on. If it fails, it is unknown whether
    it will count: `remove` it. Of transfers that bring no newer one nothing is kept."""
    if snapshot.name + MANIFEST_SUFFIX in directory.list():  # of the same index, and of another content
        directory.unlink(snapshot.name + MANIFEST_SUFFIX)
        directory.sync_dir()
    directory.rename(temporary, snapshot.name + DATA_SUFFIX)
    directory.sync_dir()
    _write_atomically(directory, snapshot.name + MANIFEST_SUFFIX, snapshot.encode())
    _drop_parts(directory, snapshot)


def verify(directory: Directory, snapshot: Snapshot) -> None:
    """Is the data file what was published? Raises SnapshotInvalid, also if it is not there, or the disk
    cannot read it."""
    name = snapshot.name + DATA_SUFFIX
    if name not in directory.list():
        raise SnapshotInvalid(f"{name} is missing")
    file = directory.open(name)
    try:
        with _unreadable_is_invalid(name):
            crc = 0
            for data in _pieces(file):
                crc = google_crc32c.extend(crc, data)
            if file.size() != snapshot.size or crc != snapshot.crc32c:
                raise SnapshotInvalid(f"{name} is not what its manifest says")
    finally:
        file.close()


@contextmanager
def _unreadable_is_invalid(name: str) -> Iterator[None]:
    """A bad sector is damage like any other. What else the disk refuses says nothing about the file."""
    try:
        yield
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        raise SnapshotInvalid(f"{name} cannot be read: {error}") from error


def check(directory: Directory, snapshot: Snapshot) -> str:
    """ "", or why it was put into quarantine."""
    try:
        verify(directory, snapshot)
    except SnapshotInvalid as error:
        quarantine(directory, snapshot.name)
        return str(error)
    return ""


def quarantine(directory: Directory, stem: str) -> None:
    """Never to be used again. Of older ones nothing is kept."""
    # The manifest first: without it there is no snapshot.
    set_aside(directory, stem + MANIFEST_SUFFIX, stem + DATA_SUFFIX)


def set_aside(directory: Directory, *names: str) -> None:
    """Quarantine for those of these files that are there, in this order."""
    there = directory.list()
    for name in there:
        if name.endswith(BAD_SUFFIX):
            directory.unlink(name)
    for name in names:
        if name in there:
            directory.rename(name, name + BAD_SUFFIX)
            directory.sync_dir()


def remove(directory: Directory, snapshot: Snapshot) -> None:
    """The manifest first, as in `quarantine`."""
    for suffix in (MANIFEST_SUFFIX, DATA_SUFFIX):
        if snapshot.name + suffix in directory.list():
            directory.unlink(snapshot.name + suffix)
            directory.sync_dir()


def read_chunk(directory: Directory, snapshot: Snapshot, position: int, size: int) -> bytes:
    file = directory.open(snapshot.name + DATA_SUFFIX)
    try:
        return file.read(position, size)
    finally:
        file.close()


# -- data that comes from a peer ---------------------------------------------------------------------------


def begin_part(directory: Directory, snapshot: Snapshot, *, has_free_space: bool = True) -> int:
    """Where to go on: how much of its data file is here, from an earlier life perhaps. Of any other snapshot
    that was under way nothing is kept. OSError if it has to be begun and there is no room for it."""
    part, note = snapshot.name + PART_SUFFIX, snapshot.name + NOTE_SUFFIX
    names = set(directory.list())
    for name in sorted(names):
        if name.endswith((PART_SUFFIX, NOTE_SUFFIX)) and name not in (part, note):
            directory.unlink(name)
    if part in names and note in names:
        position = _resumed_at(directory, snapshot)
        if position is not None:
            return position
    for name in (note, part):
        if name in names:
            directory.unlink(name)
    if not has_free_space:
        raise OSError(errno.ENOSPC, "none beside the log")
    try:
        directory.create(part, snapshot.size).close()
    except OSError:
        if part in directory.list():  # a full disk: give back at once what of it was reserved
            directory.unlink(part)
        raise
    directory.sync_dir()
    return 0


def write_part(directory: Directory, snapshot: Snapshot, position: int, data: bytes, *, note: bool) -> None:
    """`note`: make everything up to here durable, and write down that it is."""
    file = directory.open(snapshot.name + PART_SUFFIX)
    try:
        file.write(position, data)
        if note:
            file.sync()
    finally:
        file.close()
    if note:
        record = {"sha256": snapshot.sha256, "position": position + len(data)}
        _write_atomically(directory, snapshot.name + NOTE_SUFFIX, json.dumps(record).encode())


def finish_part(directory: Directory, snapshot: Snapshot) -> None:
    """Everything has come: check it and publish it. SnapshotInvalid: it is not what was offered, and gone.
    OSError: it is a part again, if the disk allows that, and a transfer can go on with it."""
    part = snapshot.name + PART_SUFFIX
    if checksum_and_sync(directory, part) != (snapshot.size, snapshot.sha256, snapshot.crc32c):
        drop_part(directory, snapshot)
        raise SnapshotInvalid(f"what was received is not {snapshot.name}")
    try:
        publish(directory, part, snapshot)
    except OSError:
        with suppress(OSError):
            _take_back(directory, snapshot)
        raise


def _take_back(directory: Directory, snapshot: Snapshot) -> None:
    """What was being published, and may have been."""
    names = directory.list()
    if snapshot.name + MANIFEST_SUFFIX in names:
        directory.unlink(snapshot.name + MANIFEST_SUFFIX)
        directory.sync_dir()
    if snapshot.name + DATA_SUFFIX in names and snapshot.name + PART_SUFFIX not in names:
        directory.rename(snapshot.name + DATA_SUFFIX, snapshot.name + PART_SUFFIX)


def drop_part(directory: Directory, snapshot: Snapshot) -> None:
    """Of its transfer nothing is needed any more."""
    names = directory.list()
    for suffix in (NOTE_SUFFIX, PART_SUFFIX):
        if snapshot.name + suffix in names:
            directory.unlink(snapshot.name + suffix)
            directory.sync_dir()


def temporary_name(index: int) -> str:
    """Where an engine writes the data of the snapshot up to `index`."""
    return snapshot_name(index) + TEMPORARY_SUFFIX


def _resumed_at(directory: Directory, snapshot: Snapshot) -> int | None:
    """None: what is there cannot be gone on with."""
    part, note = snapshot.name + PART_SUFFIX, snapshot.name + NOTE_SUFFIX
    try:
        with _unreadable_is_invalid(note):
            position = _noted(_read_all(directory, note, MANIFEST_BYTES_MAX), snapshot)
            _read_all(directory, part, 1)  # an encrypted file whose head is damaged takes nothing more
            return position if _size(directory, part) == snapshot.size else None
    except SnapshotInvalid:
        return None


def _noted(data: bytes, snapshot: Snapshot) -> int | None:
    try:
        record = json.loads(data)
        position = record["position"]
        fits = record["sha256"] == snapshot.sha256 and 0 <= position <= snapshot.size
    except (ValueError, KeyError, TypeError):
        return None
    return int(position) if fits else None


def _read_all(directory: Directory, name: str, size_max: int) -> bytes:
    file = directory.open(name)
    try:
        return file.read(0, min(file.size(), size_max)).rstrip(b"\0")
    finally:
        file.close()


def _size(directory: Directory, name: str) -> int:
    file = directory.open(name)
    try:
        return file.size()
    finally:
        file.close()


def _pieces(file: File) -> Iterator[bytes]:
    position, size = 0, file.size()
    while position < size:
        data = file.read(position, min(READ_BYTES, size - position))
        if not data:
            break
        yield data
        position += len(data)


def _write_atomically(directory: Directory, name: str, data: bytes) -> None:
    temporary = name + TEMPORARY_SUFFIX
    if temporary in directory.list():
        directory.unlink(temporary)
    file = directory.create(temporary, len(data))
    try:
        file.write(0, data)
        file.sync()
    finally:
        file.close()
    directory.rename(temporary, name)
    directory.sync_dir()
