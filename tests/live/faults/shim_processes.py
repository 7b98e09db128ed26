"""Helpers for tests that write files under the shim in a temporary directory."""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from azimuth.cluster.live.faults.shim import Shim

MEMORY = Path("/dev/shm")  # used if it exists, because syncs there are free


@contextlib.contextmanager
def data_directory(*, on_disk: bool = False) -> Iterator[Path]:
    """Yield a new temporary directory, in memory unless `on_disk`. Hypothesis needs one for each example."""
    memory = MEMORY if MEMORY.is_dir() and not on_disk else None
    path = Path(tempfile.mkdtemp(prefix="azpower-", dir=memory))
    try:
        yield path
    finally:
        shutil.rmtree(path)


class ShimRuns:
    """A sequence of simulated processes on one data directory. `again` kills the current one and starts the
    next."""

    def __init__(self, data: Path) -> None:
        self._data = data
        self._shim: Shim | None = None
        self.again()

    def again(self) -> None:
        self.end()
        self._shim = Shim(self._data)
        self._shim.install()

    def end(self) -> None:
        if self._shim is not None:
            self._shim.uninstall()
            self._shim = None

    def __enter__(self) -> ShimRuns:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()


def write(path: Path, position: int, data: bytes, *, flags: int = 0) -> None:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT)
    os.pwritev(descriptor, [data], position, flags)
    os.close(descriptor)


def sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


def made(path: Path, content: bytes) -> None:
    """Create a file with `content`, and sync both the file and its directory."""
    write(path, 0, content)
    sync(path)
    sync(path.parent)


def listing(data: Path, _: object = None) -> tuple[tuple[str, bytes], ...]:
    return tuple(
        (path.name, path.read_bytes()) for path in sorted(data.iterdir()) if not path.name.startswith("shim")
    )
