"""A real directory as the journal needs one (`cluster/wal/format.py`): private, locked, synced.

Files are 0600, directories 0700, names are relative to a directory descriptor, never followed through a
symbolic link and created exclusively. The directory is locked with flock for as long as it is open, so that
two processes can't write one log. `write_durable` is one system call where the system has RWF_DSYNC (Linux),
because each return from a system call has to win the interpreter lock again.

A directory keeps some descriptors in reserve: connections that take all others must not
cost the log its next file.

Large files are removed gently. A file system that gives back 200 MB at once keeps every fdatasync beside it
waiting for some 40 ms (ext4 with `discard`), and with it every write of a client.
"""

import errno
import fcntl
import os
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from azimuth.cluster.errors import ConfigError

_DSYNC = getattr(os, "RWF_DSYNC", 0)
_FULL_SYNC = getattr(fcntl, "F_FULLFSYNC", None)  # macOS: fsync alone does not reach the platter
_SET_LEASE = getattr(fcntl, "F_SETLEASE", None)  # Linux
SPARE_DESCRIPTORS = 32
GENTLY_BYTES = 16 << 20  # and more
STEP_BYTES, STEP_PAUSE_S = 8 << 20, 0.005
_FLAGS = os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC


def sync_file(descriptor: int) -> None:
    """Data and size of the file are on the disk when this returns."""
    if _FULL_SYNC is not None:
        fcntl.fcntl(descriptor, _FULL_SYNC)
    else:
        os.fdatasync(descriptor)


