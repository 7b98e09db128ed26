"""Crash-safe file operations on the snapshots in a node's directory.

All functions do blocking I/O on a real or simulated `Directory` (wal/format.py), so call them only where
blocking is allowed (`SnapshotFiles`). They raise OSError, or `SnapshotInvalid` for a file that must not be
used.

    NAME.rdb, NAME.json      a snapshot; it exists once the manifest is written, which comes last
    NAME.tmp                 data that an engine is writing
    NAME.part, NAME.note     data being received from a peer, and how much of it is durable
    settings                 the node's copy of the cluster-wide settings (node/settings.py)
    disk-states              what the disks of the shard's members have held (node/disk_states.py)
    *.bad                    quarantined: never used, only the newest is kept for inspection

Data without a manifest, and a *.tmp or *.moving file that no job is using, is left over from failed or
interrupted work, and `sweep` removes it. A *.part file stays, because its transfer may resume.
"""

import errno
import hashlib
import json
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

import google_crc32c

from azimuth.cluster.engine.forks import DumpCheck
from azimuth.cluster.errors import SnapshotInvalid, WalCorrupt
from azimuth.cluster.raft.storage import LogStorage
from azimuth.cluster.shard.settings import LocalSettings, decode_local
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
VALIDATION_STEP_BYTES = 4 << 20
BAD_SUFFIX, PART_SUFFIX, NOTE_SUFFIX, TEMPORARY_SUFFIX = ".bad", ".part", ".note", ".tmp"
MOVING_SUFFIX = ".moving"  # an engine's file that is being moved from another file system
SETTINGS_NAME = "settings"
DISK_STATES_NAME = "disk-states"
KEPT = 2  # the newest snapshot, and the previous one as a fallback in case the newest is damaged
_SILENT = NullLog()


class SnapshotFiles(Protocol):
    """An executor that runs work on the snapshot directory without blocking the node."""

    def run[T](self, work: Callable[[Directory], T], on_done: Callable[[T | Exception], None]) -> None:
        """Run `work` on the directory after all earlier work has finished.

        `on_done` is then called on the event loop with the result, or with the OSError or SnapshotInvalid
        that `work` raised.
        """
        ...


def load(directory: Directory, events: Log = _SILENT) -> list[Snapshot]:
    """Return the complete snapshots in `directory`, oldest first. Also delete leftover temporary files and
    obsolete partial downloads.

    A snapshot whose manifest is invalid or does not match its data file is renamed to *.bad and logged to
    `events`.
    """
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
        drop_parts(directory, found[-1].index)
    sweep(directory)
    return found


def _report(events: Log, name: str, reason: str) -> None:
    events.error("snapshot_quarantined", name=name, reason=reason)


def drop_parts(directory: Directory, up_to: int) -> None:
    """Delete the partial downloads of all snapshots up to the log index `up_to`."""
    for name in directory.list():
        stem = name.removesuffix(PART_SUFFIX).removesuffix(NOTE_SUFFIX)
        if stem != name and stem <= snapshot_name(up_to):
            directory.unlink(name)


def sweep(directory: Directory) -> None:
    """Delete all temporary files, and all data files that have no manifest. Do not call this while an engine
    is writing a snapshot."""
    names = set(directory.list())
    for name in sorted(names):
        half = name.endswith(DATA_SUFFIX) and name.removesuffix(DATA_SUFFIX) + MANIFEST_SUFFIX not in names
        if half or name.endswith((TEMPORARY_SUFFIX, MOVING_SUFFIX)):
            directory.unlink(name)
    directory.sync_dir()


@dataclass(frozen=True, slots=True)
class Opened:
    """The snapshots that a node finds at startup.

    `start` is the snapshot to start from, or None to replay the whole Raft log. `install` is True if that
    snapshot must replace the log, because the log lacks the last entry that the snapshot covers. In that
    case, the caller must record the snapshot in the log before starting the node.
    """

    snapshots: list[Snapshot]  # oldest first; `start` is the last
    start: Snapshot | None
    install: bool
    settings: LocalSettings = field(default_factory=LocalSettings)
    disk_states: bytes = b""


