"""The object store interface for user snapshots, and its implementation on a directory.

A key has the form `NAME/…`, with parts that consist of letters, digits, `.`, `_` and `-`. An object appears
atomically and is durable when `put` or `create` returns. Storage errors are raised as `StoreError`, with a
one-line message that names the object.

A directory that does not exist counts as an empty store, unless the caller has called `expect`.
"""

import errno
import heapq
import os
import re
import secrets
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.system.directory import make_directories, sync_directory
from azimuth.cluster.system.store_identity import adopt_directory, describe_absent, has_identity
from azimuth.cluster.system.volumes import make_store_directory

CHUNK_BYTES: Final = 1 << 20
OBJECT_BYTES_MAX: Final = 16 << 20  # limit for `read`
KEY_PATTERN: Final = re.compile(r"[A-Za-z0-9._-]+(/[A-Za-z0-9._-]+)*")
_TEMPORARY: Final = ".new-"
_TEMPORARY_NAME: Final = re.compile(r"\.new-[0-9a-f]{16}")
_NO_LINKS: Final = {errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.EMLINK}

OnBytes = Callable[[int], None]  # progress callback; gets the number of bytes transferred since the last call


class StoreError(AzimuthError):
    """A store could not be read or written."""


class ObjectMissing(StoreError):
    """The requested object does not exist."""


class ObjectExists(StoreError):
    """The object that `create` was to write already exists."""


class ObjectChanged(StoreError):
    """The object that `replace` was to write has been changed or deleted by another command."""

    def __init__(self, location: str, key: str) -> None:
        super().__init__(f"{location}: another command has changed {key} meanwhile")


class StoreAbsent(StoreError):
    """A store lacks the expected identity, for example because its volume is not mounted."""


class FolderUnreadable(StoreError):
    """A directory of a store exists, but cannot be listed."""


class StoredObject(NamedTuple):
    key: str
    size: int  # bytes


class SnapshotRepository(Protocol):
    @property
    def location(self) -> str:
        """The store's path or URL, as shown to users and accepted by `--store`."""
        ...

    def adopt(self) -> str:
        """Return the store's identity, which is created if the store has none, and `expect` it."""
        ...

    def expect(self, identity: str) -> None:
        """Raise StoreAbsent unless the store has `identity`. A directory checks that in every later call
        too, because its volume can be unmounted at any time."""
        ...

    def put(self, key: str, path: Path, on_bytes: OnBytes) -> None:
        """Store a file under `key`, replacing any existing object."""
        ...

    def get(self, key: str, path: Path, on_bytes: OnBytes) -> None:
        """Download an object to a new file. Raises ObjectMissing, and leaves no file, if the object does not
        exist."""
        ...

    def local(self, key: str) -> Path | None:
        """Return a local path from which the object may be read, or None if it must be downloaded with
        `get`."""
        ...

    def create(self, key: str, data: bytes) -> None:
        """Store `data` under a new key. Raises ObjectExists if the key is taken, so only one of two
        concurrent calls succeeds."""
        ...

    def read(self, key: str) -> bytes:
        """Return the content of a small object. Raises ObjectMissing if it does not exist, and StoreError if
        it exceeds OBJECT_BYTES_MAX."""
        ...

    def write(self, key: str, data: bytes) -> None:
        """Store `data` under `key`, replacing any existing object."""
        ...

    def replace(self, key: str, old: bytes, new: bytes) -> None:
        """Replace the content `old` of a small object. Raises ObjectChanged if it has another one or none."""
        ...

    def age_s(self, key: str) -> float:
        """Return the time since an object was written or touched. Raises ObjectMissing."""
        ...

    def touch(self, key: str) -> None:
        """Reset the age of a small object, without undoing a concurrent write. Raises ObjectMissing."""
        ...

    def read_start(self, key: str, bytes_max: int | None) -> bytes:
        """Return the first `bytes_max` bytes of an object, or all of it if that is None. Raises ObjectMissing
        if it does not exist."""
        ...

    def folders(self, prefix: str) -> list[str]:
        """Return the sorted names of the folders directly under `prefix`, which is "" or ends with a
        slash."""
        ...

    def list(self, prefix: str) -> list[StoredObject]:
        """Return all objects whose key begins with `prefix`, sorted by key."""
        ...

    def keys_after(self, folder: str, after: str, count: int) -> Sequence[str]:
        """Return the first `count` keys in `folder` that sort after the key `after`, in ascending order. The
        folder ends with a slash, and has no subfolders."""
        ...

    def delete(self, key: str) -> None:
        """Delete an object. A missing object is not an error."""
        ...

    def delete_many(self, keys: Sequence[str]) -> int:
        """Delete the first of `keys`, as many as the store can delete quickly, and return their number. The
        objects must have been stored with `write` or `create`."""
        ...

    def delete_prefix(self, prefix: str) -> None:
        """Delete all objects whose key begins with `prefix`, which must end with a slash."""
        ...


