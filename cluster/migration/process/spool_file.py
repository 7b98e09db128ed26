"""The runtime's implementation of `SpoolFile` (migration/link.py)."""

import asyncio
import errno
import os
import secrets
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import IO, Final

import msgpack

from azimuth.cluster.migration.link import CopyCommand
from azimuth.cluster.wal.encryption import KEY_BYTES, Altered, Cipher

_WORKER: Final = ThreadPoolExecutor(1, thread_name_prefix="copy-spool")  # one, so that calls keep their order


class TemporarySpoolFile:
    """A file without a name, which disappears with the process. It is encrypted with a key that is only in
    memory, which also detects damage."""

    def __init__(self, directory: Path, spare_bytes: Callable[[], int]) -> None:
        """`spare_bytes` returns how much of the disk the log and the snapshots do not need."""
        self._directory = directory
        self._spare_bytes = spare_bytes
        self._cipher = Cipher(secrets.token_bytes(KEY_BYTES), secrets.token_bytes)
        self._file: IO[bytes] | None = None
        self._blocks: list[tuple[int, int]] = []  # the position and size of each batch

    def append(self, commands: Sequence[CopyCommand], on_done: Callable[[OSError | None], None]) -> None:
        _run(partial(self._append, commands), on_done)

    def read(self, number: int, on_done: Callable[[Sequence[CopyCommand] | OSError], None]) -> None:
        _run(partial(self._read, number), on_done)

    def close(self) -> None:
        _WORKER.submit(lambda: self._file and self._file.close())

    def _append(self, commands: Sequence[CopyCommand]) -> None:
        self._file = self._file or tempfile.TemporaryFile(dir=self._directory)  # noqa: SIM115  # see `close`
        position = self._file.tell()
        block = self._cipher.encrypt(position, msgpack.packb(commands))
        if len(block) > self._spare_bytes():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._file.write(block)
        self._file.flush()
        self._blocks.append((position, len(block)))

    def _read(self, number: int) -> Sequence[CopyCommand]:
        assert self._file is not None
        position, size = self._blocks[number]
        try:
            data = self._cipher.open(position, os.pread(self._file.fileno(), size, position))
        except Altered:
            raise OSError(errno.EIO, "The file is damaged") from None
        return [CopyCommand(*fields) for fields in msgpack.unpackb(data)]


def _run[T](work: Callable[[], T], on_done: Callable[[T | OSError], None]) -> None:
    def finish(future: asyncio.Future[T]) -> None:
        error = future.exception()
        on_done(error if isinstance(error, OSError) else future.result())

    asyncio.get_running_loop().run_in_executor(_WORKER, work).add_done_callback(finish)
