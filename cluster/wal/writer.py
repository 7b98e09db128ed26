"""Writes the log. The format is in format.py, what is read at a start in recovery.py.

**Compaction** (Raft thesis 5). A SNAPSHOT record says: a verified snapshot of everything up to (index, term)
is durable on this node. If the log holds that entry, or begins behind it, the payload is empty and the log
goes on as it is. Otherwise the snapshot was installed, and the payload is one byte 1: all entries are dropped
and the log begins behind it. The record says which, because recovery could not always tell when the entry's
own segment is gone. No entry that a snapshot covers is ever replaced.

Then the oldest segments may go: one by one, ascending, the directory synced after each, as long as a segment
is not in use and holds no live entry above the point asked for, which is at most the snapshot's. If the first
batch of the segment in use was torn, it may lack the vote or the mark that it was to repeat, and says them
again first. What a crash leaves to do, the next `compact` does. So recovery may find that the first segments
are gone. It then believes the first BASE as it stands. What follows goes on behind it, or replaces, from some
entry on, what was in segments that are gone; then the log begins with that entry. In the end the log must
begin at most one behind the end of the last SNAPSHOT: otherwise a segment is missing, and that is
`WalCorrupt`.
"""

import errno
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from azimuth.cluster.raft.messages import Entry, EntryKind, HardState
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.types import Index, Term
from azimuth.cluster.wal.cache import RecentEntries
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.format import (
    BASE_PAYLOAD,
    DROPS_ALL,
    ENTRY_KINDS,
    KIND_BASE,
    KIND_ENTRY,
    KIND_HARD_STATE,
    KIND_SNAPSHOT,
    KIND_SYNC_MARKER,
    RECORD_HEADER_BYTES,
    SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN,
    Directory,
    File,
    Record,
    create_segment,
    decode_records,
    encode_vote,
    header_bytes,
    open_segment,
    segment_name,
    segment_numbers,
    temporary_name,
    up_to_page,
)
from azimuth.cluster.wal.index import LogPositions
from azimuth.cluster.wal.recovery import Recovered, Recovery

_ZERO_STEP_BYTES = 256 << 10  # about half a millisecond of disk time
_ZERO_AHEAD_BYTES = 1 << 20


@dataclass(slots=True)
class Written:
    """One durable batch, for the index of positions. A snapshot's mark is a batch of its own."""

    segment: int
    hard_state: HardState | None  # the last one of the batch
    entries: list[Entry]
    spans: list[tuple[int, int]]  # position and end of each entry's record
    bytes_written: int
    snapshot: SnapshotMark | None = None  # the newest snapshot is now this one
    is_reset: bool = False  # all entries were dropped: the log begins behind `snapshot`

    def put_into(self, positions: LogPositions) -> None:
        for entry, (position, end) in zip(self.entries, self.spans, strict=True):
            positions.put(entry.index, entry.term, self.segment, position, end)
            if entry.kind is EntryKind.MEMBERSHIP:
                positions.memberships.append(entry.index)
        if self.snapshot is not None and self.is_reset:
            positions.reset(self.snapshot.index, self.snapshot.term)


class Place(NamedTuple):
    """Where the next batch goes, for a borrower that writes it."""

    seed: int  # of each record's crc
    position: int
    zeroed: int  # as far as blocks were written with zeros
    end: int
    descriptor: int = -1  # of the file, where there is one
    key: bytes = b""  # of an encrypted log: the borrower seals as encryption.py does

    def decode(self, records: bytes, position: int) -> Iterator[Record]:
        """What a borrower has written, or was to write. It comes back as it was before it was sealed."""
        return decode_records(self.seed, records, position, has_room=bool(self.key))


