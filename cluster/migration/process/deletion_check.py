"""Holds back the deletions in the stream of a stock cluster until they are known not to be a resharding.

A server that gives away a slot logs DEL or UNLINK for each moved key, exactly as for a client's command.
Applying those would delete keys that no client has deleted. A poll of the server's slots that succeeds after
the deletion was executed shows that it was not part of a move.
"""

import asyncio
import re
from collections.abc import Callable
from typing import Final

from azimuth.cluster.migration.process.connection import SourceError

INTERVAL_S: Final = 0.05  # between two polls for deletions, to limit the load on the source
_DELETION: Final = re.compile(rb"\n(?:DEL|UNLINK)\r")  # MIGRATE writes capitals; a value may match too
_OVERLAP_BYTES: Final = len(b"\nUNLINK")


class DeletionCheck:
    """The offset up to which one link's stream is known to have no deletion of a moved key."""

    def __init__(self, request_poll: Callable[[], None]) -> None:
        self._request_poll = request_poll
        self._checked_offset = 0
        self._tail = b""
        self._next_poll_at = 0.0
        self._polled = asyncio.Event()
        self._error: SourceError | None = None

    async def wait(self, data: bytes, end_offset: int) -> None:
        """Wait until the next bytes of the stream, which end at `end_offset`, may be applied. Raises
        SourceError if the source cannot be polled."""
        joined = self._tail + data
        self._tail = joined[-_OVERLAP_BYTES:]
        if end_offset <= self._checked_offset or not _DELETION.search(joined):
            return
        loop = asyncio.get_running_loop()
        while self._checked_offset < end_offset:
            await asyncio.sleep(max(0.0, self._next_poll_at - loop.time()))
            self._next_poll_at = loop.time() + INTERVAL_S
            self._polled.clear()
            self._request_poll()
            await self._polled.wait()
            if self._error is not None:
                raise self._error

    def on_slots_unchanged(self, offset: int) -> None:
        """Record that the source still had its slots after its stream had reached `offset`."""
        self._checked_offset, self._error = offset, None
        self._polled.set()

    def on_poll_failed(self, error: SourceError) -> None:
        self._error = error
        self._polled.set()
