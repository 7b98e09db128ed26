"""Holds back the effects for a replica's engine for a moment, so that it can be read at an exact offset."""

from collections import deque
from collections.abc import Callable
from typing import Final

from azimuth.cluster.types import Offset

HELD_BYTES_MAX: Final = 16 << 20  # beyond this the pause ends: replication matters more than the reader


class FeedPause:
    """A pause in the replication stream into an engine, which lets the engine be read at an exact offset.
    Data is buffered until `feed_up_to` releases part of it, or `end` releases all of it. The data is never
    copied, because it may be a large log entry."""

    def __init__(self, offset: Offset, write: Callable[[bytes | memoryview], None]) -> None:
        """Start a pause in replication into the engine. `offset` is the replication offset sent so far.
        `write(data)` sends data to the engine."""
        self.is_active = True
        self._received = self._written = self._limit = offset
        self._write = write
        self._held: deque[bytes | memoryview] = deque()

    def feed(self, data: bytes | memoryview) -> None:
        self._held.append(data)
        self._received = Offset(self._received + len(data))
        self._write_up_to(self._limit)
        if self._received - self._written > HELD_BYTES_MAX:
            self.end()

    def feed_up_to(self, offset: Offset) -> None:
        """Let paused replication into the engine advance to `offset`. Buffered data is sent now, and missing
        data is sent when it arrives."""
        self._limit = max(self._limit, offset)
        self._write_up_to(self._limit)

    def _write_up_to(self, offset: Offset) -> None:
        while self._held and (size := offset - self._written) > 0:
            data = self._held.popleft()
            if len(data) > size:
                self._held.appendleft(memoryview(data)[size:])
                data = memoryview(data)[:size]
            self._written = Offset(self._written + len(data))
            self._write(data)

    def end(self) -> None:
        """End the pause and send all buffered data to the engine. Idempotent."""
        self.is_active = False
        self._write_up_to(self._received)

    def discard(self) -> None:
        """End the pause and drop the buffered data. Use this when replication into the engine restarts from
        another offset."""
        self._held.clear()
        self.end()
