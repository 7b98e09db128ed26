"""Simulates a power cut on a real directory: un-synced changes are recorded, and `lose_unsynced` undoes them.

The page cache of a killed process survives, so a SIGKILL alone is no power cut. The shim therefore writes
down, *before* each change to a file or a name, what stood there, and after each sync, what it made safe. The
record is a file beside the data (`shim.unsynced/log`); it is written through the page cache too, and survives
the process in the same way. Once the process is dead, `lose_unsynced` puts back what a disk without power
could have forgotten. The model is that of `cluster/sim/kernel/disk.py`:

* **Bytes**: each sector of 512 bytes is as it was after some prefix of its un-synced writes, each sector for
  itself. So records tear, and later ones may be there without earlier ones. A sync of a range (RWF_DSYNC)
  keeps exactly that range. How much the kernel had written back by itself is drawn for each file: nothing,
  anything, or all of it.
* **Length**: that of some moment since the last sync of the file.
* **Names**: of the changes in a directory that were not synced with it, a prefix survives. A file that was
  removed or replaced comes back, since the record keeps a hard link to it.

Harsher than most file systems: they write pages, order names behind data, and write everything back after
half a minute. A node whose promises hold here needs none of that.

**A record that is cut short** (the process was killed while it wrote it) belongs to a change that was never
begun, and does not count. A change that was recorded and not made is undone to what is there. A sync that was
made and not recorded was never acknowledged.
"""

import fcntl
import os
import random
import shutil
import struct
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import IntEnum
from pathlib import Path

import msgpack

from azimuth.cluster.errors import ConfigError

SIDE_NAME = "shim.unsynced"
SECTOR_BYTES = 512
RECORD_BYTES_MAX = 256 << 10  # beyond it the record starts anew as soon as nothing is un-synced
POLL_S = 0.01
WHOLE = 1 << 62  # an end of a range: whatever the file's length is

_LENGTH = struct.Struct("<I")
_link, _pwrite = os.link, os.pwrite  # the shim replaces the names in `os`


class Kind(IntEnum):
    """What a record begins with."""

    FILE = 0
    CHANGE = 1
    SYNC = 2
    NAME = 3
    SYNC_NAMES = 4


@dataclass(slots=True)
class Change:
    """An un-synced write, or change of length, of one file."""

    serial: int
    position: int
    length: int
    old: bytes  # what stood there before; zeros behind its end
    size_before: int | None  # None: the length of the file was synced since
    ranges: list[tuple[int, int]]  # what of the write is not synced; low, high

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
        """The file ended with these bytes, and was made shorter by them."""
        before = self.size_before
        return before is not None and self.length > 0 and self.position + self.length == before

    @property
    def done(self) -> bool:
        return self.size_before is None and not self.ranges

    def old_bytes(self, low: int, high: int) -> bytes:
        return self.old[low - self.position : high - self.position].ljust(high - low, b"\0")


@dataclass(slots=True)
class NameChange:
    """An un-synced change of a directory's names."""

    serial: int
    kind: str  # create, mkdir, rename, unlink, rmdir
    name: str
    to: str  # the new name, of a rename
    inode: int  # of what was renamed or removed
    kept: str  # the hard link to what was replaced or removed; "" if nothing was


class Unsynced:
    """The contents of the record. The shim builds them as it runs, and a reader rebuilds them."""

    def __init__(self) -> None:
        self.inodes: dict[int, int] = {}  # file number -> inode
        self.numbers: dict[int, int] = {}  # inode -> the last file number that had it
        self.changes: dict[int, list[Change]] = {}  # of each file number, oldest first
        self.names: dict[str, list[NameChange]] = {}  # of each directory, relative to the data's
        self.serial = 0
        self.file_number = 0

    @property
    def clean(self) -> bool:
        return not self.changes and not self.names

    def apply(self, record: Sequence[object]) -> list[NameChange]:
        """Returns the changes of names that are safe now."""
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
                self.serial = serial
            case (Kind.SYNC_NAMES, int() as upto, str() as directory):
                return self._sync_names(upto, directory)
            case _:
                raise AssertionError(f"unknown record {record!r}")
        return []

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


