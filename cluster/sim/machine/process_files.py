"""Snapshot files on a simulated disk. They are stored beside the log, and their I/O takes time."""

import operator
from collections.abc import Callable
from functools import partial
from typing import Any

from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.node.data_directory.files import SNAPSHOTS_NAME
from azimuth.cluster.sim.kernel.data_files import Subdirectory
from azimuth.cluster.sim.kernel.disk import SimDisk
from azimuth.cluster.wal.encrypted_files import EncryptedDirectory
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.format import Directory

BESIDE = f"{SNAPSHOTS_NAME}/"


class ProcessFiles:
    """The snapshot files on a simulated disk. Both the node and its model engine access them through this
    object."""

    def __init__(
        self,
        disk: SimDisk,
        keys: FileKeys | None,
        block_bytes: int,
        kill_point: Callable[[str], None],
        when_disk_done: Callable[[Callable[[], object]], None],
    ) -> None:
        self._disk = disk
        self._kill_point = kill_point
        self._when_disk_done = when_disk_done
        self.deliver: Callable[..., None] = operator.call  # runs a callback; a checker may replace it
        self.directory: Directory = Subdirectory(disk, SNAPSHOTS_NAME)
        if keys is not None:
            # Transfer chunks are whole encryption blocks, as in production.
            self.directory = EncryptedDirectory(self.directory, keys, block_bytes)

    def run(self, work: Callable[[Directory], Any], on_done: Callable[[Any], None]) -> None:
        self._kill_point("snapshot")
        self._disk.begin()
        try:
            result = work(self.directory)
        except (OSError, SnapshotInvalid) as error:
            result = error
        if self._disk.misread_next and isinstance(result, bytes) and result:
            self._disk.misread_next = False
            result = bytes([result[0] ^ 1]) + result[1:]
        self._when_disk_done(partial(self.deliver, on_done, result))

    def read(self, name: str) -> bytes:
        file = self.directory.open(name)
        return file.read(0, file.size())

    def write(self, name: str, data: bytes) -> None:
        self._disk.begin()
        if name in self.directory.list():
            self.directory.unlink(name)
        self.directory.create(name, len(data)).write(0, data)