class RealFile:
    """A `File` of the journal. Not for several writers at once."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def fileno(self) -> int:
        return self._descriptor

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def data_end(self) -> int:
        """Reserved blocks that were never written count as holes: a fresh segment is not read through."""
        size = self.size()
        try:
            end = 0
            while end < size:
                start = os.lseek(self._descriptor, end, os.SEEK_DATA)
                end = os.lseek(self._descriptor, start, os.SEEK_HOLE)
            return size
        except OSError as error:
            return end if error.errno == errno.ENXIO else size  # no data behind `end`; or cannot tell
        except AttributeError:
            return size

    def read(self, position: int, size: int) -> bytes:
        data = os.pread(self._descriptor, size, position)
        if len(data) == size or not data:
            return data
        pieces = [data]  # one read ends at 2 GB, or where a signal came
        while data and (size := size - len(data)) > 0:
            position += len(data)
            data = os.pread(self._descriptor, size, position)
            pieces.append(data)
        return b"".join(pieces)

    def write(self, position: int, data: bytes) -> None:
        view = memoryview(data)
        while view:
            count = os.pwrite(self._descriptor, view, position)
            view = view[count:]
            position += count

    def write_durable(self, position: int, data: bytes) -> None:
        if not _DSYNC:
            self.write(position, data)
            self.sync()
            return
        count = os.pwritev(self._descriptor, [data], position, _DSYNC)
        if count < len(data):  # a nearly full disk, or a signal: say the rest
            self.write_durable(position + count, data[count:])

    def sync(self) -> None:
        sync_file(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            os.close(descriptor)


class RealDirectory:
    """A `Directory` of the journal, made if it does not exist. Raises ConfigError if another process has
    it."""

    def __init__(self, path: Path, what: str = "log directory") -> None:
        """`what` it is called in errors."""
        try:
            make_directories(path)
            self._descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        except OSError as error:
            raise ConfigError(f"cannot open the {what} {path}: {error.strerror}") from error
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            os.close(self._descriptor)
            raise ConfigError(f"the {what} {path} is in use by another process") from error
        except OSError as error:  # NFS, say, locks no directories
            os.close(self._descriptor)
            raise ConfigError(
                f"cannot lock the {what} {path}: {error.strerror}; put it on a local disk"
            ) from error
        self._spare: list[int] = []
        self._save_descriptors()

    def _save_descriptors(self) -> None:
        with suppress(OSError):
            while len(self._spare) < SPARE_DESCRIPTORS:
                self._spare.append(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))

    def _open(self, name: str, flags: int) -> int:
        while True:
            try:
                descriptor = os.open(name, flags, 0o600, dir_fd=self._descriptor)
                break
            except OSError as error:
                if error.errno != errno.EMFILE or not self._spare:
                    raise
            os.close(self._spare.pop())  # another thread may be faster: then the next one
        self._save_descriptors()
        return descriptor

    def list(self) -> Sequence[str]:
        return sorted(os.listdir(self._descriptor))

    def create(self, name: str, size: int) -> RealFile:
        descriptor = self._open(name, _FLAGS | os.O_CREAT | os.O_EXCL)
        try:
            if hasattr(os, "posix_fallocate") and size > 0:
                os.posix_fallocate(descriptor, 0, size)
            else:
                os.ftruncate(descriptor, size)
        except OSError:
            os.close(descriptor)
            raise
        return RealFile(descriptor)

    def open(self, name: str) -> RealFile:
        return RealFile(self._open(name, _FLAGS))

    def rename(self, old: str, new: str) -> None:
        os.rename(old, new, src_dir_fd=self._descriptor, dst_dir_fd=self._descriptor)

    def unlink(self, name: str) -> None:
        """The name is gone at once; what a large file takes is free a little later."""
        descriptor = -1
        with suppress(OSError):  # no descriptor left, say: then not gently
            if os.stat(name, dir_fd=self._descriptor, follow_symlinks=False).st_size >= GENTLY_BYTES:
                descriptor = os.open(name, _FLAGS, dir_fd=self._descriptor)
        try:
            os.unlink(name, dir_fd=self._descriptor)
            if descriptor >= 0 and is_ours_alone(descriptor):
                with suppress(RuntimeError):  # no thread to be had
                    threading.Thread(target=give_back, args=(descriptor,), daemon=True).start()
                    descriptor = -1  # the thread closes it
        finally:
            if descriptor >= 0:
                os.close(descriptor)

    def sync_dir(self) -> None:
        os.fsync(self._descriptor)

    def close(self) -> None:
        """Gives the lock back. Idempotent."""
        if self._descriptor >= 0:
            for descriptor in (self._descriptor, *self._spare):
                os.close(descriptor)
            self._descriptor = -1
            self._spare.clear()


def is_ours_alone(descriptor: int) -> bool:
    """Of a file without this name: no process has it under another one, or open (fcntl(2), F_SETLEASE)."""
    if _SET_LEASE is None or os.fstat(descriptor).st_nlink:
        return False
    try:
        fcntl.fcntl(descriptor, _SET_LEASE, fcntl.F_WRLCK)
        return True
    except OSError:
        return False


def give_back(descriptor: int) -> None:
    """The file's blocks, a few at a time. If we end before, the kernel gives back the rest."""
    try:
        left = os.fstat(descriptor).st_size
        while left > 0:
            left = max(0, left - STEP_BYTES)
            os.ftruncate(descriptor, left)
            time.sleep(STEP_PAUSE_S)
    except OSError:
        pass
    finally:
        os.close(descriptor)


def expanded(path: str | os.PathLike[str]) -> str:
    """A path as a shell would have it: out of a file, say, it comes with its `~` or `$HOME`."""
    return os.path.expandvars(os.path.expanduser(path))


def make_directories(path: Path) -> None:
    """Create `path` and what lacks above it, and make each new name durable in its parent."""
    for directory in reversed([path, *path.parents]):
        if directory.is_dir():
            continue  # systems differ in what mkdir says then
        try:
            os.mkdir(directory, 0o700)
        except FileExistsError:
            continue
        sync_directory(directory.parent)


def sync_directory(path: Path) -> None:
    """The names in it are on the disk when this returns."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def save_atomically(path: Path, data: bytes, mode: int = 0o600) -> None:
    """After a crash the file is the old one or the new one. Raises OSError."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}.new")
    temporary.unlink(missing_ok=True)  # left by a dead process that had our pid
    try:
        file = os.open(temporary, _FLAGS | os.O_CREAT | os.O_EXCL, mode)
        try:  # no file object: live/faults/shim.py must see each call
            while data:
                data = data[os.write(file, data) :]
            os.fsync(file)
        finally:
            os.close(file)
        os.replace(temporary, path)
    except OSError:
        with suppress(OSError):
            temporary.unlink()
        raise
    sync_directory(path.parent)