def open_store(
    directory: Directory, log: LogStorage, cluster_id: str, shard: str, events: Log = _SILENT
) -> Opened:
    """Choose the snapshot that a node starts from: the newest one that passes verification.

    Unusable snapshots are renamed to *.bad and logged to `events`. Raises WalCorrupt if the Raft log is
    compacted and no snapshot covers the missing entries.

    The chosen snapshot may be ahead of the log, after an interrupted snapshot installation or the loss of the
    log. If the log lacks the snapshot's last entry, the result tells the caller to replace the log with the
    snapshot. That is safe because snapshots hold only committed data.
    """
    snapshots = []
    for snapshot in load(directory, events):
        if (snapshot.cluster_id, snapshot.shard) == (cluster_id, shard):
            snapshots.append(snapshot)
        else:
            quarantine(directory, snapshot.name)
            _report(events, snapshot.name, f"it is one of {snapshot.cluster_id}/{snapshot.shard}")
    settings, disk_states = load_settings(directory, cluster_id, events), _load_disk_states(directory)
    while snapshots:
        start = snapshots[-1]
        if start.index < log.first_index - 1:
            break  # the log does not continue this snapshot
        if damage := check(directory, start):
            _report(events, start.name, damage)
            snapshots.pop()
            continue
        held = start.index <= log.last_index and log.term(Index(start.index)) == start.term
        return Opened(snapshots, start, install=not held, settings=settings, disk_states=disk_states)
    if log.first_index > 1:
        raise WalCorrupt(f"the log begins at {log.first_index}, and no snapshot covers what was before")
    return Opened([], None, install=False, settings=settings, disk_states=disk_states)


def load_settings(directory: Directory, cluster_id: str, events: Log = _SILENT) -> LocalSettings:
    """Read the node's copy of the cluster-wide settings. Returns empty settings if the file is missing or
    damaged, and the node then gets them from its log and its peers."""
    if SETTINGS_NAME not in directory.list():
        return LocalSettings()
    file = directory.open(SETTINGS_NAME)
    try:
        with _unreadable_is_invalid(SETTINGS_NAME):
            return decode_local(file.read(0, file.size()), cluster_id)
    except (SnapshotInvalid, ValueError) as error:
        events.error("settings_file_ignored", reason=str(error))
        return LocalSettings()
    finally:
        file.close()


def save_settings(directory: Directory, data: bytes) -> None:
    """Replace the node's copy of the cluster-wide settings, atomically and durably."""
    _write_atomically(directory, SETTINGS_NAME, data)


def _load_disk_states(directory: Directory) -> bytes:
    """Return the node's table of the members' disks, or nothing if the file is missing or unreadable."""
    if DISK_STATES_NAME in directory.list():
        with suppress(OSError), closing(directory.open(DISK_STATES_NAME)) as file:
            return file.read(0, file.size())
    return b""


def save_disk_states(directory: Directory, data: bytes) -> None:
    """Replace the node's table of the members' disks, atomically and durably."""
    _write_atomically(directory, DISK_STATES_NAME, data)


class Checksums(NamedTuple):
    """The size and checksums of a data file, as in a manifest."""

    size: int
    sha256: str
    crc32c: int


def checksum_and_sync(directory: Directory, name: str) -> Checksums:
    """Sync a file to disk and return its size and checksums."""
    file = directory.open(name)
    try:
        file.sync()
        digest, crc = hashlib.sha256(), 0
        for data in _pieces(file):
            digest.update(data)
            crc = google_crc32c.extend(crc, data)
        return Checksums(file.size(), digest.hexdigest(), crc)
    finally:
        file.close()