class DirectoryRepository:
    """A repository in a local directory. Files (mode 0600, in directories 0700) are written under a temporary
    name, synced and renamed."""

    def __init__(self, root: Path) -> None:
        self._root = root.absolute()
        self._identity = ""

    @property
    def location(self) -> str:
        return str(self._root)

    def adopt(self) -> str:
        if not self._identity:
            try:
                self._identity = adopt_directory(self._root)
            except OSError as error:
                raise self._cannot_be_made(error) from None
        return self._identity

    def _cannot_be_made(self, error: OSError) -> StoreError:
        reason = error.strerror or ""
        return StoreError(f"{self._root}: cannot be made: {reason[:1].lower()}{reason[1:]}")

    def expect(self, identity: str) -> None:
        self._identity = identity
        with self._translated_errors("."):
            pass

    def _check_identity(self) -> None:
        if self._identity and not has_identity(self._root, self._identity):
            raise StoreAbsent(describe_absent(self.location))

    def put(self, key: str, path: Path, on_bytes: OnBytes) -> None:
        with self._translated_errors(key), self._writing(key) as (temporary, target):
            copy_file(path, temporary, on_bytes)
            os.replace(temporary, target)

    def get(self, key: str, path: Path, on_bytes: OnBytes) -> None:
        with self._translated_errors(key):
            copy_file(self._path(key), path, on_bytes)

    def local(self, key: str) -> Path | None:
        path = self._path(key)
        with self._translated_errors(key), open(path, "rb"):
            return path

    def create(self, key: str, data: bytes) -> None:
        with self._translated_errors(key), self._writing(key) as (temporary, target):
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
        return checked_size(key, self.read_start(key, OBJECT_BYTES_MAX + 1))

    def write(self, key: str, data: bytes) -> None:
        with self._translated_errors(key), self._writing(key) as (temporary, target):
            with open_new(temporary) as descriptor:
                write_all(descriptor, data)
                os.fsync(descriptor)
            os.replace(temporary, target)

    def replace(self, key: str, old: bytes, new: bytes) -> None:
        with suppress(ObjectMissing), self._translated_errors(key), self._writing(key) as (temporary, target):
            with open_new(temporary) as descriptor:
                write_all(descriptor, new)
                os.fsync(descriptor)
            # Another writer that has compared the content already cannot rename its file after this.
            for other in set(target.parent.glob(f"{_temporary_prefix(key)}*")) - {temporary}:
                other.unlink(missing_ok=True)
            if target.read_bytes() == old:
                os.replace(temporary, target)
                return
        raise ObjectChanged(self.location, key)

    def age_s(self, key: str) -> float:
        with self._translated_errors(key):
            return time.time() - self._path(key).stat().st_mtime

    def touch(self, key: str) -> None:
        with self._translated_errors(key):
            os.utime(self._path(key))

    def read_start(self, key: str, bytes_max: int | None) -> bytes:
        with self._translated_errors(key), open(self._path(key), "rb") as file:
            return file.read(bytes_max)

    def folders(self, prefix: str) -> list[str]:
        with self._translated_errors(prefix or "."):
            _, folders, _ = next(os.walk(self._root / prefix, onerror=_raise_unless_missing), ("", [], []))
        return sorted(folders)

    def list(self, prefix: str) -> list[StoredObject]:
        found = []
        with self._translated_errors(prefix or "."):
            top = self._root / prefix.rpartition("/")[0]
            for directory, _, names in os.walk(top, onerror=_raise_unless_missing):
                for name in names:
                    path = Path(directory, name)
                    key = path.relative_to(self._root).as_posix()
                    if key.startswith(prefix):
                        with suppress(FileNotFoundError):  # another command removed the file meanwhile
                            found.append(StoredObject(key, path.lstat().st_size))
        return sorted(found)

    def keys_after(self, folder: str, after: str, count: int) -> Sequence[str]:
        with self._translated_errors(folder):
            _, _, names = next(os.walk(self._root / folder, onerror=_raise_unless_missing), ("", [], []))
        return heapq.nsmallest(count, (key for name in names if (key := folder + name) > after))

    def delete(self, key: str) -> None:
        self.delete_many([key])

    def delete_many(self, keys: Sequence[str]) -> int:
        last_in_folder = {}
        for key in keys:
            with self._translated_errors(key), suppress(FileNotFoundError):
                self._path(key).unlink()
                last_in_folder[key.rpartition("/")[0]] = key
        for key in last_in_folder.values():
            with self._translated_errors(key), suppress(FileNotFoundError):
                sync_directory(self._path(key).parent)
                self._remove_empty_above(self._path(key))
        return len(keys)

    def delete_prefix(self, prefix: str) -> None:
        assert prefix.endswith("/")
        top = self._path(prefix[:-1])
        with self._translated_errors(prefix):
            for directory, _, names in os.walk(top, topdown=False, onerror=_raise_unless_missing):
                for name in names:
                    Path(directory, name).unlink(missing_ok=True)
                Path(directory).rmdir()
            if top.parent.is_dir():
                sync_directory(top.parent)
            self._remove_empty_above(top)

    def delete_temporary_files(self, prefix: str, age_min_s: float) -> None:
        """Delete the temporary files under the folder `prefix` that have not changed for `age_min_s`. A
        killed writer leaves such a file. A writer that still needed the file would fail with StoreError."""
        with self._translated_errors(prefix):
            for directory, _, names in os.walk(self._root / prefix, onerror=_raise_unless_missing):
                for path in (Path(directory, name) for name in names if _TEMPORARY_NAME.fullmatch(name)):
                    with suppress(FileNotFoundError):  # its writer has renamed it meanwhile
                        if time.time() - path.lstat().st_mtime >= age_min_s:
                            path.unlink()

    def _remove_empty_above(self, path: Path) -> None:
        """Remove the empty parent directories of `path`, up to the root."""
        with suppress(OSError):
            while (path := path.parent) != self._root:
                path.rmdir()

    def _path(self, key: str) -> Path:
        assert KEY_PATTERN.fullmatch(key) and ".." not in key.split("/"), key
        return self._root / key

    @contextmanager
    def _writing(self, key: str) -> Iterator[tuple[Path, Path]]:
        """Yield a temporary path and the target path for `key`. Afterwards sync the directory and remove the
        temporary file."""
        target = self._path(key)
        try:
            if not self._identity:
                make_store_directory(self._root)
        except OSError as error:
            raise self._cannot_be_made(error) from None
        try:
            make_directories(target.parent)
        except (FileNotFoundError, NotADirectoryError) as error:
            raise StoreError(f"{error.filename}: cannot be made: {(error.strerror or '').lower()}") from None
        temporary = target.with_name(_temporary_prefix(key) + secrets.token_hex(6))
        try:
            yield temporary, target
            sync_directory(target.parent)
        finally:
            temporary.unlink(missing_ok=True)

    @contextmanager
    def _translated_errors(self, key: str) -> Iterator[None]:
        """Convert an OSError in the block to a StoreError, and check the identity before and after it."""
        try:
            self._check_identity()
            try:
                yield
            finally:
                self._check_identity()
        except FileNotFoundError, NotADirectoryError:
            raise ObjectMissing(f"{self._root}: {key} is missing") from None
        except FileExistsError:
            raise ObjectExists(f"{self._root}: {key} is there already") from None
        except OSError as error:
            raise StoreError(f"{self._root}: {key}: {(error.strerror or str(error)).lower()}") from None


