"""Compares the offsets that a source reports with the committed position."""

from collections import deque
from functools import partial
from typing import Final, NamedTuple

from azimuth.cluster.migration.link import Link
from azimuth.cluster.migration.record import Position
from azimuth.cluster.types import Clock

ASK_INTERVAL_US: Final = 500_000
_SAMPLES_MAX: Final = 1_000


class _Sample(NamedTuple):
    number: int  # of the request
    asked_us: int
    replication_id: str
    offset: int


class Lag:
    """The answers of one source to requests for its offset. Requests are numbered from 1."""

    def __init__(self, clock: Clock) -> None:
        self.requests = 0
        self.reached_request = 0  # the newest request whose answer is known to be committed
        self.source_offset: int | None = None
        self._clock = clock
        self._next_us = 0
        self._samples: deque[_Sample] = deque()  # answers that are not committed yet

    def ask_soon(self) -> int:
        """Make the next `poll` send a request, and return its number."""
        self._next_us = 0
        return self.requests + 1

    def forget(self) -> None:
        """Discard the answers of a link that has ended. The next link may lead to another server."""
        self._samples.clear()
        self.source_offset = None
        self._next_us = 0

    def poll(self, link: Link) -> None:
        """Send a request on `link` if one is due."""
        now_us = self._clock.now_us()
        if now_us >= self._next_us:
            self._next_us = now_us + ASK_INTERVAL_US
            self.requests += 1
            link.ask_offset(partial(self._on_offset, self.requests, now_us))

    def _on_offset(self, number: int, asked_us: int, replication_id: str, offset: int) -> None:
        if len(self._samples) == _SAMPLES_MAX:
            self._samples.pop()
        self._samples.append(_Sample(number, asked_us, replication_id, offset))
        self.source_offset = offset

    def compare(self, committed: Position, replication_id: str) -> None:
        """Record which answers the position `committed` covers. `replication_id` is the id of the link's
        stream. Answers with another id come from another server, and are discarded."""
        samples = self._samples
        while samples:
            sample = samples[0]
            if sample.replication_id == replication_id:
                if committed.replication_id != replication_id or committed.offset < sample.offset:
                    return
                self.reached_request = max(self.reached_request, sample.number)
            samples.popleft()

    @property
    def lag_ms(self) -> int | None:
        """How long the shard has been known to lack a write of the source, or None without an answer."""
        if self.source_offset is None:
            return None
        return (self._clock.now_us() - self._samples[0].asked_us) // 1000 if self._samples else 0
