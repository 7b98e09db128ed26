"""A worker thread that runs operations on the snapshot directory in the order in which they are submitted."""

import threading
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from typing import Any

from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.node.data_directory.files import LockedDirectory
from azimuth.cluster.wal.encrypted_files import EncryptedDirectory
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.format import Directory

CLOSE_TIMEOUT_S = 10.0  # verifying a large file is slow, and the result is no longer needed
_Work = tuple[Callable[[Directory], Any], Callable[[Any], None]]


class SnapshotWorker:
    """A worker thread that runs file operations on the snapshot directory in order. Implements
    `SnapshotFiles`.

    Results reach the event loop through `call_soon_threadsafe`. An OSError or SnapshotInvalid is delivered as
    the operation's result. Any other exception is a bug and is raised on the loop. If `keys` is given, the
    files are encrypted. The directory is closed when the thread stops.
    """

    def __init__(
        self, directory: LockedDirectory, call_soon_threadsafe: Callable[..., object], keys: FileKeys | None
    ) -> None:
        self._directory = directory
        self._view: Directory = directory if keys is None else EncryptedDirectory(directory, keys)
        self._call_soon = call_soon_threadsafe
        self._queue: SimpleQueue[_Work | None] = SimpleQueue()
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="snapshots", daemon=True)
        self._thread.start()

    def run[T](self, work: Callable[[Directory], T], on_done: Callable[[T | Exception], None]) -> None:
        if not self._closed:
            self._queue.put((work, on_done))

    def close(self) -> None:
        """Finish the running operation, drop the queued operations, and suppress all callbacks.
        Idempotent."""
        if not self._closed:
            self._closed = True
            self._queue.put(None)
            self._thread.join(CLOSE_TIMEOUT_S)

    def _run(self) -> None:
        try:
            while (item := self._queue.get()) is not None and not self._closed:
                self._do(*item)
        finally:
            self._directory.close()

    def _do(self, work: Callable[[Directory], Any], on_done: Callable[[Any], None]) -> None:
        result: Any
        try:
            result = work(self._view)
        except (OSError, SnapshotInvalid) as error:
            result = error
        except BaseException as error:
            self._post(_raise, error)
            return
        self._post(on_done, result)

    def _post(self, on_done: Callable[[Any], None], result: Any) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._call_soon(self._deliver, on_done, result)

    def _deliver(self, on_done: Callable[[Any], None], result: Any) -> None:
        if not self._closed:
            on_done(result)


def _raise(error: BaseException) -> None:
    raise error
