"""Processes under the shim on a directory of their own, and what they write there."""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from azimuth.cluster.live.faults.shim import Shim

MEMORY = Path("/dev/shm")  # where it exists, a sync costs nothing


@contextlib.contextmanager
def data_directory(*, on_disk: bool = False) -> Iterator[Path]:
    """Hypothesis calls a test many times: each wants its own."""
    memory = MEMORY if MEMORY.is_dir() and not on_disk else None
    path = Path(tempfile.mkdtemp(prefix="azpower-", dir=memory))
    try:
        yield path
    finally:
        shutil.rmtree(path)


class Lives:
    """One process after the other on the same data, each killed."""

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

    def __enter__(self) -> "Lives":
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
    """Durable, with its name."""
    write(path, 0, content)
    sync(path)
    sync(path.parent)


def listing(data: Path, _: object = None) -> tuple[tuple[str, bytes], ...]:
    return tuple(
        (path.name, path.read_bytes()) for path in sorted(data.iterdir()) if not path.name.startswith("shim")
    )
