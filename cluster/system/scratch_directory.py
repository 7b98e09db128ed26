"""Temporary directories for a command's data files, which the next command removes if their owner was killed.

The owner holds a lock on a file in its directory. That file gets its name only once it is locked, so a
directory that is still being created, or that belongs to another program, is never removed.
"""

import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

LOCK_NAME: Final = ".scratch.lock"


@contextmanager
def scratch_directory(purpose: str) -> Iterator[Path]:
    """Remove this user's abandoned scratch directories, and yield a new one, `azimuth-PURPOSE-*` in TMPDIR.
    Raises OSError."""
    for lock in Path(tempfile.gettempdir()).glob(f"azimuth-*/{LOCK_NAME}"):
        with suppress(OSError):  # it is locked, or another command has just removed it
            if lock.parent.lstat().st_uid == os.getuid():
                with lock.open("r+b") as file:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(lock.parent)
    with (
        tempfile.TemporaryDirectory(prefix=f"azimuth-{purpose}-") as name,
        Path(name, ".new").open("wb") as own,
    ):
        with suppress(OSError):  # a file system may have no locks
            fcntl.flock(own, fcntl.LOCK_EX)
            Path(own.name).rename(Path(name, LOCK_NAME))
        yield Path(name)
