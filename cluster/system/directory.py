"""A real directory for the WAL (`Directory` in `cluster/wal/format.py`): private, locked and synced.

Files have mode 0600 and directories 0700. Names are relative to a directory descriptor, symbolic links are
not followed, and files are created exclusively. The directory is locked with flock while it is open, so that
two processes cannot write one log. `write_durable` is one system call where RWF_DSYNC works (most Linux
systems), because every return from a system call has to reacquire the GIL.

A directory keeps spare descriptors, so that the WAL can open its next segment even if connections have used
up all others.

Large files are removed gradually. Freeing 200 MB at once delays every concurrent fdatasync, and so every
client write, by about 40 ms (ext4 with `discard`).
"""

import errno
import fcntl
import os
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from azimuth.cluster.errors import ConfigError

SMALL_FILES_BYTES = 16 << 10  # segments and snapshots leave this much free, for manifests and marks
_dsync_flag = getattr(os, "RWF_DSYNC", 0)  # becomes 0 once the system has refused it
# How a kernel, a sandbox (gVisor, seccomp), an emulator (qemu-user) or a file system refuses a call or flag.
# None of these reports lost data, so another call may be tried. cluster/native/c/system.c has the same list.
_UNSUPPORTED = {errno.EOPNOTSUPP, errno.ENOTSUP, errno.ENOSYS, errno.EINVAL, errno.EPERM}
_FULL_SYNC = getattr(fcntl, "F_FULLFSYNC", None)  # macOS: fsync alone does not flush the drive's cache
_SET_LEASE = getattr(fcntl, "F_SETLEASE", None)  # Linux
SPARE_DESCRIPTORS = 32
GENTLY_BYTES = 16 << 20  # files of at least this size are removed gradually
STEP_BYTES, STEP_PAUSE_S = 8 << 20, 0.005
_FLAGS = os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC


def sync_file(descriptor: int) -> None:
    """Flush the file's data and size to disk."""
    if _FULL_SYNC is None:
        os.fdatasync(descriptor)
    else:
        _sync_with_metadata(descriptor)


def _sync_with_metadata(descriptor: int) -> None:
    """Flush a file or directory to disk, with all its metadata."""
    os.fsync(descriptor)  # also where F_FULLFSYNC follows, because live/faults/shim.py sees only this call
    if _FULL_SYNC is not None:
        try:
            fcntl.fcntl(descriptor, _FULL_SYNC)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:  # network file systems have only fsync
                raise


def write_and_sync(descriptor: int, data: bytes, position: int) -> int:
    """Write `data` at `position` like `os.pwrite`, and return the number of bytes written. These bytes are on
    disk when the function returns."""
    global _dsync_flag
    if flag := _dsync_flag:  # read once, because another thread may clear it
        try:
            return os.pwritev(descriptor, [data], position, flag)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
        _dsync_flag = 0
    count = os.pwrite(descriptor, data, position)
    sync_file(descriptor)
    return count


def check_room(descriptor: int, size: int) -> None:
    """Raise ENOSPC unless `size` more bytes leave SMALL_FILES_BYTES free on the file system of `descriptor`.
    A file system that reports no size passes."""
    disk = os.fstatvfs(descriptor)
    free_blocks = disk.f_bfree if os.geteuid() == 0 else disk.f_bavail
    if disk.f_blocks and free_blocks * disk.f_frsize < size + SMALL_FILES_BYTES:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


class RealFile:
    """A WAL `File` backed by a file descriptor. It does not support concurrent writers."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def fileno(self) -> int:
        return self._descriptor

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def data_end(self) -> int:
        """Return the offset at which the file's written data ends, ignoring preallocated space. This avoids
        reading a nearly empty WAL segment in full."""
        size = self.size()
        try:
            end = 0
            while end < size:
                start = os.lseek(self._descriptor, end, os.SEEK_DATA)
                end = os.lseek(self._descriptor, start, os.SEEK_HOLE)
            return size
        except OSError as error:
            return end if error.errno == errno.ENXIO else size  # ENXIO: no data after `end`
        except AttributeError:
            return size

    def read(self, position: int, size: int) -> bytes:
        data = os.pread(self._descriptor, size, position)
        if len(data) == size or not data:
            return data
        pieces = [data]  # a single read stops at 2 GB or at a signal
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
        count = write_and_sync(self._descriptor, data, position)
        if count < len(data):  # a short write (nearly full disk, or a signal): write the rest
            self.write_durable(position + count, data[count:])

    def sync(self) -> None:
        sync_file(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            os.close(descriptor)


@contextmanager
def locked_directory(directory: Path, how: int = 0) -> Iterator[None]:
    """Hold the lock of `open_locked` during a `with` block."""
    lock = open_locked(directory, how)
    try:
        yield
    finally:
        os.close(lock)


def open_locked(directory: Path, how: int = 0) -> int:
    """Take an exclusive `flock` on `directory`, and return the file descriptor that holds the lock.

    `how` holds extra `flock` flags. With LOCK_NB, raises BlockingIOError if the directory is already locked.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | how)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


