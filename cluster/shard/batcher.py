"""Cuts the primary's effect stream into log entries, only where a command ends.

The tap delivers bytes cut anywhere; the boundaries come from the `ROLE` that follows every batch of
commands, on another connection, so either may arrive first. An entry is proposed up to the newest boundary
whose bytes have all arrived. So a transaction is never split over two entries, and a replica never holds
half of one. Where two boundaries are far apart, `EffectScanner` finds more between them. So the limit on an
entry applies to one command, script or transaction, however many of them the engine executes in a row.

Group commit: while an entry is on its way, everything that arrives gathers for the next one, unless that has
grown to `gather_bytes`: then it goes at once, up to `inflight_max` entries behind each other. What an entry
costs (a frame to each peer, an ack from each, a sync on each) is far more than what its bytes cost, so few
and large ones win. For the same reason the first commands of a round wait a moment for the others: clients
whose replies have just left come back together. An entry is held back, about a millisecond at most, while
it is smaller than three quarters of what was on its way or gathered at recent commits. A single client
never waits: it brings as much as it did before.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

from azimuth.cluster.shard.effect_scanner import EffectScanner
from azimuth.cluster.shard.engine_version import UNKNOWN
from azimuth.cluster.shard.stream import encode_effects, extend_crc
from azimuth.cluster.types import Index, Offset, Term

# More than one command may carry, less than one message between nodes: what is proposed must arrive.
ENTRY_BYTES_MAX = 72 << 20
SCAN_BYTES_MIN = 16 << 20  # between two boundaries; more than a batch with the largest usual command
INFLIGHT_BYTES_MAX = 16 << 20  # no further entry is proposed while so much is not committed
HANDOFF_BYTES_MAX = 2 << 20  # of effects that are not proposed; the borrower would return more at once


class StreamEnd(NamedTuple):
    """The stream's end, where a borrower continues to cut it."""

    proposed: Offset
    crc: int  # of all before
    major_minor: bytes
    effects: bytes  # that are not proposed
    boundary: Offset  # the newest that is known; it may be in front of `proposed`


class EffectBatcher:
    """Owns the uncommitted end of the stream: proposed-but-uncommitted entries and bytes not proposed yet.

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
        """`hold` asks the caller to call `flush` a moment later (about a millisecond); None: never hold.
        `hand_off` hears when nothing is under way and an entry is due. True: it has lent the stream's end
        away, or is about to; no entry then, until the next commit or tick. `request_scan` asks the caller to
        call `scan` in a later turn of the event loop."""
        self._propose = propose
        self._hand_off = hand_off
        self.is_handed_off = False
        self._inflight_max = inflight_max
        self.gather_bytes = gather_bytes
        self._hold = hold
        self._holding = self._flushing = False
        self._usual_bytes = 0  # the most that was on its way or gathered at a recent commit; fades
        self._committed = Offset(0)
        self.major_minor = UNKNOWN  # of the engine whose effects these are
        self._entry_bytes_target = min(entry_bytes_target, entry_bytes_max)
        self._entry_bytes_max = entry_bytes_max
        self.oversized = False  # one unit is too large for an entry: nothing more is proposed
        self._request_scan = request_scan
        self._scanner: EffectScanner | None = None
        self._scanned = Offset(0)  # up to here, `_boundaries` has all that a scan finds
        self._chunks: deque[bytes] = deque()
        self._boundaries: deque[Offset] = deque()
        self.proposed = Offset(0)
        self.tapped = Offset(0)
        self.crc = 0
        # Proposed, not yet committed, with its end.
        self.inflight: deque[tuple[Index, Term, Offset]] = deque()

    def reset(self, offset: Offset, crc: int) -> None:
        """Start over at `offset`: the engine has been promoted there and holds nothing beyond."""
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
        """Everything that the engine did is committed, as far as the tap knows."""
        return not self.is_handed_off and not self.inflight and self.tapped == self.proposed

    @property
    def can_hand_off(self) -> bool:
        """Return whether the stream's end may be lent. A borrower keeps only the newest boundary."""
        return self.tapped - self.proposed <= min(HANDOFF_BYTES_MAX, self._entry_bytes_max)

    @property
    def wants_boundary(self) -> bool:
        """Effects have come that no client's batch accounts for (an expiry): a lane must ask for the
        offset."""
        return not self.is_handed_off and self.tapped > (
            self._boundaries[-1] if self._boundaries else self.proposed
        )

    def on_effects(self, data: bytes, term: Term) -> None:
        self._chunks.append(data)
        self.tapped = Offset(self.tapped + len(data))
        self.maybe_propose(term)

    def on_boundary(self, offset: Offset, term: Term) -> None:
        """Everything before `offset` is whole commands."""
        if offset > (self._boundaries[-1] if self._boundaries else self.proposed):
            self._boundaries.append(offset)
            self.maybe_propose(term)

    def on_committed(self, end: Offset, term: Term) -> None:
        inflight = self.inflight
        while inflight and inflight[0][2] <= end:
            inflight.popleft()
        # Clients whose replies leave now will be back, together with those that gathered meanwhile.
        self._usual_bytes = max(self.tapped - self._committed, self._usual_bytes * 7 // 8)
        self._committed = end
        self.maybe_propose(term)

    def maybe_propose(self, term: Term) -> bool:
        """Propose what is whole, if the window allows. True if an entry was proposed."""
        if not self._boundaries or len(self.inflight) >= self._inflight_max:
            return False
        if (
            self.oversized
            or self._scanner is not None
            or self.proposed - self._committed >= INFLIGHT_BYTES_MAX
        ):
            return False
        gathered_bytes = self._boundaries[-1] - self.proposed  # what is beyond has no answered ROLE yet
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
        """Until `resume` nothing is known here of what is executed and what is proposed."""
        assert not self.inflight
        boundary = self._boundaries[-1] if self._boundaries else Offset(0)
        end = StreamEnd(self.proposed, self.crc, self.major_minor, b"".join(self._chunks), boundary)
        self.reset(self.tapped, self.crc)
        self.is_handed_off = True
        return end

    def resume(self, end: StreamEnd, inflight: Iterable[tuple[Index, Term, Offset]]) -> None:
        """`inflight`: the entries that are not committed."""
        usual_bytes = self._usual_bytes
        self.reset(end.proposed, end.crc)
        self.is_handed_off, self._usual_bytes = False, usual_bytes
        self.inflight.extend(inflight)
        self._chunks.append(end.effects)
        self.tapped = Offset(end.proposed + len(end.effects))
        if end.boundary > end.proposed:
            self._boundaries.append(end.boundary)

    def _take(self, size: int) -> bytes:
        """The first so many bytes. What is behind them is not touched: it may be a long way to the disk."""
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
        """Is this the first part of a usual entry, its rest about to come? Then ask to be called again."""
        if self._flushing or self._hold is None or gathered_bytes * 4 >= self._usual_bytes * 3:
            return False
        if not self._holding:
            self._holding = True
            self._hold()
        return True

    def flush(self, term: Term) -> None:
        """The hold is over: propose what there is."""
        if self._holding:
            self._flushing = True
            self.maybe_propose(term)
            self._flushing = self._holding = False

    def _take_boundary(self) -> Offset | None:
        """The newest boundary whose bytes are here, but not far beyond the target size of an entry."""
        boundaries = self._boundaries
        end: Offset | None = None
        while boundaries and boundaries[0] <= self.tapped:
            if end is not None and boundaries[0] - self.proposed > self._entry_bytes_target:
                break
            end = boundaries.popleft()
        return end