def _temporary_prefix(key: str) -> str:
    """Return the start of the names of all temporary files for `key`."""
    return f"{_TEMPORARY}{zlib.crc32(key.encode()) & 0xFFFF:04x}"


def _raise_unless_missing(error: OSError) -> None:
    """Raise FolderUnreadable for an error of `os.walk`, which would otherwise treat the directory as empty.
    A directory that does not exist is empty."""
    if not isinstance(error, FileNotFoundError | NotADirectoryError):
        raise FolderUnreadable(f"{error.filename}: {(error.strerror or str(error)).lower()}") from None


def _replace_claimed(temporary: Path, target: Path) -> None:
    """Rename `temporary` to `target`, but fail if `target` exists. Works on file systems without hard links.

    The name is first claimed by creating an empty file. A crash before the rename leaves that empty file
    behind.
    """
    with open_new(target):
        os.replace(temporary, target)


def checked_size(key: str, data: bytes) -> bytes:
    if len(data) > OBJECT_BYTES_MAX:
        raise StoreError(f"{key} is larger than {OBJECT_BYTES_MAX >> 20} MB; that is no manifest")
    return data


# -- files -------------------------------------------------------------------------------------------------


@contextmanager
def open_new(path: Path) -> Iterator[int]:
    """Create a file with mode 0600 and yield its descriptor. The file is removed if the block fails."""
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
    """Copy `source` to the new file `target` and sync it. After an OSError no partial copy is left."""
    with open(source, "rb") as file, open_new(target) as descriptor:
        while chunk := file.read(CHUNK_BYTES):
            write_all(descriptor, chunk)
            on_bytes(len(chunk))
        os.fsync(descriptor)
