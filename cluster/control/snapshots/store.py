"""Where user snapshots are kept: objects by key, in a directory or in a bucket.

A key is `NAME/…` with `/` between its parts, of letters, digits, `.`, `_` and `-`. An object appears whole or
not at all, and is durable when `put` or `create` returns. Errors of the place itself are `StoreError`, one
line that names the object.
"""

import errno
import os
import re
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.runtime.system.directory import make_directories, sync_directory

CHUNK_BYTES: Final = 1 << 20
OBJECT_BYTES_MAX: Final = 16 << 20  # of what `read` returns
KEY_PATTERN: Final = re.compile(r"[A-Za-z0-9._-]+(/[A-Za-z0-9._-]+)*")
_TEMPORARY: Final = ".new-"
_NO_LINKS: Final = {errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.EMLINK}

OnBytes = Callable[[int], None]  # so many bytes more are done


class StoreError(AzimuthError):
    """A store could not be read or written. One line."""


class ObjectMissing(StoreError):
    """There is no object of that key."""


class ObjectExists(StoreError):
    """`create` found one of that key."""


class StoredObject(NamedTuple):
    key: str
    size: int  # bytes


class SnapshotRepository(Protocol):
    @property
    def location(self) -> str:
        """For people, and for --store."""
        ...

    def put(self, key: str, path: Path, on_bytes: OnBytes) -> None:
        """Store a file; replaces what was there."""
        ...

    def get(self, key: str, path: Path, on_bytes: OnBytes) -> None:
        """Write an object to a new file. Raises ObjectMissing; then there is no file."""
        ...

    def local(self, key: str) -> Path | None:
        """The object as a file of this machine, only to be read; None if it has to be fetched with `get`."""
        ...

    def create(self, key: str, data: bytes) -> None:
        """Store a small object. Raises ObjectExists if there is one: of two at once, one wins."""
        ...

    def read(self, key: str) -> bytes:
        """A small object. Raises ObjectMissing; StoreError if it is larger than OBJECT_BYTES_MAX."""
        ...

    def list(self, prefix: str) -> "list[StoredObject]":
        """All objects whose key begins with `prefix`, by key."""
        ...

    def delete(self, key: str) -> None:
        """An object that is not there is no error."""
        ...

    def delete_prefix(self, prefix: str) -> None:
        """Everything whose key begins with `prefix`, which ends with a slash."""
        ...


class DirectoryRepository:
    """Files 0600 in directories 0700. Written under a temporary name, synced, then renamed."""

    def __init__(self, root: Path) -> None:
        self._root = root.absolute()

    @property
    def location(self) -> str:
        return str(self._root)

    def put(self, key: str, path: Path, on_bytes: OnBytes) -> None:
        with self._told(key), self._writing(key) as (temporary, target):
            copy_file(path, temporary, on_bytes)
            os.replace(temporary, target)

    def get(self, key: str, path: Path, on_bytes: OnBytes) -> None:
        with self._told(key):
            copy_file(self._path(key), path, on_bytes)

    def local(self, key: str) -> Path | None:
        path = self._path(key)
        with self._told(key), open(path, "rb"):
            return path

    def create(self, key: str, data: bytes) -> None:
        with self._told(key), self._writing(key) as (temporary, target):
            with open_new(temporary) as descriptor:
                write_all(descriptor, data)
                os.fsync(descriptor)
            try:
                os.link(temporary, target)
            except OSError as error:
                if error.errno not in _NO_LINKS:
                    raise
                _replace_claimed(temporary, target)

    def read(self, key: str) -> bytes:
        with self._told(key), open(self._path(key), "rb") as file:
            data = file.read(OBJECT_BYTES_MAX + 1)
        return checked_size(key, data)

    def list(self, prefix: str) -> "list[StoredObject]":
        found = []
        with self._told(prefix or "."):
            for directory, _, names in os.walk(self._root):
                for name in names:
                    path = Path(directory, name)
                    key = path.relative_to(self._root).as_posix()
                    if key.startswith(prefix):
                        with suppress(FileNotFoundError):  # another command's, and gone meanwhile
                            found.append(StoredObject(key, path.lstat().st_size))
        return sorted(found)

    def delete(self, key: str) -> None:
        path = self._path(key)
        with self._told(key), suppress(FileNotFoundError):
            path.unlink()
            sync_directory(path.parent)
            self._remove_empty_above(path)

    def delete_prefix(self, prefix: str) -> None:
        assert prefix.endswith("/")
        top = self._path(prefix[:-1])
        with self._told(prefix):
            for directory, _, names in os.walk(top, topdown=False):
                for name in names:
                    Path(directory, name).unlink(missing_ok=True)
                Path(directory).rmdir()
            if top.parent.is_dir():
                sync_directory(top.parent)
            self._remove_empty_above(top)

    def _remove_empty_above(self, path: Path) -> None:
        """Directories that were made for it alone."""
        with suppress(OSError):
            while (path := path.parent) != self._root:
                path.rmdir()

    def _path(self, key: str) -> Path:
        assert KEY_PATTERN.fullmatch(key) and ".." not in key.split("/"), key
        return self._root / key

    @contextmanager
    def _writing(self, key: str) -> "Iterator[tuple[Path, Path]]":
        """A temporary name beside the target's; afterwards the directory is synced, and that name is gone."""
        target = self._path(key)
        try:
            make_directories(target.parent)
        except (FileNotFoundError, NotADirectoryError) as error:
            raise StoreError(f"{error.filename}: cannot be made: {(error.strerror or '').lower()}") from None
        temporary = target.with_name(f"{_TEMPORARY}{secrets.token_hex(8)}")
        try:
            yield temporary, target
            sync_directory(target.parent)
        finally:
            temporary.unlink(missing_ok=True)

    @contextmanager
    def _told(self, key: str) -> Iterator[None]:
        """OSError as a StoreError."""
        try:
            yield
        except (FileNotFoundError, NotADirectoryError):
            raise ObjectMissing(f"{self._root}: {key} is missing") from None
        except FileExistsError:
            raise ObjectExists(f"{self._root}: {key} is there already") from None
        except OSError as error:
            raise StoreError(f"{self._root}: {key}: {(error.strerror or str(error)).lower()}") from None


def _replace_claimed(temporary: Path, target: Path) -> None:
    """For file systems without hard links (USB disks, network shares): an empty file claims the name first.
    If we are killed in between, it stays, and counts as a damaged manifest."""
    with open_new(target):
        os.replace(temporary, target)


def checked_size(key: str, data: bytes) -> bytes:
    if len(data) > OBJECT_BYTES_MAX:
        raise StoreError(f"{key} is larger than {OBJECT_BYTES_MAX >> 20} MB; that is no manifest")
    return data


# -- files -------------------------------------------------------------------------------------------------


@contextmanager
def open_new(path: Path) -> Iterator[int]:
    """A descriptor of a new file, 0600, which is removed again if anything goes wrong."""
    flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    descriptor = os.open(path, flags, 0o600)
    try:
        yield descriptor
    except BaseException:
        path.unlink(missing_ok=True)
        raise
    finally:
        os.close(descriptor)


def write_all(descriptor: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(descriptor, view) :]


def copy_file(source: Path, target: Path, on_bytes: OnBytes) -> None:
    """To a new file, synced. OSError; then there is no target."""
    with open(source, "rb") as file, open_new(target) as descriptor:
        while chunk := file.read(CHUNK_BYTES):
            write_all(descriptor, chunk)
            on_bytes(len(chunk))
        os.fsync(descriptor)
