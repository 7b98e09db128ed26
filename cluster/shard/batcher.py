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

A few short commands can have any amount of effects. So once the backlog of unproposed effects has reached
`backlog_bytes_max`, the tap is paused and the rest stays in the engine. A pause always ends without the tap,
because it lasts only while an entry is in flight or can be proposed, or while the scanner has input. So the
backlog grows beyond that limit to complete one atomic unit, but not beyond the size limit of an entry. The
exception is the first name that an expiry deletes, without which expiry_cleanup.py would make no progress.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from io import BytesIO
from typing import NamedTuple

from azimuth.cluster.shard.effect_scanner import Chunk, EffectScanner
from azimuth.cluster.shard.engine_version import UNKNOWN
from azimuth.cluster.shard.pipelining import Pipelining
from azimuth.cluster.shard.stream import HEADER_BYTES, crc_after, encode_effects
from azimuth.cluster.types import Index, Offset, Term

# Larger than the largest command, but smaller than the limit of a peer message, so every entry can be sent.
ENTRY_BYTES_MAX = 72 << 20
SCAN_BYTES_MIN = 16 << 20  # scan boundaries further apart than this; a batch of ordinary commands is smaller
INFLIGHT_BYTES_MAX = 16 << 20  # no further entry is proposed while this much is uncommitted
HANDOFF_BYTES_MAX = 2 << 20  # limit on unproposed effects; with more, the native path would hand back at once
BACKLOG_BYTES_MAX = 128 << 20  # the default limit on unproposed effects
# A large backlog is kept in blocks of this size. The allocator returns each to the kernel once it is copied
# into an entry, whereas the memory of the tap's small chunks would stay in the heap.
BLOCK_BYTES = 4 << 20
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
        entry_bytes_max: Callable[[], int] = lambda: ENTRY_BYTES_MAX,
        backlog_bytes_max: int = BACKLOG_BYTES_MAX,
        pause_tap: Callable[[bool], None] = lambda is_paused: None,
        hand_off: Callable[[], bool] | None = None,
        request_scan: Callable[[], None] = lambda: None,
        pipelining: Pipelining | None = None,
    ) -> None:
        """Create a batcher that groups replicated commands into Raft entries. It uses these callbacks:

        * `propose` appends a payload to the Raft log and returns its index, or None if that is refused.
        * `entry_bytes_max` returns the current size limit of an entry.
        * `pause_tap` pauses or resumes the calls of `on_effects`.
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
        self._entry_bytes_target = entry_bytes_target  # must not exceed any value of `entry_bytes_max`
        self.entry_bytes_max = entry_bytes_max
        self.oversized = False  # one atomic unit is too large for an entry, so proposing has stopped
        self.may_be_expiry = False  # if `oversized`: deletions alone fill more than half of an entry
        self._backlog_bytes_max = backlog_bytes_max
        self._inflight_bytes_max = min(INFLIGHT_BYTES_MAX, backlog_bytes_max // 2)
        self._scan_bytes_min = min(SCAN_BYTES_MIN, backlog_bytes_max + entry_bytes_target)
        self._pause_tap = pause_tap
        self._is_tap_paused = False
        self._request_scan = request_scan
        self._scanner: EffectScanner | None = None
        self._scanned = Offset(0)  # the stream has been scanned for boundaries up to this offset
        self._chunks: deque[Chunk] = deque()
        self._block_end = Offset(0)  # the chunks up to this offset have been joined into blocks
        self._truncation = Offset(0), b""  # if `oversized`: see `EffectScanner.truncation`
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
        self.proposed = self.tapped = self._committed = self._scanned = self._block_end = offset
        self.crc = crc
        if self._pipelining is not None:
            self._pipelining.reset()
        self._update_tap()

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
    def untapped_bytes(self) -> int:
        """The size of the known effects that are still in the engine, if they exceed the backlog's limit."""
        executed = self.executed
        return executed - self.tapped if executed - self.proposed > self._backlog_bytes_max else 0

    def take_oversized(self) -> list[Chunk]:
        """Discard the backlog of an `oversized` batcher, and return the part of it that was scanned. If that
        part ends with a deletion, the command is complete. The batcher is unusable until `reset`."""
        assert self.oversized
        end, ending = self._truncation
        scanned = [*self._take(end - self.proposed), ending]
        self._chunks.clear()
        return scanned

    @property
    def can_hand_off(self) -> bool:
        """Whether the backlog of unproposed replication data is small enough for the C extension to take over
        the Raft log. The limit exists because the extension cannot split a backlog into several entries."""
        return self.tapped - self.proposed <= min(HANDOFF_BYTES_MAX, self.entry_bytes_max())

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
        if self.tapped - max(self._block_end, self.proposed) >= BLOCK_BYTES:
            self._join_block()
        if (scanner := self._scanner) is not None:
            was_idle = not scanner.has_input
            scanner.add(data)
            if was_idle and scanner.has_input:
                self._request_scan()
        self.maybe_propose(term)

    def _join_block(self) -> None:
        """Replace the chunks that follow the last block by one block."""
        size, parts = self.tapped - max(self._block_end, self.proposed), []
        while size > 0:
            parts.append(self._chunks.pop())
            size -= len(parts[-1])
        self._chunks.append(b"".join(reversed(parts)))
        self._block_end = self.tapped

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
        is_proposed = self._maybe_propose_entry(term)
        self._update_tap()
        return is_proposed

    @property
    def _is_backlog_full(self) -> bool:
        return self.tapped - self.proposed >= self._backlog_bytes_max

    @property
    def _has_entry(self) -> bool:
        """Whether all effects up to the next boundary have arrived, and no scan of them is under way."""
        last = self.tapped if self._scanner is None else self._scanned
        return bool(self._boundaries) and self._boundaries[0] <= last

    def _update_tap(self) -> None:
        """Pause the tap while the backlog is full, unless only more effects can lead to the next entry."""
        if self._is_backlog_full or self._is_tap_paused:
            is_busy = self._has_entry or (self._scanner is not None and self._scanner.has_input)
            self._is_tap_paused = self._is_backlog_full and (is_busy or self.oversized or bool(self.inflight))
            self._pause_tap(self._is_tap_paused)

    def _maybe_propose_entry(self, term: Term) -> bool:
        if not self._boundaries or len(self.inflight) >= self._inflight_max:
            return False
        if self.oversized or self.proposed - self._committed >= self._inflight_bytes_max:
            return False
        if self._scanner is not None and not self._has_entry:
            return False
        gathered_bytes = self._boundaries[-1] - self.proposed  # later bytes have no ROLE reply yet
        if self.inflight and self._pipelining is not None:
            if not self._pipelining.is_due(gathered_bytes):
                return False
        elif self.inflight and gathered_bytes < self.gather_bytes:
            return False
        if not self.inflight and self._hand_off is not None and self._hand_off():
            return False
        if self._maybe_start_scan() or (end := self._take_boundary()) is None:
            return False
        buffer = BytesIO()  # unlike `join`, it frees each chunk before it copies the next
        buffer.write(encode_effects(self.proposed, self.crc, b"", self.major_minor))
        buffer.writelines(self._take(end - self.proposed))
        index = self._propose(payload := buffer.getvalue())
        if index is None:
            self._boundaries.appendleft(end)
            self._chunks.appendleft(memoryview(payload)[HEADER_BYTES:])
            return False
        self.crc = crc_after(payload)
        self.proposed = end
        if self._pipelining is not None:
            self._pipelining.on_proposed(is_first=not self.inflight)
        self.inflight.append((index, term, end))
        return True

    def _maybe_start_scan(self) -> bool:
        """Begin to look for earlier boundaries if the next one is too far away. Returns whether it did."""
        end = self._boundaries[0]
        if end <= self._scanned or end - self.proposed <= min(self._scan_bytes_min, self.entry_bytes_max()):
            return False
        if end > self.tapped and not self._is_backlog_full:
            return False
        self._scanner = EffectScanner(self._chunks, self.proposed, end, self._entry_bytes_target)
        self._request_scan()
        return True

    def scan(self, term: Term) -> None:
        """Parse the next part of a large backlog of replication data, to find where to split it into log
        entries.

        Sets `oversized` if a single command or transaction is too large for an entry. None of the backlog is
        then proposed, and the replica discards all of it by restarting the engine. Commands sent to the
        engine after the backlog began are thus certain to have no effect, and can get a definite error.
        Only a full backlog is split before the scan has ended, so that the tap can resume.
        """
        scanner = self._scanner
        if scanner is None:
            return
        is_done = scanner.step()
        bytes_max = self.entry_bytes_max()
        is_oversized = scanner.largest_unit_bytes > bytes_max
        self.may_be_expiry = scanner.largest_deletion_bytes > bytes_max // 2
        needs_names = self.may_be_expiry and (scanner.has_input or scanner.awaits_deleted_name(bytes_max))
        if is_done or (is_oversized and self._is_backlog_full and not needs_names):
            self._scanner, self.oversized, self._truncation = None, is_oversized, scanner.truncation()
        elif scanner.has_input:
            self._request_scan()
        if not is_oversized and (is_done or self._is_backlog_full):
            self._boundaries = deque(sorted([*scanner.boundaries, *self._boundaries]))
            self._scanned = scanner.end if is_done else max([self._scanned, *scanner.boundaries])
            scanner.boundaries.clear()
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

    def _take(self, size: int) -> Iterator[Chunk]:
        """Remove and yield the chunks with the first `size` bytes of buffered replication data."""
        chunks = self._chunks
        while size:
            chunk = chunks.popleft()
            if len(chunk) > size:
                chunks.appendleft(memoryview(chunk)[size:])
                chunk = memoryview(chunk)[:size]
            size -= len(chunk)
            yield chunk

    def _take_boundary(self) -> Offset | None:
        """Choose the replication offset at which the next log entry ends.

        The candidates are the queued offsets at which commands end, as far as their data has been received.
        Returns the last candidate within the target entry size, or the first candidate if even that is too
        large. Returns None if there is no candidate. Offsets up to the chosen one are removed from the queue.
        """
        boundaries = self._boundaries
        end: Offset | None = None
        while self._has_entry:
            if end is not None and boundaries[0] - self.proposed > self._entry_bytes_target:
                break
            end = boundaries.popleft()
        return end
