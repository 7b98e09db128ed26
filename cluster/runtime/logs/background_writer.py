"""Write log lines on a thread, so that a full pipe or a hung disk never blocks the event loop.

Lines are written in order. While the destination is blocked they wait in a bounded queue. Further lines are
dropped and counted, and their number is reported once the queue is empty again.
"""

import atexit
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final
from weakref import WeakSet

QUEUED_BYTES_MAX: Final = 4 << 20
FLUSH_S: Final = 1.0
EXIT_FLUSH_S: Final = 5.0


class BackgroundWriter:
    """A queue of texts for one destination. Its thread calls `write(text)` for each, and `on_dropped(count)`
    after texts were dropped. Neither may raise. Thread-safe."""

    def __init__(self, write: Callable[[str], None], on_dropped: Callable[[int], None]) -> None:
        self._write = write
        self._on_dropped = on_dropped
        self._changed = threading.Condition()
        self._queue: deque[str] = deque()  # the first text is being written
        self._queued_bytes = self._dropped = 0
        self._added = self._written = 0  # numbers of texts
        self._thread: threading.Thread | None = None
        _WRITERS.add(self)

    @property
    def is_empty(self) -> bool:
        return not self._queue

    def add(self, text: str) -> None:
        """Queue `text`, or drop it if the queue is full. Never waits for the destination."""
        with self._changed:
            if self._queued_bytes >= QUEUED_BYTES_MAX:
                self._dropped += 1
                return
            self._queue.append(text)
            self._queued_bytes += len(text)
            self._added += 1
            self._changed.notify_all()
            if self._thread is None or not self._thread.is_alive():
                self._thread = threading.Thread(target=self._run, name="log writer", daemon=True)
                with suppress(RuntimeError):  # no thread can start now, and the next text tries again
                    self._thread.start()

    def flush(self, timeout_s: float) -> None:
        """Wait until the texts that were added so far are written, but at most for `timeout_s`."""
        with self._changed:
            added = self._added
            self._changed.wait_for(lambda: self._written >= added, timeout_s)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._queue)
                text = self._queue[0]
            self._write(text)
            with self._changed:
                dropped = self._dropped if len(self._queue) == 1 else 0
                self._dropped -= dropped
                self._queued_bytes -= len(self._queue.popleft())
                self._written += 1
                self._changed.notify_all()
            if dropped:
                self._on_dropped(dropped)


_WRITERS: Final[WeakSet[BackgroundWriter]] = WeakSet()


def flush_writers(writers: Iterable[BackgroundWriter] = _WRITERS, timeout_s: float = FLUSH_S) -> None:
    """Wait until `writers`, by default all of this process, have written their queued texts, but at most for
    `timeout_s` in all."""
    until = time.monotonic() + timeout_s
    for writer in list(writers):
        writer.flush(max(0.0, until - time.monotonic()))


atexit.register(flush_writers, timeout_s=EXIT_FLUSH_S)
