"""Simulates a power cut on a real directory: unsynced changes are recorded, and `lose_unsynced` undoes them.

The page cache survives a killed process, so SIGKILL alone is not a power cut. The shim therefore records the
old state *before* each change to a file or directory entry, and after each sync, which changes became
durable. This undo log is a file beside the data (`shim.unsynced/log`). It also goes through the page cache,
so it survives the process too. Once the process is dead, `lose_unsynced` reverts changes that a power cut
could have lost. The model is that of `cluster/sim/kernel/disk.py`:

* **Bytes**: each 512-byte sector independently keeps a prefix of its unsynced writes. Records can therefore
  tear, and later ones may survive without earlier ones. A range sync (RWF_DSYNC) keeps exactly that range.
  How much the kernel had already written back is chosen at random for each file: nothing, a part, or
  everything.
* **Length**: any length that the file had since its last sync.
* **Names**: a prefix of each directory's unsynced changes survives. A removed or replaced file can come back,
  because the recorder keeps a hard link to it. A renamed directory takes its unsynced changes along.

This is harsher than most file systems, which write whole pages, order directory changes after data, and write
everything back after half a minute. A node that passes here depends on none of that.

**A truncated record** (the process was killed while writing it) belongs to a change that never began, and is
ignored. Undoing a change that was recorded but not made has no effect. A sync that was made but not recorded
was never acknowledged.
"""

import fcntl
import os
import random
import shutil
import struct
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from enum import IntEnum
from pathlib import Path
from typing import Any

import msgpack

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.waiting import Waiter

SIDE_NAME = "shim.unsynced"
SECTOR_BYTES = 512
RECORD_BYTES_MAX = 256 << 10  # a longer undo log is truncated as soon as everything is synced
POLL_S = 0.01
WHOLE = 1 << 62  # a range end that is beyond the end of any file

_LENGTH = struct.Struct("<I")
_link, _pwrite = os.link, os.pwrite  # the shim replaces the names in `os`


class Kind(IntEnum):
    """The record types of the undo log for simulated power cuts.

    The undo log lists a node's unsynced file changes, so that they can be reverted.
    """

    FILE = 0
    CHANGE = 1
    SYNC = 2
    NAME = 3
    SYNC_NAMES = 4


@dataclass(slots=True)
class Change:
    """An unsynced write or length change of one file."""

    serial: int
    position: int
    length: int
    old: bytes  # the previous contents; any bytes beyond its end were zeros
    size_before: int | None  # the previous length; None if the length is unchanged or has been synced
    ranges: list[tuple[int, int]]  # the (low, high) ranges of the write that are still unsynced

    def synced(self, low: int, high: int) -> None:
        self.size_before = None
        kept = []
        for start, end in self.ranges:
            if start < min(low, end):
                kept.append((start, min(low, end)))
            if max(high, start) < end:
                kept.append((max(high, start), end))
        self.ranges = kept

    @property
    def is_cut(self) -> bool:
        """Whether this change is a truncation. If so, `position` and `length` describe the bytes that were
        removed from the end of the file."""
        before = self.size_before
        return before is not None and self.length > 0 and self.position + self.length == before

    @property
    def done(self) -> bool:
        return self.size_before is None and not self.ranges

    def old_bytes(self, low: int, high: int) -> bytes:
        return self.old[low - self.position : high - self.position].ljust(high - low, b"\0")


@dataclass(slots=True)
class NameChange:
    """An unsynced change to a directory's entries."""

    serial: int
    kind: str  # create, mkdir, rename, rename_over_directory, unlink, rmdir
    name: str
    to: str  # the new name, for a rename
    inode: int  # the inode that was renamed or removed
    kept: str  # name of the hard link to the replaced or removed file; "" if there is none


