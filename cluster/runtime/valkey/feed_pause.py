"""Holds back the effects for a replica's engine for a moment, so that it can be read at an exact offset."""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.types import Offset

HELD_BYTES_MAX: Final = 16 << 20  # beyond this the pause ends: replication matters more than the reader


class FeedPause:
    """A pause in the replication stream into an engine, which lets the engine be read at an exact offset.
    Data is buffered until `feed_up_to` releases part of it, or `end` releases all of it."""

    def __init__(self, offset: Offset, write: Callable[[bytes], None]) -> None:
        """Start a pause in replication into the engine. `offset` is the replication offset sent so far.
        `write(data)` sends data to the engine."""
        self.is_active = True
        self._written = self._limit = offset
        self._write = write
        self._held = bytearray()

    def feed(self, data: bytes | memoryview) -> None:
        self._held += data
        self._write_up_to_limit()
        if len(self._held) > HELD_BYTES_MAX:
            self.end()

    def feed_up_to(self, offset: Offset) -> None:
        """Let paused replication into the engine advance to `offset`. Buffered data is sent now, and missing
        data is sent when it arrives."""
        self._limit = max(self._limit, offset)
        self._write_up_to_limit()

    def _write_up_to_limit(self) -> None:
        if data := bytes(self._held[: self._limit - self._written]):
            del self._held[: len(data)]
            self._written = Offset(self._written + len(data))
            self._write(data)

    def end(self) -> None:
        """End the pause and send all buffered data to the engine. Idempotent."""
        held, self._held, self.is_active = self._held, bytearray(), False
        if held:
            self._write(bytes(held))

    def discard(self) -> None:
        """End the pause and drop the buffered data. Use this when replication into the engine restarts from
        another offset."""
        self._held.clear()
        self.end()
