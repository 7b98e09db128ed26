"""The names in a node's data directory, and the interface to the storage that holds it.

DATA/wal/           the WAL
DATA/wal/incomplete the WAL may lack its end (cluster/raft/incomplete_log.py)
DATA/wal.bad/       the most recent corrupt WAL, set aside (set_aside_log.py)
DATA/wal.new/       an encrypted copy of the WAL, while encryption is being turned on
DATA/wal.plain/     the unencrypted WAL that this copy replaces
DATA/snapshots/     snapshots of the node's shard (cluster/shard/snapshot/store.py)
DATA/recovering     this node may have lost votes and acknowledgements (cluster/raft/recovery.py)
DATA/formed         the node's shard has had a leader (cluster/runtime/storage/shard_history.py)
DATA/log-times      a cache of the times at which the log grew (cluster/changes/log_times.py)
"""

from collections.abc import Sequence
from typing import Final, Protocol

from azimuth.cluster.wal.format import INCOMPLETE_NAME, Directory

WAL_NAME: Final = "wal"
INCOMPLETE_PATH: Final = f"{WAL_NAME}/{INCOMPLETE_NAME}"
BAD_NAME: Final = "wal.bad"
NEW_WAL_NAME: Final = "wal.new"
UNENCRYPTED_WAL_NAME: Final = "wal.plain"
SNAPSHOTS_NAME: Final = "snapshots"
RECOVERING_NAME: Final = "recovering"
FORMED_NAME: Final = "formed"
LOG_TIMES_NAME: Final = "log-times"
NEW_NAME: Final = "new"  # a marker of version 0.2.0
TOP: Final = ""  # the path of the data directory itself


class LockedDirectory(Directory, Protocol):
    """A `Directory` that no other process can open until it is closed."""

    def close(self) -> None: ...


class DataFiles(Protocol):
    """The storage of one data directory. Paths are relative to it, such as "wal.bad/outdated".

    Methods block, and raise OSError on failure. A change is durable only after `sync` of the directory that
    holds the changed name.
    """

    def describe(self, path: str) -> str:
        """Return `path` as messages show it."""
        ...

    def exists(self, path: str) -> bool: ...

    def list(self, directory: str) -> Sequence[str]:
        """Return the sorted names in `directory`, or no names if it is missing or unreadable."""
        ...

    def read_start(self, path: str, size: int) -> bytes:
        """Return the first `size` bytes of a file, even if another process has locked its directory."""
        ...

    def modified_us(self, path: str) -> int:
        """Return the time at which the file `path` was created or last written."""
        ...

    def renamed_us(self, path: str) -> int:
        """Return a time that is no earlier than the last renaming of `path`."""
        ...

    def open_directory(self, name: str) -> LockedDirectory:
        """Lock and return the subdirectory `name`, after creating it durably if it is missing. Raises
        ConfigError if it is locked or unusable."""
        ...

    def create_empty(self, path: str) -> None: ...

    def unlink(self, path: str) -> None: ...

    def rename_directory(self, old: str, new: str) -> None:
        """Rename a subdirectory atomically. `new` must be missing or empty."""
        ...

    def remove_directory(self, name: str) -> None:
        """Remove a subdirectory and its files. A crash may leave some of them."""
        ...

    def sync(self, directory: str) -> None: ...


def segment_names(files: DataFiles, directory: str) -> list[str]:
    """Return the sorted names of the WAL segments in `directory`."""
    return [name for name in files.list(directory) if name.endswith(".wal")]


def mark(files: DataFiles, path: str) -> None:
    """Create the marker file `path` unless it exists, and make it durable."""
    if not files.exists(path):
        files.create_empty(path)
    files.sync(path.rpartition("/")[0])


def unmark(files: DataFiles, path: str) -> None:
    """Remove the marker file `path` durably, if it exists."""
    if files.exists(path):
        files.unlink(path)
        files.sync(path.rpartition("/")[0])
