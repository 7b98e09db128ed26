"""Reads the snapshots and the log in a node's data directory (node/data_directory/files.py).

Nothing in the directory is created, changed or renamed, so it may be mounted read-only. A node's own startup
code is not used, because it repairs the log and sets damaged files aside.
"""

import errno
import fcntl
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import google_crc32c

from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.salvage.history import History
from azimuth.cluster.errors import AzimuthError, ConfigError, NewerFormat, SnapshotInvalid, WalCorrupt
from azimuth.cluster.node.data_directory.files import BAD_NAME, SNAPSHOTS_NAME, UNENCRYPTED_WAL_NAME, WAL_NAME
from azimuth.cluster.runtime.process_setup import leave_no_core
from azimuth.cluster.runtime.storage.data_directory import has_encrypted_log
from azimuth.cluster.shard.settings import SettingsRecord, decode_local
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX, MANIFEST_SUFFIX, Snapshot, decode
from azimuth.cluster.shard.snapshot.store import SETTINGS_NAME
from azimuth.cluster.system.security.master_keys import provider_of
from azimuth.cluster.system.security.node_keys import NAME as KEYS_NAME
from azimuth.cluster.system.security.node_keys import read_wrapped
from azimuth.cluster.wal.encrypted_files import MARK
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.format import SEGMENT_BYTES_MIN, decode_header, segment_name
from azimuth.cluster.wal.salvage import SalvagedLog

LOG_NAMES: Final = (
    WAL_NAME,
    BAD_NAME,
    UNENCRYPTED_WAL_NAME,
)  # a node that restarted has set a damaged log aside
_SEGMENT: Final = re.compile(r"(\d{8})\.wal")
_SECTOR_BYTES: Final = 4096


class NothingToSalvage(ConfigError):
    """A directory has no usable data of a shard."""


@dataclass(slots=True)
class Copy:
    """One node's copy of a shard's data."""

    cluster_id: str
    shard: str
    history: History
    path: Path | None = None  # the node's directory; None for a snapshot from a shard that serves
    node: str = ""  # "" if it is unknown
    key_provider: str = ""  # that opened the files; "" if they are not encrypted
    written_ms: int = 0  # Unix time at which the data end, approximately
    known_index: int = 0  # the last entry that the node is known to have had
    damage: list[str] = field(default_factory=list)
    settings: SettingsRecord = field(default_factory=SettingsRecord)

    @property
    def rank(self) -> tuple[int, int]:
        """The key that orders copies by how up to date they are, as in an election."""
        return self.history.term, self.history.index


def is_data_directory(path: Path) -> bool:
    return any(_segment_numbers(path / name) for name in LOG_NAMES) or bool(_manifest_paths(path))


