"""Keeps a store or a key file from being created on the local disk in place of a volume that is not mounted.

The mount would hide it later. A volume is taken to be missing if /etc/fstab lists its mount point, if its
mount point is an empty directory in /mnt or /media, or if a parent directory does not exist.
"""

import errno
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from azimuth.cluster.system.directory import make_directories

FSTAB: Final = Path("/etc/fstab")
MOUNTS: Final = Path("/proc/self/mounts")
MOUNT_PARENTS: Final = (Path("/mnt"), Path("/media"))


def _mount_points(table: Path) -> set[Path]:
    """Return the mount points in a file with the syntax of /etc/fstab, or none if it cannot be read."""
    try:
        rows = [line.split() for line in table.read_text("utf-8", "surrogateescape").splitlines()]
    except OSError:
        return set()
    escaped = (row[1] for row in rows if row[1:] and not row[0].startswith("#") and row[1].startswith("/"))
    return {Path(re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), it)) for it in escaped}


def _is_empty(directory: Path) -> bool:
    with suppress(OSError), os.scandir(directory) as entries:
        return next(entries, None) is None
    return False


def check_mounted(directory: Path) -> None:
    """Raise OSError if `directory` is evidently on a volume that is not mounted."""
    real, listed, mounted = Path(os.path.realpath(directory)), _mount_points(FSTAB), _mount_points(MOUNTS)
    for path in (real, *real.parents):
        if path in mounted or os.path.ismount(path):
            return
        if path in listed:
            raise OSError(errno.ENODEV, f"{FSTAB} lists a volume at {path}, which is not mounted: mount it")
        if path.parent in MOUNT_PARENTS and (_is_empty(path) or not os.path.lexists(path)):
            reason = f"no volume is mounted at {path}: mount it, or create a file there to use the local disk"
            raise OSError(errno.ENODEV, reason)


def make_store_directory(root: Path) -> None:
    """Create the directory of a store unless it has contents, but none of its parents. Raises OSError."""
    if root.is_dir() and not _is_empty(root):
        return
    check_mounted(root)
    check_exists(root.parent)
    make_directories(root)


def check_exists(directory: Path) -> None:
    """Raise OSError if the `directory` for a new store or key file does not exist."""
    if not directory.exists():
        raise OSError(
            errno.ENODEV, f"the directory {directory} does not exist: mount its volume, or create it"
        )
