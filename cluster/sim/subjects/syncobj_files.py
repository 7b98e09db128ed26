"""A file system for PySyncObj, so that its unchanged file code runs on a `SimDisk`.

The library writes its journal through `mmap`. It writes its term, vote and full dump to temporary files and
renames them. `Files` replaces the system interfaces it uses: `open`, `mmap`, `os.path`, `os.rename`,
`shutil.move` and `gzip`. As in production, a write reaches the page cache at once, so a SIGKILL loses
nothing. It reaches the disk through kernel writeback or a sync, and the library syncs only on a clean
shutdown (`mmap.flush`).

The kernel is modelled leniently, so that findings are not artifacts of the model:

* Directory changes are durable after 5 seconds (ext4's commit interval) and data after 35 (dirty pages expire
  after 30, and the kernel checks every 5).
* A rename that *replaces* a file never becomes durable before the new file's data, as with ext4's defaults,
  although POSIX does not require that. So the file has its old or its new content, never a torn one.
* A sector keeps a prefix of its unsynced writes, never a later write without an earlier one. As in a page
  cache, there is no ordering between sectors.

Growing a mapping on a full disk kills the process, as SIGBUS would in production.
"""

import gzip
import io
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any, Protocol

from azimuth.cluster.sim.kernel.disk import SECTOR_BYTES, SimDisk, SimFile

NAMES_DURABLE_AFTER_US = 5_000_000
DATA_DURABLE_AFTER_US = 35_000_000


class PageFile(SimFile):
    """A file whose writes go to the page cache at once and to the disk by whole sectors."""

    __slots__ = ()

    def write(self, position: int, data: bytes) -> None:
        self._disk.cursor = self._disk.now()
        super().write(position, data)

    def grow(self, size: int) -> None:
        """Extend the file with zeros, like `ftruncate`. The model leniently makes the new size durable at
        once."""
        for content in (self.current, self.durable):
            content += bytes(max(0, size - len(content)))

    def settle_data(self) -> None:
        """Make the file's data durable now, so that it precedes a following rename."""
        self.write_back(self._disk.now(), self._disk.now())

    def on_power_cut(self, now: int) -> None:
        self.on_kill(now)
        rng = self._disk.rng
        # The share of dirty pages that the kernel had already written back: often none, sometimes all.
        odds = rng.choice((0.0, 0.0, 0.5, 0.5, 1.0))
        sectors: dict[int, list[tuple[int, bytes]]] = {}
        for write in self.pending:
            for number, start, data in _by_sector(write.position, write.data):
                sectors.setdefault(number, []).append((start, data))
        for number in sorted(sectors):
            writes = sectors[number]
            kept = {0.0: 0, 1.0: len(writes)}.get(odds)
            for start, data in writes[: rng.randint(0, len(writes)) if kept is None else kept]:
                self.durable[start : start + len(data)] = data
        self.pending.clear()
        self.lost.clear()
        self.current = bytearray(self.durable)


