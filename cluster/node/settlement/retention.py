"""Keeps recent completion records from being compacted, because a forwarder may still ask for them.

Every member does that, since any may become the primary. The limits for the log's other readers apply
(shard/snapshot/manager.py), and a full disk takes precedence.
"""

from collections import deque
from typing import Final, NamedTuple

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.settlement.record_search import SEARCH_BYTES_MAX, is_exempt
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.types import Term

RETENTION_US: Final = 60_000_000  # twice a forwarder's wait for an answer


class _Sample(NamedTuple):
    at_us: int
    point: StreamPoint
    payload_bytes: int  # of the effects and records up to `point` that count for the limit of a search
    record_count: int  # of the entries with completion records up to `point`


class RecordRetention(Part):
    """The positions that the committed log has had lately."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._samples: deque[_Sample] = deque()
        self._record_count = self._exempt_bytes = 0

    def on_records(self, body: bytes) -> None:
        """Count a committed entry with completion records. A search reads its `body` from the log."""
        self._record_count += 1
        self._exempt_bytes += len(body) * is_exempt(body)

    @property
    def _payload_bytes(self) -> int:
        return self._context.replica.stream.payload_bytes - self._exempt_bytes

    def on_start(self) -> None:
        self._samples.clear()
        self.on_slow_tick(self._context.host.now_us())

    def on_slow_tick(self, now_us: int) -> None:
        stream = self._context.replica.stream
        point = StreamPoint(stream.index, Term(0), stream.offset, stream.crc)  # compaction ignores the term
        self._samples.append(_Sample(now_us, point, self._payload_bytes, self._record_count))
        while self._samples[0].at_us < now_us - RETENTION_US:
            self._samples.popleft()

    def positions(self) -> list[StreamPoint]:
        """Return the recent positions that a completion record follows, as far back as a search reads."""
        snapshots = self._context.snapshots
        if snapshots is not None and snapshots.needs_room:
            return []
        return [
            point
            for _, point, payload_bytes, record_count in self._samples
            if record_count < self._record_count and self._payload_bytes - payload_bytes <= SEARCH_BYTES_MAX
        ]