@contextmanager
def locked(path: Path) -> Iterator[bool]:
    """Keep a node from starting in the directory `path`. Yields False, without a lock, if one runs there."""
    try:
        descriptor = os.open(path / WAL_NAME, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        yield True
        return
    try:
        is_stopped = True
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:  # some file systems have no locks, and no node runs on those
            is_stopped = not isinstance(error, BlockingIOError)
        yield is_stopped
    finally:
        os.close(descriptor)


def read_copy(path: Path, key_providers: Sequence[str], report: Report) -> Copy:
    """Read the data directory `path`, and return the newest state of its shard that it holds.

    `key_providers` are tried for the directory's key. Raises NothingToSalvage if it has no usable data, and
    ConfigError if it cannot be read or decrypted.
    """
    try:
        return _NodeDirectory(path, key_providers, report).read()
    except OSError as error:
        raise ConfigError(f"{error.filename or path}: {error.strerror}") from None


class _NodeDirectory:
    def __init__(self, path: Path, key_providers: Sequence[str], report: Report) -> None:
        self._path = path
        self._report = report
        self._keys, self._provider = _open_keys(path, key_providers)
        self._damage: list[str] = []  # of snapshots
        self._known_index = 0

    def read(self) -> Copy:
        identities = {name: _identity(self._path / name) for name in LOG_NAMES}
        cluster_id, _, node = next(filter(None, identities.values()), "").partition("/")
        base = self._newest_snapshot(cluster_id)
        if base is not None:
            cluster_id, shard = base.cluster_id, base.shard
        else:
            shard = node.partition("-")[0]
        logs = [name for name, identity in identities.items() if identity == f"{cluster_id}/{node}"]
        copies = []
        for name in logs or [""]:
            copy = Copy(cluster_id, shard, History(), self._path, node, self._provider)
            copy.damage, copy.known_index = list(self._damage), self._known_index
            if base is not None:
                copy.history.start_from(base, self._file(f"{base.name}{DATA_SUFFIX}").pieces)
                copy.written_ms = base.created_ms
            if name:
                self._follow_log(copy, name)
            copies.append(copy)
        best = max(copies, key=lambda copy: copy.rank)
        if not best.history.index:
            damage = [text for copy in copies for text in copy.damage]
            if max(copy.known_index for copy in copies):
                damage.append("the log does not reach back to its first entry")
            raise NothingToSalvage(
                f"{self._path}: no data can be read there: {'; '.join(damage) or 'it has none'}"
            )
        with suppress(OSError, ValueError):  # a node also takes a damaged file for empty
            best.settings = decode_local(b"".join(self._file(SETTINGS_NAME).pieces()), cluster_id).record
        return best

    def _follow_log(self, copy: Copy, name: str) -> None:
        directory, history = self._path / name, copy.history
        identity, numbers = f"{copy.cluster_id}/{copy.node}", _segment_numbers(directory)
        log = SalvagedLog(identity, self._keys, lambda number: _read_all(directory / segment_name(number)))
        for done, number in enumerate(numbers):
            self._report(f"reading {directory}", done, len(numbers))
            log.scan(number)
        history.follow(log.entry, copy.cluster_id, copy.shard)
        log.release()
        missing = sorted({*range(numbers[0], numbers[-1])} - {*numbers})
        found = [*log.damage, *(f"{segment_name(it)} is missing" for it in missing), history.stop_reason]
        copy.damage += [f"{name}/: {text}" for text in found if text]
        copy.known_index = max(copy.known_index, log.known_index)
        if (last := log.segment_of(history.index)) is not None and history.index >= log.known_index:
            copy.written_ms = (directory / segment_name(last)).stat().st_mtime_ns // 1_000_000
        elif history.index > (history.base.index if history.base else 0):
            copy.written_ms = 0  # the file's time is that of entries that are lost
        copy.written_ms = history.marked_ms or copy.written_ms

    def _newest_snapshot(self, cluster_id: str) -> Snapshot | None:
        """Return the newest intact snapshot, and note the damage of newer ones."""
        for path in reversed(_manifest_paths(self._path)):
            try:
                manifest = decode(b"".join(self._file(path.name).pieces()))
                if cluster_id and manifest.cluster_id != cluster_id:
                    raise SnapshotInvalid(f"it belongs to cluster {manifest.cluster_id}")
                self._known_index = max(self._known_index, manifest.index)
                self._check_data(manifest)
                return manifest
            except (SnapshotInvalid, OSError) as error:
                if isinstance(error, (PermissionError, NewerFormat)):
                    raise
                reason = error.strerror if isinstance(error, OSError) else error
                self._damage.append(f"{SNAPSHOTS_NAME}/{path.stem} is not used: {reason}")
        return None

    def _check_data(self, manifest: Snapshot) -> None:
        size = crc = 0
        for piece in self._file(f"{manifest.name}{DATA_SUFFIX}").pieces():
            size, crc = size + len(piece), google_crc32c.extend(crc, piece)
            self._report(f"checking {self._path / SNAPSHOTS_NAME}", min(size, manifest.size), manifest.size)
        if (size, crc) != (manifest.size, manifest.crc32c):
            raise SnapshotInvalid("its data file is damaged")

    def _file(self, name: str) -> DataFile:
        """Return a file of the snapshot directory. While encryption is being turned on, only some have it."""
        path = self._path / SNAPSHOTS_NAME / name
        with open(path, "rb") as file:
            is_encrypted = file.read(len(MARK)) == MARK
        if is_encrypted and self._keys is None:
            raise _missing_key(self._path)
        return DataFile(path, self._keys if is_encrypted else None)


def _open_keys(path: Path, providers: Sequence[str]) -> tuple[FileKeys | None, str]:
    """Return the keys of the files in the data directory `path` and the provider that opened them, or
    (None, "") if there is no key file. A key command that only the directory names is not run."""
    if (found := read_wrapped(path)) is None:
        if any(has_encrypted_log(path / name) for name in LOG_NAMES):
            raise _missing_key(path)
        return None, ""
    wrapped, wrapped_by = found
    reason = f"its key comes from {wrapped_by!r}"
    for provider in [*filter(None, providers), *([] if wrapped_by.startswith("command:") else [wrapped_by])]:
        try:
            key = provider_of(provider).unwrap(wrapped)
        except AzimuthError as error:
            reason = str(error)
            continue
        leave_no_core()
        return FileKeys(key, os.urandom), provider
    raise ConfigError(f"{path} is encrypted: {reason}; name its master key with --key")


def _missing_key(path: Path) -> ConfigError:
    return ConfigError(
        f"{path} is encrypted, and its {KEYS_NAME} is missing: the data cannot be read without it"
    )


def _identity(log: Path) -> str:
    """Return the "CLUSTER_ID/NODE" in the newest readable segment header of a log, or "" if there is none."""
    for number in reversed(_segment_numbers(log)):
        with open(log / segment_name(number), "rb") as file, suppress(WalCorrupt, OSError):
            return decode_header(segment_name(number), file.read(SEGMENT_BYTES_MIN)).identity
    return ""


def _names(directory: Path) -> list[str]:
    try:
        return sorted(os.listdir(directory))
    except FileNotFoundError, NotADirectoryError:
        return []
    except OSError as error:
        raise ConfigError(f"{directory}: {error.strerror}") from None


def _segment_numbers(log: Path) -> list[int]:
    return [int(found[1]) for name in _names(log) if (found := _SEGMENT.fullmatch(name))]


def _manifest_paths(path: Path) -> list[Path]:
    names = _names(path / SNAPSHOTS_NAME)
    return [
        path / SNAPSHOTS_NAME / it
        for it in names
        if it.startswith("snapshot-") and it.endswith(MANIFEST_SUFFIX)
    ]


def _read_all(path: Path) -> bytes:
    """Read a file, with zeros in place of the sectors that the disk cannot read."""
    with open(path, "rb", buffering=0) as file:
        try:
            return file.readall()
        except OSError as error:
            if error.errno != errno.EIO:
                raise
        data = bytearray(os.fstat(file.fileno()).st_size)
        for at in range(0, len(data), _SECTOR_BYTES):
            with suppress(OSError):
                sector = os.pread(file.fileno(), _SECTOR_BYTES, at)
                data[at : at + len(sector)] = sector
        return bytes(data)