def _by_sector(position: int, data: bytes) -> Iterator[tuple[int, int, bytes]]:
    end = position + len(data)
    for number in range(position // SECTOR_BYTES, (end + SECTOR_BYTES - 1) // SECTOR_BYTES):
        low, high = max(position, number * SECTOR_BYTES), min(end, (number + 1) * SECTOR_BYTES)
        yield number, low, data[low - position : high - position]


class ProcessFaults(Protocol):
    """The hooks through which a process can be killed or delayed in the middle of library code."""

    def touch_disk(self) -> None:
        """Give the fault injector a chance to kill the process just before a disk write. Raises ProcessKilled
        if it does."""
        ...

    def spend(self, us: int) -> None: ...


class _Writer:
    """The file object for `open(name, "wb")` and `open(name, "ab")`."""

    def __init__(self, faults: ProcessFaults, file: PageFile, position: int) -> None:
        self._faults = faults
        self._file = file
        self._position = position

    def write(self, data: bytes) -> int:
        self._faults.touch_disk()
        self._file.write(self._position, bytes(data))
        self._position += len(data)
        return len(data)

    def flush(self) -> None:
        """Do nothing, because the data is already in the page cache. PySyncObj never calls `os.fsync`."""

    def close(self) -> None: ...

    def __enter__(self) -> _Writer:
        return self

    def __exit__(self, *_: object) -> None: ...


class _Descriptor:
    """The simulated file object for `open(name, "r+b")`. PySyncObj only uses its `fileno()`, to memory-map
    the file."""

    def __init__(self, file: PageFile) -> None:
        self._file = file

    def fileno(self) -> PageFile:
        return self._file

    def close(self) -> None: ...


class _Mapping:
    """The replacement for `mmap.mmap(fileno, 0)`."""

    def __init__(self, faults: ProcessFaults, disk: SimDisk, file: PageFile, length: int) -> None:
        assert length == 0
        if not file.size():
            raise ValueError("cannot mmap an empty file")
        self._faults = faults
        self._disk = disk
        self._file = file

    def size(self) -> int:
        return self._file.size()

    def resize(self, size: int) -> None:
        self._faults.touch_disk()
        if self._disk.full:
            raise BusError
        self._file.grow(size)

    def __getitem__(self, where: slice) -> bytes:
        return bytes(self._file.current[where])

    def __setitem__(self, where: slice, data: bytes) -> None:
        self._faults.touch_disk()
        self._file.write(where.start, data)

    def flush(self) -> None:
        """Sync the file, like `msync`."""
        self._file.sync()

    def close(self) -> None: ...


class BusError(BaseException):
    """A SIGBUS for a mapped page that does not fit on the disk. It ends the process."""


class Files:
    """Replacements for `open`, `os`, `mmap`, `shutil` and `gzip` that make PySyncObj use one process's
    simulated disk."""

    def __init__(self, disk: SimDisk, faults: ProcessFaults) -> None:
        self._disk = disk
        self._faults = faults
        path = SimpleNamespace(exists=self._exists, isfile=self._exists)
        self.os = SimpleNamespace(path=path, rename=self._rename)
        self.mmap = SimpleNamespace(mmap=partial(_Mapping, faults, disk))
        self.shutil = SimpleNamespace(move=self._rename)
        self.gzip = SimpleNamespace(GzipFile=_gzip_file)
        self.rename = self._rename

    def open(self, name: str, mode: str) -> Any:
        if mode == "rb":
            return io.BytesIO(self._file(name).read(0, 1 << 40))
        if mode == "r+b":
            return _Descriptor(self._file(name))
        self._faults.touch_disk()
        if mode == "ab" and name in self._disk.names:
            return _Writer(self._faults, self._file(name), self._file(name).size())
        assert mode in ("wb", "ab"), mode
        with self._now():
            if name in self._disk.names:
                self._disk.unlink(name)
            file = PageFile(self._disk, b"")
            self._disk.add(name, file)
        return _Writer(self._faults, file, 0)

    def write_back(self) -> None:
        """Simulate kernel writeback of old data and directory changes. Call it periodically."""
        now = self._disk.now()
        self._disk.write_back(now - DATA_DURABLE_AFTER_US, now - NAMES_DURABLE_AFTER_US)

    def _exists(self, name: str) -> bool:
        return name in self._disk.names

    def _file(self, name: str) -> PageFile:
        file = self._disk.names.get(name)
        if file is None:
            raise FileNotFoundError(name)
        assert isinstance(file, PageFile)
        return file

    def _rename(self, old: str, new: str) -> None:
        self._faults.touch_disk()
        with self._now():
            if new in self._disk.names:
                self._file(old).settle_data()
            self._disk.rename(old, new)

    @contextmanager
    def _now(self) -> Iterator[None]:
        """Run disk operations without spending virtual time, as for calls that only touch the page cache."""
        self._disk.cursor = self._disk.now()
        yield
        self._disk.cursor = self._disk.now()


def _gzip_file(fileobj: Any, mode: str = "rb") -> gzip.GzipFile:
    """Open a `GzipFile` without a timestamp in its header, so that runs are deterministic."""
    return gzip.GzipFile(fileobj=fileobj, mode=mode, compresslevel=1, mtime=0)
