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
faster. With no entry in flight, effects are proposed at once. Only the native path also waits for writes that
are under way, because only its lanes distinguish writes from reads.

Between distant members, entries are also proposed at fixed intervals (pipelining.py).
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

from azimuth.cluster.shard.effect_scanner import EffectScanner
from azimuth.cluster.shard.engine_version import UNKNOWN
from azimuth.cluster.shard.pipelining import Pipelining
from azimuth.cluster.shard.stream import encode_effects, extend_crc
from azimuth.cluster.types import Index, Offset, Term

# Larger than the largest command, but smaller than the limit of a peer message, so every entry can be sent.
ENTRY_BYTES_MAX = 72 << 20
SCAN_BYTES_MIN = 16 << 20  # scan boundaries further apart than this; a batch of ordinary commands is smaller
INFLIGHT_BYTES_MAX = 16 << 20  # no further entry is proposed while this much is uncommitted
HANDOFF_BYTES_MAX = 2 << 20  # limit on unproposed effects; with more, the native path would hand back at once
_NOT_RECLAIMED = "the effect stream was changed during a handoff"


class StreamEnd(NamedTuple):
    """The tail of the engine's replication stream that has not been proposed to Raft yet. It is handed over
    whenever control of the Raft log moves between Python and the C extension."""

    proposed: Offset
    crc: int  # checksum of the stream before `proposed`
    major_minor: bytes
    effects: bytes  # effects that are not proposed yet
    boundary: Offset  # newest known command boundary; may be less than `proposed`


