"""Holds back the effects for a replica's engine for a moment, so that it can be read at an exact offset."""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.types import Offset

HELD_BYTES_MAX: Final = 16 << 20  # beyond this the pause ends: replication matters more than the reader


class FeedPause:
    """A buffer that passes effects on to `write` up to a limit, at first none, and holds the rest until
    `end`."""

    def __init__(self, offset: Offset, write: Callable[[bytes], None]) -> None:
        """Start the pause at `offset`, the end of the effects written so far."""
        self.is_active = True
        self._written = self._limit = offset
        self._write = write
        self._held = bytearray()

    def feed(self, data: bytes) -> None:
        self._held += data
        self._write_up_to_limit()
        if len(self._held) > HELD_BYTES_MAX:
            self.end()

    def feed_up_to(self, offset: Offset) -> None:
        """Let the engine have all effects before `offset`, those that are held and those still to come."""
        self._limit = max(self._limit, offset)
        self._write_up_to_limit()

    def _write_up_to_limit(self) -> None:
        if data := bytes(self._held[: self._limit - self._written]):
            del self._held[: len(data)]
            self._written = Offset(self._written + len(data))
            self._write(data)

    def end(self) -> None:
        """Write everything that is held. Idempotent."""
        held, self._held, self.is_active = self._held, bytearray(), False
        if held:
            self._write(bytes(held))

    def discard(self) -> None:
        """End the pause without writing: the feed starts again from another offset."""
        self._held.clear()
        self.end()
