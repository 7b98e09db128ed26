"""Decides when a client that does not read its replies is disconnected.

The size of the unsent replies cannot decide that alone: a client that reads may ask for a reply of any size.
"""

from typing import Final, NamedTuple

UNREAD_BYTES_MAX: Final = 256 << 20  # more is kept only for a client that reads
STALL_US_MAX: Final = 10_000_000
GROWING_STALL_US_MAX: Final = 1_000_000  # while further replies arrive


class SendProgress(NamedTuple):
    """The output of one connection, in bytes."""

    sent: int  # since the connection was opened
    unsent: int


class UnreadReplies:
    """The progress of one client, from the moment at which its output buffer filled up."""

    def __init__(self, progress: SendProgress, now_us: int) -> None:
        self._progress = progress
        self._read_us = now_us  # when the client was last seen to read

    def update(self, progress: SendProgress, now_us: int) -> bool:
        """Record the current progress. Returns False if the client has to be disconnected."""
        before, self._progress = self._progress, progress
        if progress.sent > before.sent:
            self._read_us = now_us
        stall_us_max = GROWING_STALL_US_MAX if progress.unsent > before.unsent else STALL_US_MAX
        return progress.unsent <= UNREAD_BYTES_MAX or now_us - self._read_us < stall_us_max