class EffectBatcher:
    """A buffer that groups the primary engine's replication stream into Raft entries.

    It tracks each entry until it commits. `tapped` is the stream offset up to which data has been received,
    and `proposed` is the offset up to which it has been proposed to Raft. The invariant is: committed offset
    ≤ `proposed` ≤ `tapped`.

    An entry must not end inside a command, so the batcher also queues the offsets at which commands end.
    These offsets are strictly increasing and greater than `proposed`.
    """

    def __init__(
        self,
        propose: Callable[[bytes], Index | None],
        *,
        inflight_max: int = 8,
        gather_bytes: int = 32 << 10,
        entry_bytes_target: int = 1 << 20,
        entry_bytes_max: int = ENTRY_BYTES_MAX,
        hand_off: Callable[[], bool] | None = None,
        request_scan: Callable[[], None] = lambda: None,
        pipelining: Pipelining | None = None,
    ) -> None:
        """Create a batcher that groups replicated commands into Raft entries. It uses these callbacks:

        * `propose` appends a payload to the Raft log and returns its index, or None if that is refused.
        * `hand_off` is called before each proposal if all earlier entries are committed. It returns True if
          the C extension will take over the Raft log. The batcher then skips the proposal, and tries again on
          the next commit or tick.
        * `request_scan` must schedule `scan` in a later turn of the event loop, to split a large backlog into
          entries.

        If `pipelining` is given, it decides instead of `gather_bytes` when to propose beside entries in
        flight.
        """
        self._pipelining = pipelining
        self._propose = propose
        self._hand_off = hand_off
        self.is_handed_off = False
        self._inflight_max = inflight_max
        self.gather_bytes = gather_bytes
        self._committed = Offset(0)
        self.major_minor = UNKNOWN  # version of the engine that produces the effects
        self._entry_bytes_target = min(entry_bytes_target, entry_bytes_max)
        self._entry_bytes_max = entry_bytes_max
        self.oversized = False  # one atomic unit is too large for an entry, so proposing has stopped
        self.may_be_expiry = False  # if `oversized`: deletions alone fill more than half of an entry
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
        assert not self.is_handed_off, _NOT_RECLAIMED
        self._chunks.clear()
        self._boundaries.clear()
        self.oversized = False
        self._scanner = None
        self.inflight.clear()
        self.proposed = self.tapped = self._committed = self._scanned = offset
        self.crc = crc
        if self._pipelining is not None:
            self._pipelining.reset()

    @property
    def idle(self) -> bool:
        """Whether everything received from the engine's replication stream is committed. Always False while
        the C extension manages the Raft log."""
        return not self.is_handed_off and not self.inflight and self.tapped == self.proposed

    @property
    def executed(self) -> Offset:
        """The offset that the engine is known to have reached. The tap may not have delivered all of it."""
        return max(self.tapped, self._boundaries[-1]) if self._boundaries else self.tapped

    @property
    def unproposed(self) -> list[bytes]:
        """The chunks of the replication stream from `proposed` to `tapped`."""
        return list(self._chunks)

    @property
    def can_hand_off(self) -> bool:
        """Whether the backlog of unproposed replication data is small enough for the C extension to take over
        the Raft log. The limit exists because the extension cannot split a backlog into several entries."""
        return self.tapped - self.proposed <= min(HANDOFF_BYTES_MAX, self._entry_bytes_max)

    @property
    def wants_boundary(self) -> bool:
        """Whether the caller must ask the engine for its current replication offset.

        A log entry may only end between two commands, and the engine's offset is always such a position. It
        is needed when data has arrived beyond the last known position, for example because a key expired.
        """
        return not self.is_handed_off and self.tapped > (
            self._boundaries[-1] if self._boundaries else self.proposed
        )

    def on_effects(self, data: bytes, term: Term) -> None:
        assert not self.is_handed_off, _NOT_RECLAIMED
        self._chunks.append(data)
        self.tapped = Offset(self.tapped + len(data))
        self.maybe_propose(term)

    def on_boundary(self, offset: Offset, term: Term) -> None:
        """Record that a complete command ends at `offset` of the replication stream, so that a log entry may
        end there. Then propose an entry if one is due."""
        assert not self.is_handed_off, _NOT_RECLAIMED
        if offset > (self._boundaries[-1] if self._boundaries else self.proposed):
            self._boundaries.append(offset)
            self.maybe_propose(term)

    def on_committed(self, end: Offset, term: Term) -> None:
        inflight = self.inflight
        while inflight and inflight[0][2] <= end:
            inflight.popleft()
        self._committed = end
        self.maybe_propose(term)

    def maybe_propose(self, term: Term) -> bool:
        """Propose the buffered commands as one Raft entry if one is due, and return whether it was proposed.

        No entry is due while too much data is uncommitted, or while an entry is in flight and few effects
        have accumulated.
        """
        if not self._boundaries or len(self.inflight) >= self._inflight_max:
            return False
        if (
            self.oversized
            or self._scanner is not None
            or self.proposed - self._committed >= INFLIGHT_BYTES_MAX
        ):
            return False
        gathered_bytes = self._boundaries[-1] - self.proposed  # later bytes have no ROLE reply yet
        if self.inflight and self._pipelining is not None:
            if not self._pipelining.is_due(gathered_bytes):
                return False
        elif self.inflight and gathered_bytes < self.gather_bytes:
            return False
        if not self.inflight and self._hand_off is not None and self._hand_off():
            return False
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
        if self._pipelining is not None:
            self._pipelining.on_proposed(is_first=not self.inflight)
        self.inflight.append((index, term, end))
        return True

    def scan(self, term: Term) -> None:
        """Parse the next part of a large backlog of replication data, to find where to split it into log
        entries.

        Sets `oversized` if a single command or transaction is too large for an entry. None of the backlog is
        then proposed, and the replica discards all of it by restarting the engine. Commands sent to the
        engine after the backlog began are thus certain to have no effect, and can get a definite error.
        """
        scanner = self._scanner
        if scanner is None:
            return
        if not scanner.step():
            self._request_scan()
            return
        self._scanner, self._scanned = None, scanner.end
        self.oversized = scanner.largest_unit_bytes > self._entry_bytes_max
        self.may_be_expiry = scanner.largest_deletion_bytes > self._entry_bytes_max // 2
        self._boundaries.extendleft(reversed(scanner.boundaries))
        self.maybe_propose(term)

    def hand_off(self) -> StreamEnd:
        """Remove and return the unproposed replication data, so that the C extension can take over the Raft
        log. The batcher is inactive until `resume` is called."""
        assert not self.inflight
        boundary = self._boundaries[-1] if self._boundaries else Offset(0)
        end = StreamEnd(self.proposed, self.crc, self.major_minor, b"".join(self._chunks), boundary)
        self.reset(self.tapped, self.crc)
        self.is_handed_off = True
        return end

    def resume(self, end: StreamEnd, inflight: Iterable[tuple[Index, Term, Offset]]) -> None:
        """Resume batching in Python after the C extension has stopped managing the Raft log. `end` holds the
        replication data that is not proposed yet. `inflight` lists the uncommitted entries."""
        self.is_handed_off = False
        self.reset(end.proposed, end.crc)
        self.inflight.extend(inflight)
        self._chunks.append(end.effects)
        self.tapped = Offset(end.proposed + len(end.effects))
        if end.boundary > end.proposed:
            self._boundaries.append(end.boundary)

    def _take(self, size: int) -> bytes:
        """Remove and return the first `size` bytes of buffered replication data, without joining the
        remaining chunks, which may be large."""
        chunks, parts = self._chunks, []
        while size:
            chunk = chunks.popleft()
            if len(chunk) > size:
                chunks.appendleft(chunk[size:])
                chunk = chunk[:size]
            parts.append(chunk)
            size -= len(chunk)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def _take_boundary(self) -> Offset | None:
        """Choose the replication offset at which the next log entry ends.

        The candidates are the queued offsets at which commands end, as far as their data has been received.
        Returns the last candidate within the target entry size, or the first candidate if even that is too
        large. Returns None if there is no candidate. Offsets up to the chosen one are removed from the queue.
        """
        boundaries = self._boundaries
        end: Offset | None = None
        while boundaries and boundaries[0] <= self.tapped:
            if end is not None and boundaries[0] - self.proposed > self._entry_bytes_target:
                break
            end = boundaries.popleft()
        return end
