"""The cache file of a node's log times (changes/log_times.py), which a thread writes without syncing."""

import os
import threading
from contextlib import suppress
from pathlib import Path
from queue import Full, Queue
from typing import Final

QUEUED_MAX: Final = 1024  # writes; more are dropped while the disk does not respond
CLOSE_TIMEOUT_S: Final = 1.0


class TimesFileWriter:
    """The implementation of `TimesFile` on a real disk."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._queue: Queue[tuple[int, bytes] | None] = Queue(QUEUED_MAX)
        self._thread = threading.Thread(target=self._run, name="log-times", daemon=True)
        self._thread.start()

    def read(self) -> bytes:
        with suppress(OSError):
            return self._path.read_bytes()
        return b""

    def write(self, position: int, data: bytes) -> None:
        with suppress(Full):
            self._queue.put_nowait((position, data))

    def close(self) -> None:
        """Finish the queued writes, unless the disk is slow."""
        with suppress(Full):
            self._queue.put_nowait(None)
            self._thread.join(CLOSE_TIMEOUT_S)

    def _run(self) -> None:
        while (item := self._queue.get()) is not None:
            with suppress(OSError):
                descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
                try:
                    os.pwrite(descriptor, item[1], item[0])
                finally:
                    os.close(descriptor)