def read_record(data: bytes) -> Unsynced:
    """What the bytes of a record's file say. A last record that is cut short does not count."""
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
    """The shim's side. Thread-safe, but each file has one writer at a time.

    The order for a caller: `before_…`, the change itself, and after a sync that was begun when `serial` was
    s, `synced(…, upto=s)`. An OSError of a `before_…` means that the change must not be made.
    """

    def __init__(self, data: Path) -> None:
        """Goes on with the record of the last life. Raises ConfigError if another process has it."""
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
        wanted = {change.kept for changes in self._state.names.values() for change in changes}
        for path in self._kept.iterdir():
            if path.name not in wanted:
                path.unlink()
        self._kept_number = max((int(path.name) for path in self._kept.iterdir()), default=0)
        self._announced: set[int] = set(self._state.inodes)

    def close(self) -> None:
        os.close(self._descriptor)

    @property
    def serial(self) -> int:
        return self._state.serial

    def file_number(self, inode: int, *, fresh: bool = False) -> int:
        """The file's number in the record. `fresh`: the file is new, even if its inode was used before."""
        with self._lock:
            number = self._state.numbers.get(inode)
            if number is None or fresh:
                number = self._state.file_number + 1
                self._announce(number, inode)
            return number

    def before_change(
        self, number: int, position: int, length: int, old: bytes, size_before: int | None
    ) -> None:
        """`length` bytes at `position` will change, where `old` stands (and zeros behind it, or nothing).
        `size_before`: the length of the file, if that will change."""
        with self._lock:
            if number not in self._announced:
                self._announce(number, self._state.inodes[number])
            serial = self._state.serial + 1
            self._put(Kind.CHANGE, serial, number, position, length, old.rstrip(b"\0"), size_before)
            self._state.changes[number][-1].old = b""  # only the file needs to remember

    def _announce(self, number: int, inode: int) -> None:
        self._put(Kind.FILE, number, inode)
        self._announced.add(number)

    def synced(self, number: int, upto: int, low: int = 0, high: int = WHOLE) -> None:
        with self._lock:
            if number in self._state.changes:
                self._put(Kind.SYNC, upto, number, low, high)
                self._maybe_start_anew()

    def before_name_change(
        self, directory: str, kind: str, name: str, to: str = "", inode: int = 0, keep: Path | None = None
    ) -> None:
        """`keep`: a file that is to lose its name."""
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
                        (self._kept / change.kept).unlink(missing_ok=True)
                self._maybe_start_anew()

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
            os.ftruncate(self._descriptor, self._size)  # what follows begins here, and may be shorter
            raise
        self._size = at
        return self._state.apply(record)

    def _maybe_start_anew(self) -> None:
        if self._size > RECORD_BYTES_MAX and self._state.clean:
            os.ftruncate(self._descriptor, 0)
            self._size = 0
            self._announced.clear()


def _take(descriptor: int, data: Path, wait_s: float) -> None:
    """The lock that a living node holds. ConfigError if it still does after `wait_s`."""
    deadline = time.monotonic() + wait_s
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        except OSError:
            if time.monotonic() >= deadline:
                raise ConfigError(f"{data}: a node runs there under the shim") from None
        time.sleep(POLL_S)


def _read_all(descriptor: int) -> bytes:
    return os.pread(descriptor, os.fstat(descriptor).st_size, 0)


@dataclass(slots=True)
class LostFile:
    """What became of one file. Sectors: the un-synced ones."""

    sectors: int = 0
    lost: int = 0  # of them are not as the process left them
    size: tuple[int, int] = (0, 0)  # as the process left it, and now


@dataclass(slots=True)
class Lost:
    """What a power cut took."""

    files: dict[str, LostFile] = field(default_factory=dict)  # by path, relative to the data directory
    names: list[str] = field(default_factory=list)  # changes of names that were undone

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


def lose_unsynced(data: Path, rng: random.Random, wait_s: float = 10.0) -> Lost:
    """Do to a dead node's directory what a power cut at its death would have done.

    A thread that was in a write when the process was killed ends with the write, so this waits for the last
    of them. Raises ConfigError if the process lives. A directory that no shim has watched loses nothing.
    """
    lost = Lost()
    side = data / SIDE_NAME
    if not (side / "log").exists():
        return lost
    with _dead(side / "log", data, wait_s) as descriptor:
        state = read_record(_read_all(descriptor))
        for directory in sorted(state.names):  # parents before what is in them
            kept = rng.randint(0, len(state.names[directory]))
            for change in reversed(state.names[directory][kept:]):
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
    """False if it had not been made: the process died just before."""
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
        case "rename" if _inode(directory / change.to) == change.inode:
            os.rename(directory / change.to, path)
            if change.kept:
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
    # How much the kernel had written back by itself: often nothing, sometimes all.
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
            # Where the file is as long as it was, its end is there again too.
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
    """How many of `count` changes in a row survive."""
    return 0 if odds == 0.0 else count if odds == 1.0 else rng.randint(0, count)


def _by_sector(changes: Sequence[Change]) -> dict[int, list[Change]]:
    """The changes that touch each sector with bytes that are not synced, oldest first."""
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