class Unsynced:
    """The file and directory changes that a node has not yet synced to disk.

    A simulated power cut may revert these changes. They are reconstructed from the undo log, which records
    the node's changes and syncs.
    """

    def __init__(self) -> None:
        self.inodes: dict[int, int] = {}  # file number -> inode
        self.numbers: dict[int, int] = {}  # inode -> the last file number that had it
        self.changes: dict[int, list[Change]] = {}  # by file number, oldest first
        self.names: dict[str, list[NameChange]] = {}  # by directory, relative to the data directory
        self.serial = 0
        self.file_number = 0

    @property
    def clean(self) -> bool:
        return not self.changes and not self.names

    def apply(self, record: Sequence[object]) -> list[NameChange]:
        """Update the set of unsynced changes from one `record` of the undo log for simulated power cuts.

        A record of a change adds that change to the set. A record of a sync removes the changes that it made
        durable. Returns the removed changes if the record is a directory sync, and otherwise an empty list.
        """
        match record:
            case (Kind.FILE, int() as number, int() as inode):
                self.inodes[number], self.numbers[inode] = inode, number
                self.file_number = max(self.file_number, number)
            case (Kind.CHANGE, int() as serial, int() as number, int() as at, int() as size,
                  bytes() as old, before):  # fmt: skip
                assert before is None or isinstance(before, int)
                change = Change(serial, at, size, old, before, [(at, at + size)] if size else [])
                self.changes.setdefault(number, []).append(change)
                self.serial = serial
            case (Kind.SYNC, int() as upto, int() as number, int() as low, int() as high):
                self._sync(upto, number, low, high)
            case (Kind.NAME, int() as serial, str() as directory, str() as kind, str() as name, str() as to,
                  int() as inode, str() as kept):  # fmt: skip
                change_of_name = NameChange(serial, kind, name, to, inode, kept)
                self.names.setdefault(directory, []).append(change_of_name)
                if kind == "mkdir":
                    self._forget_names(os.path.join(directory, name))
                elif to:
                    self.move_names(os.path.join(directory, name), os.path.join(directory, to))
                self.serial = serial
            case (Kind.SYNC_NAMES, int() as upto, str() as directory):
                return self._sync_names(upto, directory)
            case _:
                raise AssertionError(f"unknown record {record!r}")
        return []

    def move_names(self, old: str, new: str) -> None:
        """Move the unsynced changes in and below the directory `old` to its new path `new`."""
        if old != new:
            self._forget_names(new)
            self.names = {renamed(path, old, new): changes for path, changes in self.names.items()}

    def _forget_names(self, directory: str) -> None:
        """Drop the changes of an earlier directory at the path `directory`, which another one takes over."""
        self.names = {path: changes for path, changes in self.names.items() if not _is_in(path, directory)}

    def _sync(self, upto: int, number: int, low: int, high: int) -> None:
        changes = self.changes.get(number, [])
        for change in changes:
            if change.serial <= upto:
                change.synced(low, high)
        left = [change for change in changes if not change.done]
        if left:
            self.changes[number] = left
        else:
            self.changes.pop(number, None)

    def _sync_names(self, upto: int, directory: str) -> list[NameChange]:
        changes = self.names.pop(directory, [])
        left = [change for change in changes if change.serial > upto]
        if left:
            self.names[directory] = left
        return [change for change in changes if change.serial <= upto]


def _is_in(path: str, directory: str) -> bool:
    return path == directory or path.startswith(directory + os.sep)


def renamed(path: str, old: str, new: str) -> str:
    """Return what `path` is called after the directory `old` has been renamed to `new`."""
    return new + path.removeprefix(old) if _is_in(path, old) else path


def read_record(data: bytes) -> Unsynced:
    """Parse the log of a node's file changes and syncs (the undo log), and return the changes that are still
    unsynced. A truncated last record is ignored."""
    found, at = Unsynced(), 0
    while at + _LENGTH.size <= len(data):
        (size,) = _LENGTH.unpack_from(data, at)
        at += _LENGTH.size
        if at + size > len(data):
            break
        found.apply(msgpack.unpackb(data[at : at + size]))
        at += size
    return found


