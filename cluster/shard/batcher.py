"""Groups the primary's effect stream into log entries that always end between two commands.

The tap delivers bytes that are split at arbitrary points. Command boundaries come from the `ROLE` that
follows every batch of commands on another connection, so either may arrive first. An entry is proposed up to
the newest boundary whose bytes have all arrived. A transaction is therefore never split over two entries, and
a replica never holds half of one. Where two boundaries are far apart, `EffectScanner` finds more between
them. So the size limit of an entry applies to a single command, script or transaction, however many the
engine executes in a row.

Group commit: while an entry is in flight, new effects accumulate for the next entry. Once they reach
`gather_bytes` they are proposed at once, with up to `inflight_max` entries in flight. The fixed cost of an
entry (a frame, a sync and an ack per peer) far exceeds the cost of its bytes, so a few large entries are
faster. Clients whose replies were just released tend to send their next commands together. An entry is
therefore delayed, by about a millisecond at most, while it is smaller than three quarters of the bytes that
were uncommitted at recent commits. A single client never waits, because it sends as much as it did before.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

from azimuth.cluster.shard.effect_scanner import EffectScanner
from azimuth.cluster.shard.engine_version import UNKNOWN
from azimuth.cluster.shard.stream import encode_effects, extend_crc
from azimuth.cluster.types import Index, Offset, Term

# Larger than the largest command, but smaller than the limit of a peer message, so every entry can be sent.
ENTRY_BYTES_MAX = 72 << 20
SCAN_BYTES_MIN = 16 << 20  # scan boundaries further apart than this; a batch of ordinary commands is smaller
INFLIGHT_BYTES_MAX = 16 << 20  # no further entry is proposed while this much is uncommitted
HANDOFF_BYTES_MAX = 2 << 20  # limit on unproposed effects; with more, the native path would hand back at once


class StreamEnd(NamedTuple):
    """The unproposed end of the effect stream, as passed to and from the native path."""

    proposed: Offset
    crc: int  # checksum of the stream before `proposed`
    major_minor: bytes
    effects: bytes  # effects that are not proposed yet
    boundary: Offset  # newest known command boundary; may be less than `proposed`


class EffectBatcher:
    """The uncommitted end of the effect stream: entries in flight, and bytes that are not proposed yet.

    Invariants: committed ≤ proposed ≤ tapped; boundaries are strictly increasing and beyond `proposed`.
    """

    def __init__(
        self,
        propose: Callable[[bytes], Index | None],
        *,
        inflight_max: int = 8,
        gather_bytes: int = 32 << 10,
        entry_bytes_target: int = 1 << 20,
        entry_bytes_max: int = ENTRY_BYTES_MAX,
        hold: Callable[[], None] | None = None,
        hand_off: Callable[[], bool] | None = None,
        request_scan: Callable[[], None] = lambda: None,
    ) -> None:
        """Create a batcher that submits entries through `propose`.

        `hold` asks the caller to call `flush` in about a millisecond; if it is None, entries are never
        delayed. `hand_off` is called when an entry is due and none is in flight. It returns True if the
        stream is or will be handed off to the native path, and then nothing is proposed until the next commit
        or tick. `request_scan` asks the caller to call `scan` in a later turn of the event loop.
        """
        self._propose = propose
        self._hand_off = hand_off
        self.is_handed_off = False
        self._inflight_max = inflight_max
        self.gather_bytes = gather_bytes
        self._hold = hold
        self._holding = self._flushing = False
        self._usual_bytes = 0  # decaying maximum of the uncommitted bytes at recent commits
        self._committed = Offset(0)
        self.major_minor = UNKNOWN  # version of the engine that produces the effects
        self._entry_bytes_target = min(entry_bytes_target, entry_bytes_max)
        self._entry_bytes_max = entry_bytes_max
        self.oversized = False  # one atomic unit is too large for an entry, so proposing has stopped
        self._request_scan = request_scan
        self._scanner: EffectScanner | None = None
        self._scanned = Offset(0)  # the stream has been scanned for boundaries up to this offset
        self._chunks: deque[bytes] = deque()
        self._boundaries: deque[Offset] = deque()
        self.proposed = Offset(0)
        self.tapped = Offset(0)
        self.crc = 0
        # Entries that are proposed but not committed, as (index, term, end offset).
        self.inflight: deque[tuple[Index, Term, Offset]] = deque()

    def reset(self, offset: Offset, crc: int) -> None:
        """Discard all state and continue at `offset`, which must be the end of the engine's stream."""
        self._chunks.clear()
        self._boundaries.clear()
        self.oversized = False
        self._scanner = None
        self._holding = False
        self._usual_bytes = 0
        self.inflight.clear()
        self.proposed = self.tapped = self._committed = self._scanned = offset
        self.crc = crc

    @property
    def idle(self) -> bool:
        """Whether all effects that the tap has delivered are committed."""
        return not self.is_handed_off and not self.inflight and self.tapped == self.proposed

    @property
    def can_hand_off(self) -> bool:
        """Whether the unproposed effects are small enough for the native path, which keeps only the newest
        boundary."""
        return self.tapped - self.proposed <= min(HANDOFF_BYTES_MAX, self._entry_bytes_max)

    @property
    def wants_boundary(self) -> bool:
        """Whether effects beyond the last known boundary have arrived, for example from an expiry. A lane
        must then ask the engine for its offset."""
        return not self.is_handed_off and self.tapped > (
            self._boundaries[-1] if self._boundaries else self.proposed
        )

    def on_effects(self, data: bytes, term: Term) -> None:
        self._chunks.append(data)
        self.tapped = Offset(self.tapped + len(data))
        self.maybe_propose(term)

    def on_boundary(self, offset: Offset, term: Term) -> None:
        """Record that a command ends at `offset`, and propose an entry if one is due."""
        if offset > (self._boundaries[-1] if self._boundaries else self.proposed):
            self._boundaries.append(offset)
            self.maybe_propose(term)

    def on_committed(self, end: Offset, term: Term) -> None:
        inflight = self.inflight
        while inflight and inflight[0][2] <= end:
            inflight.popleft()
        # The clients that get their replies now will send again, together with those that arrived meanwhile.
        self._usual_bytes = max(self.tapped - self._committed, self._usual_bytes * 7 // 8)
        self._committed = end
        self.maybe_propose(term)

    def maybe_propose(self, term: Term) -> bool:
        """Propose complete commands as one entry if the in-flight limits allow it. Return whether an entry
        was proposed."""
        if not self._boundaries or len(self.inflight) >= self._inflight_max:
            return False
        if (
            self.oversized
            or self._scanner is not None
            or self.proposed - self._committed >= INFLIGHT_BYTES_MAX
        ):
            return False
        gathered_bytes = self._boundaries[-1] - self.proposed  # later bytes have no ROLE reply yet
        if gathered_bytes < self.gather_bytes and (self.inflight or self._hold_for_more(gathered_bytes)):
            return False
        if not self.inflight and self._hand_off is not None and self._hand_off():
            return False
        self._holding = False
        end = self._take_boundary()
        if end is None:
            return False
        if end > self._scanned and end - self.proposed > min(SCAN_BYTES_MIN, self._entry_bytes_max):
            self._boundaries.appendleft(end)
            self._scanner = EffectScanner(self._chunks, self.proposed, end, self._entry_bytes_target)
            self._request_scan()
            return False
        data = self._take(end - self.proposed)
        index = self._propose(encode_effects(self.proposed, self.crc, data, self.major_minor))
        if index is None:
            self._boundaries.appendleft(end)
            self._chunks.appendleft(data)
            return False
        self.crc = extend_crc(self.crc, data)
        self.proposed = end
        self.inflight.append((index, term, end))
        return True

    def scan(self, term: Term) -> None:
        """Continue the search for boundaries in a long run of effects.

        If one unit of the run is too large, none of the run is proposed. Every command that was sent after
        the run's first boundary is then certain to be undone, and its client can get a definite error.
        """
        scanner = self._scanner
        if scanner is None:
            return
        if not scanner.step():
            self._request_scan()
            return
        self._scanner, self._scanned = None, scanner.end
        self.oversized = scanner.largest_unit_bytes > self._entry_bytes_max
        self._boundaries.extendleft(reversed(scanner.boundaries))
        self.maybe_propose(term)

    def hand_off(self) -> StreamEnd:
        """Give up the unproposed end of the stream to the native path. The batcher tracks nothing until
        `resume`."""
        assert not self.inflight
        boundary = self._boundaries[-1] if self._boundaries else Offset(0)
        end = StreamEnd(self.proposed, self.crc, self.major_minor, b"".join(self._chunks), boundary)
        self.reset(self.tapped, self.crc)
        self.is_handed_off = True
        return end

    def resume(self, end: StreamEnd, inflight: Iterable[tuple[Index, Term, Offset]]) -> None:
        """Take the end of the stream back from the native path. `inflight` lists the uncommitted entries."""
        usual_bytes = self._usual_bytes
        self.reset(end.proposed, end.crc)
        self.is_handed_off, self._usual_bytes = False, usual_bytes
        self.inflight.extend(inflight)
        self._chunks.append(end.effects)
        self.tapped = Offset(end.proposed + len(end.effects))
        if end.boundary > end.proposed:
            self._boundaries.append(end.boundary)

    def _take(self, size: int) -> bytes:
        """Remove and return the first `size` bytes. The remaining chunks may be large, so they are not
        joined."""
        chunks, parts = self._chunks, []
        while size:
            chunk = chunks.popleft()
            if len(chunk) > size:
                chunks.appendleft(chunk[size:])
                chunk = chunk[:size]
            parts.append(chunk)
            size -= len(chunk)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def _hold_for_more(self, gathered_bytes: int) -> bool:
        """Return whether to delay an entry that is much smaller than recent ones. If so, schedule a
        `flush`."""
        if self._flushing or self._hold is None or gathered_bytes * 4 >= self._usual_bytes * 3:
            return False
        if not self._holding:
            self._holding = True
            self._hold()
        return True

    def flush(self, term: Term) -> None:
        """End the delay of a held entry and propose the complete commands that have arrived."""
        if self._holding:
            self._flushing = True
            self.maybe_propose(term)
            self._flushing = self._holding = False

    def _take_boundary(self) -> Offset | None:
        """Remove and return the newest boundary whose bytes have arrived and fit the target size of an entry.

        The first boundary is taken whatever its distance. Returns None if its bytes have not all arrived.
        """
        boundaries = self._boundaries
        end: Offset | None = None
        while boundaries and boundaries[0] <= self.tapped:
            if end is not None and boundaries[0] - self.proposed > self._entry_bytes_target:
                break
            end = boundaries.popleft()
        return end