class DumpValidation:
    """A reader of an engine's dump, which syncs, checksums and validates it.

    It works in steps, because a large file takes a minute, and transfers need `SnapshotFiles` meanwhile.
    """

    def __init__(self, name: str, check: DumpCheck | None, step_bytes: int | None = None) -> None:
        """Prepare the validation of the file `name`. Without `check`, it is only synced and checksummed."""
        self._position = self._steps = 0
        self._name = name
        self._check = check
        self._step_bytes = step_bytes or VALIDATION_STEP_BYTES
        self._sha256, self._crc = hashlib.sha256(), 0

    @property
    def progress(self) -> tuple[int, int]:
        """A value that changes as long as the validation advances."""
        return self._steps, 0 if self._check is None else self._check.progress

    def step(self, directory: Directory) -> Checksums | None:
        """Read the next part of the file. Returns its checksums after the last part, and None before. Raises
        SnapshotInvalid if the check rejects the bytes that were checksummed, and CheckIncomplete if it
        cannot decide."""
        self._steps += 1
        with closing(directory.open(self._name)) as file:
            if self._position == 0:
                file.sync()
            size = file.size()
            for data in _pieces(file, self._position, min(size, self._position + self._step_bytes)):
                self._sha256.update(data)
                self._crc = google_crc32c.extend(self._crc, data)
                if self._check is not None:
                    self._check.feed(data)
        self._position = min(size, self._position + self._step_bytes)
        if self._position < size:
            return None
        if self._check is not None and not self._check.finish():
            self._position, self._sha256, self._crc = 0, hashlib.sha256(), 0
            return None
        return Checksums(size, self._sha256.hexdigest(), self._crc)

    def close(self, directory: Directory) -> None:
        if self._check is not None:
            self._check.close()


def publish(directory: Directory, temporary: str, snapshot: Snapshot) -> None:
    """Complete a snapshot by giving its data file the final name and writing its manifest.

    `temporary` is the current name of the data file, which must already be synced. Also deletes partial
    downloads of this and older snapshots. If this call fails, the caller must `remove` the snapshot, because
    some or all of its files may exist.
    """
    if snapshot.name + MANIFEST_SUFFIX in directory.list():  # same index, but different content
        directory.unlink(snapshot.name + MANIFEST_SUFFIX)
        directory.sync_dir()
    directory.rename(temporary, snapshot.name + DATA_SUFFIX)
    directory.sync_dir()
    _write_atomically(directory, snapshot.name + MANIFEST_SUFFIX, snapshot.encode())
    drop_parts(directory, snapshot.index)


def verify(directory: Directory, snapshot: Snapshot) -> None:
    """Check the data file's size and checksum against the manifest. Raises SnapshotInvalid if it differs, is
    missing or cannot be read."""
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
    """Convert an EIO error in the `with` block to SnapshotInvalid, because a bad sector means that the
    snapshot is damaged. Other OS errors propagate unchanged."""
    try:
        yield
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        raise SnapshotInvalid(f"{name} cannot be read: {error}") from error


def check(directory: Directory, snapshot: Snapshot) -> str:
    """Verify a snapshot and quarantine it if it is damaged. Return the reason, or "" if it is intact."""
    try:
        verify(directory, snapshot)
    except SnapshotInvalid as error:
        quarantine(directory, snapshot.name)
        return str(error)
    return ""


def quarantine(directory: Directory, stem: str) -> None:
    """Rename a snapshot's files to *.bad so that they are never used, and delete older quarantined files."""
    # The manifest goes first, because without it there is no snapshot.
    set_aside(directory, stem + MANIFEST_SUFFIX, stem + DATA_SUFFIX)


def set_aside(directory: Directory, *names: str) -> None:
    """Delete all previously quarantined files, and quarantine the given files by adding the suffix `.bad`.

    The files are renamed in the given order. Missing files are skipped.
    """
    there = directory.list()
    for name in there:
        if name.endswith(BAD_SUFFIX):
            directory.unlink(name)
    for name in names:
        if name in there:
            directory.rename(name, name + BAD_SUFFIX)
            directory.sync_dir()


def remove(directory: Directory, snapshot: Snapshot) -> None:
    """Delete a snapshot. The manifest goes first, so a crash never leaves a manifest without its data."""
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


# -- receiving data from a peer --