class Recorder:
    """The writer of the undo log, which lets a simulated power cut revert a node's unsynced file changes.

    The caller must follow these rules:

    * Log each file or directory change first, with `before_change` or `before_name_change`. If logging raises
      OSError, do not make the change.
    * Report each finished sync with `synced`. Pass the value that the change counter `serial` had before the
      sync began, because the sync may not cover later changes.
    * Write each data file from one thread at a time. The class is otherwise thread-safe.
    """

    def __init__(self, data: Path) -> None:
        """Open and lock the log of unsynced changes (the undo log) in the node's directory `data`. Records
        from the node's previous run are kept. Raises ConfigError if another process holds the lock."""
        self._side = data / SIDE_NAME
        self._kept = self._side / "kept"
        self._kept.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._lock = threading.Lock()
        self._descriptor = os.open(self._side / "log", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            _take(self._descriptor, data, 0.0)
        except BaseException:
            os.close(self._descriptor)
            raise
        record = _read_all(self._descriptor)
        self._state = read_record(record)
        self._size = len(record)
        for changes in self._state.changes.values():
            for change in changes:
                change.old = b""
        self._announced: set[int] = set(self._state.inodes)
        wanted = {change.kept for changes in self._state.names.values() for change in changes}
        for path in self._kept.iterdir():
            if path.name not in wanted:
                self._discard(path)
        self._kept_number = max((int(path.name) for path in self._kept.iterdir()), default=0)

    def close(self) -> None:
        os.close(self._descriptor)

    @property
    def serial(self) -> int:
        return self._state.serial

    def file_number(self, inode: int, *, fresh: bool = False) -> int:
        """Return the file's id in the undo log for simulated power cuts, assigning an id if needed.

        `fresh` must be true for a newly created file. It forces a new id, because the inode may have been
        reused from a deleted file.
        """
        with self._lock:
            number = self._state.numbers.get(inode)
            if number is None or fresh:
                number = self._state.file_number + 1
                self._announce(number, inode)
            return number

    def before_change(
        self, number: int, position: int, length: int, old: bytes, size_before: int | None
    ) -> None:
        """Log a file's old bytes before they change, so that a simulated power cut can restore them.

        * `number` is the file's id in the log.
        * `position` and `length` give the byte range that will change.
        * `old` is the current content of that range. Trailing zeros may be omitted.
        * `size_before` is the current file size, or None if the size will not change.
        """
        with self._lock:
            if number not in self._announced:
                self._announce(number, self._state.inodes[number])
            serial = self._state.serial + 1
            self._put(Kind.CHANGE, serial, number, position, length, old.rstrip(b"\0"), size_before)
            self._state.changes[number][-1].old = b""  # the old bytes are needed only on disk

    def _announce(self, number: int, inode: int) -> None:
        self._put(Kind.FILE, number, inode)
        self._announced.add(number)

    def synced(self, number: int, upto: int, low: int = 0, high: int = WHOLE) -> None:
        with self._lock:
            if number in self._state.changes:
                self._put(Kind.SYNC, upto, number, low, high)
                self._maybe_truncate_log()

    def before_name_change(
        self, directory: str, kind: str, name: str, to: str = "", inode: int = 0, keep: Path | None = None
    ) -> None:
        """Log an upcoming change to a directory, so that a simulated power cut can revert it.

        The change creates, renames or removes the entry `name`. `keep` is the file that the change will
        remove or replace, if any. That file is preserved with a hard link.
        """
        with self._lock:
            kept = ""
            if keep is not None:
                self._kept_number += 1
                kept = str(self._kept_number)
                _link(keep, self._kept / kept, follow_symlinks=False)
            self._put(Kind.NAME, self._state.serial + 1, directory, kind, name, to, inode, kept)

    def names_synced(self, directory: str, upto: int) -> None:
        with self._lock:
            if directory in self._state.names:
                for change in self._put(Kind.SYNC_NAMES, upto, directory):
                    if change.kept:
                        self._discard(self._kept / change.kept)
                self._maybe_truncate_log()

    def _discard(self, kept: Path) -> None:
        """Delete the hard link `kept` to a removed file. If that frees the inode, give the inode a new id, so
        that a power cut does not revert this file's changes in a file or socket that reuses the inode."""
        with suppress(FileNotFoundError):
            status = kept.lstat()
            if status.st_nlink == 1:
                self._announce(self._state.file_number + 1, status.st_ino)
            kept.unlink()

    def _put(self, *record: object) -> list[NameChange]:
        data = msgpack.packb(record)
        data = _LENGTH.pack(len(data)) + data
        view = memoryview(data)
        at = self._size
        try:
            while view:
                count = _pwrite(self._descriptor, view, at)
                at, view = at + count, view[count:]
        except OSError:
            os.ftruncate(self._descriptor, self._size)  # drop the partial record: the next may be shorter
            raise
        self._size = at
        return self._state.apply(record)

    def _maybe_truncate_log(self) -> None:
        if self._size > RECORD_BYTES_MAX and self._state.clean:
            os.ftruncate(self._descriptor, 0)
            self._size = 0
            self._announced.clear()


def _take(descriptor: int, data: Path, wait_s: float) -> None:
    """Lock the file in which a node logs its unsynced changes for simulated power cuts.

    `descriptor` is the open file, and `data` is the node's data directory. A running node holds this lock.
    Raises ConfigError if the lock does not become free within `wait_s`.
    """
    for _ in Waiter(wait_s, poll_s=POLL_S, clock=time).polls():
        with suppress(OSError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
    raise ConfigError(f"{data}: a node runs there under the shim")


def _read_all(descriptor: int) -> bytes:
    return os.pread(descriptor, os.fstat(descriptor).st_size, 0)


@dataclass(slots=True)
class LostFile:
    """The effect of a simulated power cut on one file."""

    sectors: int = 0
    lost: int = 0  # how many of the unsynced `sectors` were reverted
    size: tuple[int, int] = (0, 0)  # length before and after the power cut


@dataclass(slots=True)
class Lost:
    """The file contents and directory changes that a simulated power cut discarded."""

    files: dict[str, LostFile] = field(default_factory=dict)  # by path, relative to the data directory
    names: list[str] = field(default_factory=list)  # directory changes that were undone

    def __bool__(self) -> bool:
        return bool(self.names) or any(f.lost or f.size[0] != f.size[1] for f in self.files.values())

    def __str__(self) -> str:
        parts = [f"undone: {name}" for name in self.names]
        for name, file in sorted(self.files.items()):
            if file.sectors:
                parts.append(f"{name}: {file.lost} of {file.sectors} un-synced sectors lost")
            if file.size[0] != file.size[1]:
                parts.append(f"{name}: {file.size[0]} bytes long, now {file.size[1]}")
        return "; ".join(parts) or "everything had been synced"


class NothingSurvives(random.Random):
    """A random generator that makes `lose_unsynced` revert every unsynced change."""

    def choice(self, seq: Any) -> Any:
        return seq[0]

    def randint(self, a: int, b: int) -> int:
        return a


def lose_unsynced(data: Path, rng: random.Random, wait_s: float = 10.0) -> Lost:
    """Simulate a power cut on a killed node, and return a description of the lost data.

    A random subset of the unsynced changes in the directory `data` is reverted. Nothing is lost if the node
    ran without fault injection, because its changes were not recorded.

    A killed process may still be finishing a write, so this first waits up to `wait_s` for it to exit. Raises
    ConfigError if it is still running then.
    """
    lost = Lost()
    side = data / SIDE_NAME
    if not (side / "log").exists():
        return lost
    with _dead(side / "log", data, wait_s) as descriptor:
        state = read_record(_read_all(descriptor))
        while state.names:
            directory = min(state.names)  # parents before their subdirectories
            changes = state.names.pop(directory)
            for change in reversed(changes[rng.randint(0, len(changes)) :]):
                if change.to:
                    state.move_names(os.path.join(directory, change.to), os.path.join(directory, change.name))
                if (data / directory).is_dir() and _undo(data / directory, change, side / "kept"):
                    lost.names.append(
                        " ".join(filter(None, (change.kind, directory, change.name, change.to)))
                    )
        paths = _paths_by_inode(data)
        for number in sorted(state.changes):
            inode = state.inodes[number]
            path = paths.get(inode)
            if path is not None and state.numbers[inode] == number:
                lost.files[str(path.relative_to(data))] = _lose_in_file(path, state.changes[number], rng)
        for path in sorted((side / "kept").iterdir()):
            path.unlink()
        os.ftruncate(descriptor, 0)
    return lost


@contextmanager
def _dead(log: Path, data: Path, wait_s: float) -> Iterator[int]:
    descriptor = os.open(log, os.O_RDWR | os.O_CLOEXEC)
    try:
        _take(descriptor, data, wait_s)
        yield descriptor
    finally:
        os.close(descriptor)


def _undo(directory: Path, change: NameChange, kept: Path) -> bool:
    """Revert one creation, rename or removal in `directory` for a simulated power cut.

    `kept` is a directory with backups (hard links) of removed files. Returns whether there was anything to
    revert. Changes are logged in advance, so the node may have died before it made this change.
    """
    path = directory / change.name
    match change.kind:
        case "create":
            existed = path.is_symlink() or path.exists()
            path.unlink(missing_ok=True)
            return existed
        case "mkdir":
            existed = path.is_dir()
            shutil.rmtree(path, ignore_errors=True)
            return existed
        case "unlink" if not path.exists():
            os.link(kept / change.kept, path)
            return True
        case "rename" | "rename_over_directory" if _inode(directory / change.to) == change.inode:
            os.rename(directory / change.to, path)
            if change.kind == "rename_over_directory":
                (directory / change.to).mkdir(mode=0o700)
            elif change.kept:
                os.link(kept / change.kept, directory / change.to)
            return True
        case "rmdir" if not path.exists():
            path.mkdir(mode=0o700)
            return True
    return False


def _inode(path: Path) -> int:
    try:
        return path.lstat().st_ino
    except OSError:
        return 0


def _paths_by_inode(data: Path) -> dict[int, Path]:
    found = {}
    for root, directories, names in os.walk(data):
        directories[:] = sorted(name for name in directories if (Path(root), name) != (data, SIDE_NAME))
        for name in sorted(names):
            found[_inode(Path(root) / name)] = Path(root) / name
    return found


def _lose_in_file(path: Path, changes: Sequence[Change], rng: random.Random) -> LostFile:
    # How much the kernel had already written back: often nothing, sometimes everything.
    odds = rng.choice((0.0, 0.0, 0.5, 0.5, 1.0))
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        size = os.fstat(descriptor).st_size
        sizing = [change for change in changes if change.size_before is not None]
        kept_sizes = _kept_of(len(sizing), odds, rng)
        new_size = size if kept_sizes == len(sizing) else sizing[kept_sizes].size_before
        assert new_size is not None
        uncut = {change.serial for change in sizing[kept_sizes:] if change.is_cut}
        if new_size > size:
            os.ftruncate(descriptor, new_size)
        found = LostFile(size=(size, new_size))
        for sector, touching in sorted(_by_sector(changes).items()):
            kept = _kept_of(len(touching), odds, rng)
            # If a truncation is undone, the bytes that it removed must come back too.
            kept = min([kept, *(at for at, change in enumerate(touching) if change.serial in uncut)])
            found.sectors += 1
            found.lost += kept < len(touching)
            for change in reversed(touching[kept:]):
                for low, high in change.ranges:
                    start = max(low, sector * SECTOR_BYTES)
                    end = min(high, (sector + 1) * SECTOR_BYTES, max(new_size, size))
                    if start < end:
                        os.pwrite(descriptor, change.old_bytes(start, end), start)
        if new_size < size:
            os.ftruncate(descriptor, new_size)
        return found
    finally:
        os.close(descriptor)


def _kept_of(count: int, odds: float, rng: random.Random) -> int:
    """Choose how many of `count` consecutive unsynced changes survive a simulated power cut.

    Returns 0 if `odds` is 0, and `count` if `odds` is 1. Otherwise returns a uniformly random number from 0
    to `count`.
    """
    return 0 if odds == 0.0 else count if odds == 1.0 else rng.randint(0, count)


def _by_sector(changes: Sequence[Change]) -> dict[int, list[Change]]:
    """Group the unsynced `changes` by the disk sectors that they touch. Each sector's list is ordered oldest
    first."""
    found: dict[int, list[Change]] = {}
    for change in changes:
        touched = {
            sector
            for low, high in change.ranges
            for sector in range(low // SECTOR_BYTES, (high - 1) // SECTOR_BYTES + 1)
        }
        for sector in touched:
            found.setdefault(sector, []).append(change)
    return found