class WalWriter:
    """The writing side. One thread at a time may call its methods; `open` recovers.

    `write` returns only when the batch is durable. An OSError out of any method is final: the caller must not
    use the journal again, because it is unknown what is on the disk (an fsync that failed may succeed
    falsely later).
    """

    def __init__(
        self,
        directory: Directory,
        identity: str,
        segment_bytes: int,
        found: Recovered,
        keys: FileKeys | None = None,
    ) -> None:
        self._directory = directory
        self._identity = identity
        self._segment_bytes = segment_bytes
        self._segment = found.segment
        self._keys = keys
        self._file, self._codec = open_segment(directory, identity, found.segment, keys)
        self._size = found.size
        self._position = found.end
        self._sealed = found.sealed
        self._spare = found.spare
        self._spare_not_before = 0  # a position in the current segment: the disk had no room for the next one
        self._previous_end = found.previous_end
        self._says_all = found.says_all
        self._zeroed = found.end
        self._hard_state = found.hard_state
        self._snapshot = found.snapshot
        self._outline = found.positions.outline()
        self._segment_sizes: dict[int, int] = {}  # of those on disk, ascending
        self.sizes = 0  # bytes of all segments on disk
        self.recovered = found

    @classmethod
    def open(
        cls,
        directory: Directory,
        identity: str,
        segment_bytes: int,
        recent: RecentEntries | None = None,
        keys: FileKeys | None = None,
    ) -> "WalWriter":
        """Recover, make what was found durable, seal it. The newest entries are left in `recent`. `keys`: of
        an encrypted log. Raises WalCorrupt, ConfigError (another log's identity; encrypted or not)."""
        assert SEGMENT_BYTES_MIN <= segment_bytes <= SEGMENT_BYTES_MAX
        assert header_bytes(identity, keys) <= SEGMENT_BYTES_MIN
        for name in sorted(directory.list()):
            if name.endswith(".tmp"):  # never had its name, so nothing in it was ever believed
                directory.unlink(name)
        numbers = segment_numbers(directory)
        if not numbers:
            create_segment(directory, identity, 1, segment_bytes, keys)
            numbers = [1]
        found = Recovery(directory, identity, recent, keys).run(numbers)
        journal = cls(directory, identity, segment_bytes, found, keys)
        journal._settle(found)
        for number in numbers:
            file = directory.open(segment_name(number))
            journal._add_segment(number, file.size())
            file.close()
        return journal

    def _settle(self, found: Recovered) -> None:
        """Cut for good, and make sure that what recovery read is what the disk holds."""
        behind = self._file.data_end() - found.end  # a torn batch, or zeros that only the cache may have
        if behind > 0:
            self._file.write(found.end, bytes(behind))
        if found.batch:  # a seal as well: its own sync may be the one that failed
            self._file.write(found.batch, self._file.read(found.batch, found.end - found.batch))
        self._file.sync()
        self._directory.sync_dir()
        self.seal()

    @property
    def file(self) -> File:
        """Of the segment in use."""
        return self._file

    @property
    def position(self) -> int:
        """Where the log ends in that file."""
        return self._position

    @property
    def sealed(self) -> bool:
        return self._sealed

    def write(self, appends: Iterable[tuple[HardState | None, Sequence[Entry]]]) -> Written:
        """Make these durable as one batch, in order. On return they are on the disk."""
        appends = list(appends)
        pieces: list[bytes] = []
        batch, at = self._begin_batch(pieces, self._batch_bytes(appends))
        outline = self._outline
        covered = 0 if self._snapshot is None else self._snapshot.index
        written = Written(self._segment, None, [], [], 0)
        for hard_state, entries in appends:
            if hard_state is not None:
                at = self._put_hard_state(pieces, at, batch, hard_state)
                written.hard_state = hard_state
            for entry in entries:
                assert entry.index > covered, "an entry that a snapshot covers must not be replaced"
                outline.extend(entry.index, entry.term, self._segment)
                start = at
                kind = KIND_ENTRY + entry.kind
                at = self._put(pieces, at, batch, kind, entry.index, entry.term, entry.payload)
                written.entries.append(entry)
                written.spans.append((start, at))
        self._end_batch(pieces, batch, at)
        written.bytes_written = at - batch
        return written

    def hand_off(self) -> Place | None:
        """Until `adopt` has been called for the last time nothing may be written here. None: not now."""
        if self._fresh():
            return None
        cipher = self._codec.cipher
        key = b"" if cipher is None else cipher.key
        zeroed = max(self._zeroed, up_to_page(self._position))  # never what a large batch has just written
        return Place(self._codec.seed, self._position, zeroed, self._size, key=key)

    def adopt(self, records: bytes) -> Written:
        """A borrower has made these durable, at the end of the segment in use. Of an encrypted log they
        come back as they were before they were sealed."""
        written = Written(self._segment, None, [], [], len(records))
        self._sealed = self._sealed and not records
        has_room = self._codec.cipher is not None
        for record in decode_records(self._codec.seed, records, self._position, has_room=has_room):
            entry = Entry(
                Index(record.entry_index), Term(record.term), ENTRY_KINDS[record.kind], record.payload
            )
            self._outline.extend(entry.index, entry.term, self._segment)
            written.entries.append(entry)
            written.spans.append((record.position, record.end))
        self._position += len(records)
        return written

    def encrypted_batch(self, position: int, records: bytes) -> bytes:
        """What a borrower is to write there, as it must stand on the disk. For one that cannot seal."""
        if self._codec.cipher is None:
            return records
        found = decode_records(self._codec.seed, records, position, has_room=True)
        return b"".join(
            piece
            for one in found
            for piece in self._codec.encode(
                one.position, one.batch, one.kind, one.entry_index, one.term, one.payload
            )
        )

    def resume(self, zeroed: int, unfinished: int) -> None:
        """It writes here again. `unfinished`: so many bytes may stand behind what was adopted. They have to
        go before anything else is written: a part of them could pass for the end of the next batch, or all of
        them for a batch that the next segment does not know."""
        self._zeroed = max(self._zeroed, zeroed)
        if unfinished:
            self._file.write_durable(self._position, bytes(unfinished))

    def mark_snapshot(self, index: int, term: int) -> Written:
        """Say durably that a verified snapshot up to that entry is on this node's disk. See the module's
        chapter for what becomes of the log. Nothing is written if a newer snapshot is known."""
        mark = SnapshotMark(Index(index), Term(term))
        if self._snapshot is not None and mark.index <= self._snapshot.index:
            assert mark.index < self._snapshot.index or mark == self._snapshot, "two snapshots disagree"
            return Written(self._segment, None, [], [], 0)
        pieces: list[bytes] = []
        batch, at = self._begin_batch(pieces, self._codec.record_bytes + 8)
        is_reset = not self._outline.holds(mark)
        at = self._put(pieces, at, batch, KIND_SNAPSHOT, index, term, DROPS_ALL if is_reset else b"")
        self._end_batch(pieces, batch, at)
        self._snapshot = mark
        if is_reset:
            self._outline.reset(index, term)
        return Written(self._segment, None, [], [], at - batch, mark, is_reset)

    def compact(self, up_to: int) -> None:
        """Remove the segments that hold no live entry above `up_to`, but for the one in use."""
        while self.compact_step(up_to):
            pass

    def compact_step(self, up_to: int) -> bool:
        """Remove one segment. False: there is none left to remove. Not to be asked for more than a durable
        snapshot covers. Readers must have stopped reading entries up to `up_to`."""
        assert self._snapshot is not None and up_to <= self._snapshot.index, "no snapshot covers that"
        self._outline.compact(up_to)
        oldest = next(iter(self._segment_sizes))
        needed = self._outline.first_segment_above(up_to)
        if oldest >= (self._segment if needed is None else min(needed, self._segment)):
            return False
        if not self._says_all:
            self._say_all()
        self._directory.unlink(segment_name(oldest))
        self._directory.sync_dir()
        self.sizes -= self._segment_sizes.pop(oldest)
        return True

    def _say_all(self) -> None:
        """Recovery cut all that the segment in use began with, or a part of it."""
        pieces: list[bytes] = []
        batch, at = self._begin_batch(
            pieces, self._batch_bytes([(self._hard_state, [])]) + self._codec.record_bytes
        )
        if not self._says_all:
            at = self._put_state(pieces, at, batch)
        self._end_batch(pieces, batch, at)

    def seal(self) -> bool:
        """Prove that everything before this had reached the disk. False if that is proven already."""
        if self._sealed:
            return False
        if self._position + self._codec.record_bytes > self._size:
            return False  # no room: the next segment's first batch is the proof
        pieces: list[bytes] = []
        end = self._put(pieces, self._position, self._position, KIND_SYNC_MARKER, 0, 0, b"")
        self._file.write_durable(self._position, b"".join(pieces))
        self._position = end
        self._sealed = True
        return True

    def idle(self) -> bool:
        """One short piece of work that is better done now than when a write waits. False: nothing left to
        do.

        Overwrites reserved blocks with zeros a little ahead (a sync of a block that was reserved but never
        written costs the file system a metadata commit: 240 µs instead of 140 µs here), and makes the next
        segment.
        """
        start = max(self._zeroed, up_to_page(self._position))
        if start < min(self._position + _ZERO_AHEAD_BYTES, self._size):
            end = min(start + _ZERO_STEP_BYTES, self._size)
            self._file.write_durable(start, bytes(end - start))
            self._zeroed = end
            return True
        if self._spare is None and self._position > max(self._size // 2, self._spare_not_before):
            return self._make_spare_early()
        return False

    def close(self) -> None:
        self._file.close()

    def _fresh(self) -> bool:
        """Nothing but the header stands in the current segment."""
        return self._position == header_bytes(self._identity, self._keys)

    def _make_spare_early(self) -> bool:
        """False if the disk has no room for it: what is left of the current segment can still be written, and
        until it is full there may be room again."""
        number = self._segment + 1
        try:
            self._make_spare()
        except OSError as error:
            names = self._directory.list()
            if error.errno != errno.ENOSPC or segment_name(number) in names:
                raise
            if temporary_name(number) in names:
                self._directory.unlink(temporary_name(number))
            self._spare_not_before = self._position + self._size // 16
            return False
        return True

    def _make_spare(self) -> None:
        number = self._segment + 1
        create_segment(self._directory, self._identity, number, self._segment_bytes, self._keys)
        self._spare = number
        self._add_segment(number, self._segment_bytes)

    def _add_segment(self, number: int, size: int) -> None:
        self._segment_sizes[number] = size
        self.sizes += size

    def _begin_batch(self, pieces: list[bytes], size: int) -> tuple[int, int]:
        """Where a batch of about `size` bytes begins, and where its next record goes."""
        if self._position + size > self._size and not self._fresh():
            self._roll()
        batch = self._position
        return batch, self._start_segment(pieces) if self._fresh() else batch

    def _end_batch(self, pieces: list[bytes], batch: int, end: int) -> None:
        if not pieces:
            return
        self._file.write_durable(batch, b"".join(pieces))
        self._position = end
        self._sealed = False
        if end > self._size:  # a batch larger than a segment makes its file grow
            self.sizes += end - self._size
            self._segment_sizes[self._segment] += end - self._size
            self._size = end

    def _roll(self) -> None:
        """Go on in the next segment. Everything in the current one is durable: batches don't straddle
        segments."""
        if self._spare is None:
            self._make_spare()
        self._file.close()
        assert self._spare is not None
        self._previous_end = self._position
        self._segment, self._spare, self._spare_not_before = self._spare, None, 0
        self._file, self._codec = open_segment(self._directory, self._identity, self._segment, self._keys)
        self._size = self._file.size()
        self._position = self._zeroed = header_bytes(self._identity, self._keys)

    def _start_segment(self, pieces: list[bytes]) -> int:
        base = BASE_PAYLOAD.pack(self._segment - 1, self._previous_end)
        batch = self._position
        last = self._outline.last_index
        at = self._put(pieces, batch, batch, KIND_BASE, last, self._outline.term(last), base)
        return self._put_state(pieces, at, batch)

    def _put_state(self, pieces: list[bytes], at: int, batch: int) -> int:
        """What must not go with the segments before this one."""
        at = self._put_hard_state(pieces, at, batch, self._hard_state)
        if self._snapshot is not None:
            at = self._put(pieces, at, batch, KIND_SNAPSHOT, self._snapshot.index, self._snapshot.term, b"")
        self._says_all = True
        return at

    def _put_hard_state(self, pieces: list[bytes], at: int, batch: int, hard_state: HardState) -> int:
        assert hard_state.term >= self._hard_state.term, "the term never falls"
        self._hard_state = hard_state
        return self._put(pieces, at, batch, KIND_HARD_STATE, 0, hard_state.term, encode_vote(hard_state.vote))

    def _put(
        self, pieces: list[bytes], at: int, batch: int, kind: int, index: int, term: int, payload: bytes
    ) -> int:
        record = self._codec.encode(at, batch, kind, index, term, payload)
        pieces += record
        return at + RECORD_HEADER_BYTES + len(record[1]) + len(record[2])

    def _batch_bytes(self, appends: Sequence[tuple[HardState | None, Sequence[Entry]]]) -> int:
        """At most this many bytes, give or take padding: enough to decide on a new segment."""
        size, record_bytes = 0, self._codec.record_bytes + 8
        for hard_state, entries in appends:
            if hard_state is not None:
                size += record_bytes + len(hard_state.vote or "")
            for entry in entries:
                size += record_bytes + len(entry.payload)
        return size