class RealDirectory:
    """A WAL `Directory` on the file system, created if necessary. Raises ConfigError if another process has
    locked it."""

    def __init__(self, path: Path, what: str = "log directory", *, margin_bytes: int = 0) -> None:
        """Open and lock `path`. `what` names the directory in error messages. `create` raises ENOSPC if the
        file would leave less than `margin_bytes` free."""
        self._margin_bytes = margin_bytes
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
        except OSError as error:  # NFS, for example, cannot lock directories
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
            os.close(self._spare.pop())  # retry; another thread may take the freed descriptor first
        self._save_descriptors()
        return descriptor

    def list(self) -> Sequence[str]:
        return sorted(os.listdir(self._descriptor))

    def create(self, name: str, size: int) -> RealFile:
        descriptor = self._open(name, _FLAGS | os.O_CREAT | os.O_EXCL)
        try:
            if hasattr(os, "posix_fallocate") and size > 0:
                # A failing fallocate first takes all free blocks.
                check_room(descriptor, size + self._margin_bytes)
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
        """Remove the file `name`. The name disappears at once, but the space of a large file is freed
        gradually in the background."""
        descriptor = -1
        with suppress(OSError):  # without a free descriptor, remove the file in one step
            if os.stat(name, dir_fd=self._descriptor, follow_symlinks=False).st_size >= GENTLY_BYTES:
                descriptor = os.open(name, _FLAGS, dir_fd=self._descriptor)
        try:
            os.unlink(name, dir_fd=self._descriptor)
            if descriptor >= 0 and is_ours_alone(descriptor):
                with suppress(RuntimeError):  # no thread can be started
                    threading.Thread(target=give_back, args=(descriptor,), daemon=True).start()
                    descriptor = -1  # the thread closes it
        finally:
            if descriptor >= 0:
                os.close(descriptor)

    def sync_dir(self) -> None:
        _sync_with_metadata(self._descriptor)

    def close(self) -> None:
        """Close the directory and release its lock. Idempotent."""
        if self._descriptor >= 0:
            for descriptor in (self._descriptor, *self._spare):
                os.close(descriptor)
            self._descriptor = -1
            self._spare.clear()


def is_ours_alone(descriptor: int) -> bool:
    """Return whether `descriptor` is the only remaining reference to an unlinked file: there is no other hard
    link and no other open descriptor. Uses F_SETLEASE (fcntl(2))."""
    if _SET_LEASE is None or os.fstat(descriptor).st_nlink:
        return False
    try:
        fcntl.fcntl(descriptor, _SET_LEASE, fcntl.F_WRLCK)
        return True
    except OSError:
        return False


def give_back(descriptor: int) -> None:
    """Free an unlinked file's blocks in small steps, then close it. If the process exits first, the kernel
    frees the rest."""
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
    """Return `path` with `~` and environment variables expanded, as a shell would."""
    return os.path.expandvars(os.path.expanduser(path))


def make_directories(path: Path) -> None:
    """Create the directory `path` and its missing parents, and fsync the parent of each new directory."""
    for directory in reversed([path, *path.parents]):
        if directory.is_dir():
            continue  # systems differ in the error that mkdir returns here
        try:
            os.mkdir(directory, 0o700)
        except FileExistsError:
            continue
        sync_directory(directory.parent)


def sync_directory(path: Path) -> None:
    """Flush the entries of the directory `path` to disk."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        _sync_with_metadata(descriptor)
    finally:
        os.close(descriptor)


def save_atomically(path: Path, data: bytes, mode: int = 0o600) -> None:
    """Replace the file `path` with `data`, so that a crash leaves the old or the new contents. Raises
    OSError."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}.new")
    temporary.unlink(missing_ok=True)  # left by a dead process with the same pid
    try:
        file = os.open(temporary, _FLAGS | os.O_CREAT | os.O_EXCL, mode)
        try:  # no file object: live/faults/shim.py must see each call
            while data:
                data = data[os.write(file, data) :]
            _sync_with_metadata(file)
        finally:
            os.close(file)
        os.replace(temporary, path)
    except OSError:
        with suppress(OSError):
            temporary.unlink()
        raise
    sync_directory(path.parent)
