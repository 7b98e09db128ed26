"""Decides when a client that does not read its replies is disconnected.

The size of the unsent replies cannot decide that alone: a client that reads may ask for a reply of any size.
"""

from typing import Final, NamedTuple

UNREAD_BYTES_MAX: Final = 256 << 20  # more is kept only for a client that reads
STALL_US_MAX: Final = 10_000_000
GROWING_STALL_US_MAX: Final = 1_000_000  # while further replies arrive


class SendProgress(NamedTuple):
    """The numbers of bytes that have been sent, and that still wait to be sent, on one client connection."""

    sent: int  # since the connection was opened
    unsent: int


class UnreadReplies:
    """A tracker that decides when to disconnect a client whose output buffer is full and that has stopped
    reading."""

    def __init__(self, progress: SendProgress, now_us: int) -> None:
        self._progress = progress
        self._read_us = now_us  # when the client was last seen to read

    def update(self, progress: SendProgress, now_us: int) -> bool:
        """Record how much output has been sent to the client. Returns False if the client must be
        disconnected, because too much is unsent and it has not read for too long."""
        before, self._progress = self._progress, progress
        if progress.sent > before.sent:
            self._read_us = now_us
        stall_us_max = GROWING_STALL_US_MAX if progress.unsent > before.unsent else STALL_US_MAX
        return progress.unsent <= UNREAD_BYTES_MAX or now_us - self._read_us < stall_us_max