def begin_part(directory: Directory, snapshot: Snapshot, *, has_free_space: bool = True) -> int:
    """Create or reopen the file into which `snapshot` is downloaded, and return the byte position at which
    the download continues.

    Partial downloads of other snapshots are deleted. Raises OSError if a new file is needed and there is no
    space for it.
    """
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
        if part in directory.list():  # the disk is full: release the allocated space at once
            directory.unlink(part)
        raise
    directory.sync_dir()
    return 0


def write_part(directory: Directory, snapshot: Snapshot, position: int, data: bytes, *, note: bool) -> None:
    """Write `data` at `position` of a partly downloaded snapshot. If `note` is set, also sync the file and
    record how far it is written, so that the download can resume there."""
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
    """Verify a completely downloaded snapshot file with `verify_part`, and publish it with `publish_part`."""
    verify_part(directory, snapshot)
    publish_part(directory, snapshot)


def verify_part(directory: Directory, snapshot: Snapshot) -> None:
    """Sync a completely downloaded snapshot file. Raises SnapshotInvalid, and deletes the file, if it does
    not match the manifest."""
    part = snapshot.name + PART_SUFFIX
    if checksum_and_sync(directory, part) != (snapshot.size, snapshot.sha256, snapshot.crc32c):
        drop_part(directory, snapshot)
        raise SnapshotInvalid(f"what was received is not {snapshot.name}")


def publish_part(directory: Directory, snapshot: Snapshot) -> None:
    """Give a verified download its final name and write its manifest. After an OSError the file is turned
    back into a partial download if possible, so that the transfer can resume."""
    try:
        publish(directory, snapshot.name + PART_SUFFIX, snapshot)
    except OSError:
        with suppress(OSError):
            _unpublish(directory, snapshot)
        raise


def _unpublish(directory: Directory, snapshot: Snapshot) -> None:
    """Turn a downloaded snapshot back into a partial download, after completing it has failed. The manifest
    is deleted, and the data file gets its partial name again."""
    names = directory.list()
    if snapshot.name + MANIFEST_SUFFIX in names:
        directory.unlink(snapshot.name + MANIFEST_SUFFIX)
        directory.sync_dir()
    if snapshot.name + DATA_SUFFIX in names and snapshot.name + PART_SUFFIX not in names:
        directory.rename(snapshot.name + DATA_SUFFIX, snapshot.name + PART_SUFFIX)


def drop_part(directory: Directory, snapshot: Snapshot) -> None:
    """Delete the partly downloaded file of `snapshot`, and the file that records the download's progress."""
    names = directory.list()
    for suffix in (NOTE_SUFFIX, PART_SUFFIX):
        if snapshot.name + suffix in names:
            directory.unlink(snapshot.name + suffix)
            directory.sync_dir()


def temporary_bytes(directory: Directory) -> int:
    """Return the total size of the files that engines are writing."""
    return sum(_size(directory, name) for name in directory.list() if name.endswith(TEMPORARY_SUFFIX))


def temporary_name(index: int) -> str:
    """Return the name of the file to which an engine dumps the snapshot at `index`."""
    return snapshot_name(index) + TEMPORARY_SUFFIX


def _resumed_at(directory: Directory, snapshot: Snapshot) -> int | None:
    """Return the byte position at which an interrupted download of `snapshot` can resume, or None if its
    files are unusable."""
    part, note = snapshot.name + PART_SUFFIX, snapshot.name + NOTE_SUFFIX
    try:
        with _unreadable_is_invalid(note):
            position = _noted(_read_all(directory, note, MANIFEST_BYTES_MAX), snapshot)
            _read_all(directory, part, 1)  # an encrypted file with a damaged header cannot be written to
            return position if _size(directory, part) == snapshot.size else None
    except SnapshotInvalid:
        return None


def _noted(data: bytes, snapshot: Snapshot) -> int | None:
    try:
        record = json.loads(data)
        position = record["position"]
        fits = record["sha256"] == snapshot.sha256 and 0 <= position <= snapshot.size
    except ValueError, KeyError, TypeError:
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


def _pieces(file: File, position: int = 0, end: int | None = None) -> Iterator[bytes]:
    end = file.size() if end is None else end
    while position < end:
        data = file.read(position, min(READ_BYTES, end - position))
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
