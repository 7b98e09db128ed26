"""A node's data directory on a simulated disk. A file's name on the disk is its path, such as
"wal/00000001.wal". A subdirectory is an empty file whose name ends in a slash."""

import errno
from collections.abc import Sequence

from azimuth.cluster.sim.kernel.disk import SimDisk, SimFile


def _prefix(directory: str) -> str:
    return f"{directory}/" if directory else ""


class Subdirectory:
    """A subdirectory on a simulated disk. Implements `LockedDirectory`."""

    def __init__(self, disk: SimDisk, name: str) -> None:
        self._disk = disk
        self._prefix = _prefix(name)

    def list(self) -> Sequence[str]:
        prefix, size = self._prefix, len(self._prefix)
        return sorted(name[size:] for name in self._disk.names if name.startswith(prefix) and name != prefix)

    def create(self, name: str, size: int) -> SimFile:
        return self._disk.create(self._prefix + name, size)

    def open(self, name: str) -> SimFile:
        try:
            return self._disk.open(self._prefix + name)
        except KeyError:
            raise FileNotFoundError(errno.ENOENT, f"No such file: {name}") from None

    def rename(self, old: str, new: str) -> None:
        self._disk.rename(self._prefix + old, self._prefix + new)

    def unlink(self, name: str) -> None:
        self._disk.unlink(self._prefix + name)

    def sync_dir(self) -> None:
        self._disk.sync_dir(self._prefix)

    def close(self) -> None:
        """Do nothing, because a simulated machine runs one process at a time and needs no lock."""


class SimDataFiles:
    """The data directory that fills a simulated disk. Implements `DataFiles`."""

    def __init__(self, disk: SimDisk) -> None:
        self._disk = disk

    def describe(self, path: str) -> str:
        return path

    def exists(self, path: str) -> bool:
        return path in self._disk.names or _prefix(path) in self._disk.names

    def list(self, directory: str) -> Sequence[str]:
        return Subdirectory(self._disk, directory).list()

    def read_start(self, path: str, size: int) -> bytes:
        return self._disk.open(path).read(0, size)

    def modified_us(self, path: str) -> int:
        return self._disk.open(path).named_us

    def renamed_us(self, path: str) -> int:
        return self._disk.open(_prefix(path)).named_us

    def inode(self, directory: str) -> SimFile:
        """Return the object that identifies a subdirectory, whatever its name is."""
        return self._disk.open(_prefix(directory))

    def open_directory(self, name: str) -> Subdirectory:
        if not self.exists(name):
            self.create_empty(_prefix(name))
            self.sync("")
        return Subdirectory(self._disk, name)

    def create_empty(self, path: str) -> None:
        self._disk.begin()
        self._disk.create(path, 0)

    def unlink(self, path: str) -> None:
        self._disk.begin()
        self._disk.unlink(path)

    def rename_directory(self, old: str, new: str) -> None:
        if self.list(new):
            raise OSError(errno.ENOTEMPTY, f"Directory not empty: {new}")
        self._disk.begin()
        self._disk.rename(_prefix(old), _prefix(new))

    def remove_directory(self, name: str) -> None:
        for file in self.list(name):
            self.unlink(_prefix(name) + file)
        self.unlink(_prefix(name))

    def sync(self, directory: str) -> None:
        self._disk.begin()
        self._disk.sync_dir(_prefix(directory))
