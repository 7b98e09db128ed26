"""WAL recovery: read and validate the log when it is opened.

**Fault model.** A *batch* is the data written between two syncs. At most one batch is unsynced, and it lies
in one segment. After a power cut, any subset of its pages may have survived. Suppose that the last segment
has a bad record at position p. If a later valid record belongs to a batch that began after p, then p had been
synced: that is corruption, and raises `WalCorrupt`. So is a record that was written completely
(torn_write.py). Otherwise p may belong to a torn last batch, which is truncated: overwritten with zeros and
synced before anything else is written. Damage can look the same, so the log is first marked as incomplete
(raft/incomplete_log.py). `WalCorrupt` is also raised for a bad record in an earlier segment, a missing or
short segment, a segment that does not end where its successor says, and a gap in the indexes. Nothing is
repaired by guessing.

**After a failed fsync** the kernel may mark a page as clean that never reached the disk, and a restarted
process would read that page from the cache. So before the log is used, the last batch is rewritten (even a
sync marker, which is a batch of its own), synced, and followed by a sync marker. Zeros written over a torn
batch can be lost in the same way, so that the batch reappears after the end of the log. So everything there
that is not a file hole is zeroed again. Logs of the first release may still have such a batch after a sync
marker; only a batch that starts right after the marker is accepted.

**Limits.** A single log cannot detect a device that loses whole synced batches at its end. That is the same
as an old copy of the disk (node/disk_states.py).
"""

from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass

from azimuth.cluster.errors import ConfigError, WalCorrupt
from azimuth.cluster.raft.messages import Entry, EntryKind, HardState, LogPosition
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.types import Index, Term
from azimuth.cluster.wal.cache import RecentEntries
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.format import (
    BASE_PAYLOAD,
    DROPS_ALL,
    ENCRYPTED_VERSION,
    ENTRY_KINDS,
    KIND_BASE,
    KIND_ENTRY,
    KIND_HARD_STATE,
    KIND_SNAPSHOT,
    KIND_SYNC_MARKER,
    MARK,
    SEGMENT_BYTES_MIN,
    Directory,
    Record,
    RecordCodec,
    check_known,
    codec_of,
    corrupt,
    decode_header,
    decode_record,
    decode_vote,
    existing_segments,
    header_bytes,
    segment_name,
    used_bytes,
)
from azimuth.cluster.wal.index import LogPositions
from azimuth.cluster.wal.torn_write import find_cut_end, may_be_torn

EntryCheck = Callable[[Entry], None]  # raises NewerFormat if a newer release has written the payload


@dataclass(slots=True)
class Recovered:
    """The log state that was read from the WAL at startup.

    The valid records end at the file offset `end`. `cut_bytes` is the size of the torn write to discard after
    them, or 0 if there is none. `cut_end` is the last entry of that write, if it is known.
    """

    hard_state: HardState
    snapshot: SnapshotMark | None
    positions: LogPositions
    segment: int  # the segment in which writing continues
    size: int
    end: int
    batch: int  # where its last batch begins
    ends_with_sync_marker: bool
    spare: int | None
    cut_bytes: int
    cut_end: LogPosition | None
    previous_end: int  # where the previous segment ended
    has_state: bool  # `segment` has the hard state and snapshot mark, so earlier ones can be deleted
    has_voted: bool  # a hard state in the remaining segments holds a vote


class Recovery:
    """A read-only pass over all segments that validates them and rebuilds the log's state."""

    def __init__(
        self,
        directory: Directory,
        identity: str,
        recent: RecentEntries | None,
        keys: FileKeys | None = None,
        check_entry: EntryCheck | None = None,
    ) -> None:
        self._check_entry = check_entry
        self._has_voted = False
        self._directory = directory
        self._identity = identity
        self._keys = keys
        self._begin = header_bytes(identity, keys)  # offset of the first record after a segment's header
        self._recent = recent
        self._hard_state = HardState(Term(0), None)
        self._snapshot: SnapshotMark | None = None
        self._positions = LogPositions()
        self._previous_end = 0  # where the previous segment ended
        self._first = 1  # the oldest existing segment

    def run(self, numbers: Sequence[int]) -> Recovered:
        """Replay the segments `numbers`, which must be consecutive, and return the log's state. Raises
        WalCorrupt if the log is damaged, NewerFormat if a newer release has written it, and ConfigError if
        its identity or encryption is wrong."""
        self._first, last = numbers[0], numbers[-1]
        data, size, codec = self._load(last)
        spare: int | None = None
        if last > 1 and used_bytes(data) <= self._begin:
            spare, last = last, last - 1
            if last < self._first:
                raise WalCorrupt(f"{segment_name(last)} is missing from the log")
        if len(numbers) > 1:
            del data  # only one segment is in memory at a time
            for number in range(self._first, last):
                self._replay(*self._load(number), is_last=False)
            data, size, codec = self._load(last)
        found = self._replay(data, size, codec, is_last=True)
        found.spare = spare
        if spare is not None and found.batch == 0:
            raise WalCorrupt(f"{segment_name(last)} is empty although {segment_name(spare)} exists")
        if self._first > 1:
            self._check_beginning(covered=0 if found.snapshot is None else found.snapshot.index)
        return found

    def _check_beginning(self, covered: int) -> None:
        """Raise WalCorrupt if there is a gap between the snapshot and the oldest remaining WAL segment.
        `covered` is the snapshot's last index."""
        positions = self._positions
        if positions.first_index - 1 > covered:
            raise WalCorrupt(
                f"{segment_name(self._first - 1)} is missing from the log: entry {positions.first_index - 1} "
                f"is in no segment, and snapshots cover entries up to {covered}"
            )
        if not positions.is_base_known:  # use the first entry, which the snapshot covers, as the base
            positions.compact(positions.first_index)

    def _load(self, number: int) -> tuple[bytes, int, RecordCodec]:
        """Read a segment and check its header. Return its data without the never-written space at the end,
        its file size, and the codec for its records."""
        name = segment_name(number)
        file = self._directory.open(name)
        actual = file.size()
        data = file.read(0, max(file.data_end(), SEGMENT_BYTES_MIN))  # at least the header
        file.close()
        header = decode_header(name, data)
        if header.identity != self._identity:
            raise ConfigError(f"{name} is the log of {header.identity!r}, not of {self._identity!r}")
        if header.number != number:
            raise WalCorrupt(f"{name} at 0: this is segment {header.number} under another name")
        if actual < header.size:
            raise WalCorrupt(
                f"{name} at {actual}: the segment is shorter than it was made ({header.size} bytes)"
            )
        return data, actual, codec_of(self._identity, header, self._keys)

    def _replay(self, data: bytes, size: int, codec: RecordCodec, *, is_last: bool) -> Recovered:
        number, seed, position = codec.number, codec.seed, self._begin
        used = used_bytes(data)
        batch, ends_with_sync_marker, cut_bytes, replayed = 0, True, 0, 0
        cut_end = None
        kinds_seen: set[int] = set()  # the record kinds in this segment
        while position < used:
            record = decode_record(seed, data, position, position)
            if record is None and len(data) < size:  # its payload may end in zeros that were not read
                data += bytes(size - len(data))
                continue
            is_bad = record is None
            if record is not None and ends_with_sync_marker and record.batch != position:
                # A new batch must start after a sync marker. This record was left by a truncation whose sync
                # failed.
                record = None
            if record is None:
                self._check_torn_write(number, seed, data, position, used, is_last=is_last)
                if is_bad and not may_be_torn(data, position, used):
                    raise corrupt(number, position, "a bad record that was written completely")
                last = LogPosition(self._hard_state.term, self._positions.last_index)
                cut_bytes, cut_end = used - position, find_cut_end(data, position, used, last)
                break
            if record.batch not in (batch, position):
                raise corrupt(number, position, "the record belongs to no batch")
            self._apply(number, codec.opened(record), is_first=replayed == 0)
            replayed += 1
            kinds_seen.add(record.kind)
            batch, ends_with_sync_marker, position = record.batch, record.kind == KIND_SYNC_MARKER, record.end
            del record  # a large payload is freed before the next one is copied
        if not replayed and not is_last:
            raise corrupt(number, position, "the segment is empty although another follows")
        if not replayed and number == self._first > 1:
            raise corrupt(number, position, "the segment is empty and the one before it is missing")
        previous_end, self._previous_end = self._previous_end, position
        return Recovered(
            hard_state=self._hard_state,
            snapshot=self._snapshot,
            positions=self._positions,
            segment=number,
            size=size,
            end=position,
            batch=batch,
            ends_with_sync_marker=ends_with_sync_marker,
            spare=None,
            cut_bytes=cut_bytes,
            cut_end=cut_end,
            previous_end=previous_end,
            has_state=KIND_HARD_STATE in kinds_seen
            and (self._snapshot is None or KIND_SNAPSHOT in kinds_seen),
            has_voted=self._has_voted,
        )

    def _check_torn_write(
        self, number: int, seed: int, data: bytes, position: int, used: int, *, is_last: bool
    ) -> None:
        """Check that the invalid WAL record at `position` can be explained by a torn final write. Raises
        WalCorrupt if the record must have been synced."""
        if not is_last:
            raise corrupt(number, position, "a bad record in a segment that was finished")
        at = data.find(MARK, position)
        while at >= 0:
            later = decode_record(seed, data, at, at) if at > position else None
            if later is not None and later.batch > position:
                raise corrupt(number, position, f"a bad record before a valid one at {at}")
            at = data.find(MARK, at + 1)

    def _apply(self, number: int, record: Record, *, is_first: bool) -> None:
        _check_format(number, record, self._check_entry)
        if is_first != (record.kind == KIND_BASE):
            raise corrupt(number, record.position, "a segment's first record must be a BASE record")
        kind = ENTRY_KINDS.get(record.kind)
        if kind is not None:
            self._apply_entry(number, record)
        elif record.kind == KIND_HARD_STATE:
            if record.term < self._hard_state.term:
                raise corrupt(number, record.position, "the term decreases")
            self._hard_state = HardState(Term(record.term), decode_vote(record.payload))
            self._has_voted |= self._hard_state.vote is not None
        elif record.kind == KIND_BASE:
            self._check_base(number, record)
        elif record.kind == KIND_SNAPSHOT:
            self._apply_snapshot(number, record)

    def _apply_entry(self, number: int, record: Record) -> None:
        positions, index, last = self._positions, record.entry_index, self._positions.last_index
        covered = 0 if self._snapshot is None else self._snapshot.index
        if not covered < index <= last + 1:
            raise corrupt(number, record.position, f"entry {index} follows entry {last}")
        if index < positions.first_index:  # replaces an entry of a deleted segment
            if self._first == 1:
                raise corrupt(number, record.position, f"entry {index} is below the beginning of the log")
            self._reset(index - 1, None)
            if self._snapshot is not None:
                positions.learn_base(self._snapshot)
        is_first = index == positions.first_index and not positions.is_base_known
        if not is_first and record.term < positions.term(index - 1):
            raise corrupt(number, record.position, f"entry {index} has a lower term than the one before")
        positions.put(index, record.term, number, record.position, record.end)
        if record.kind == KIND_ENTRY + EntryKind.MEMBERSHIP:
            positions.memberships.append(Index(index))
        positions.had_user_record |= record.kind == KIND_ENTRY + EntryKind.CONTROL
        if self._recent is not None:
            kind = ENTRY_KINDS[record.kind]
            self._recent.put(Entry(Index(index), Term(record.term), kind, record.payload))
            self._recent.evict_large_entry()

    def _reset(self, index: int, term: int | None) -> None:
        """Drop all recovered entries and restart the log after the entry (index, term)."""
        self._positions.reset(index, term)
        if self._recent is not None:
            self._recent.clear()

    def _apply_snapshot(self, number: int, record: Record) -> None:
        mark = SnapshotMark(Index(record.entry_index), Term(record.term))
        if self._snapshot is not None and mark.index < self._snapshot.index:
            raise corrupt(number, record.position, "the snapshot index decreases")
        if record.payload == DROPS_ALL:
            self._reset(mark.index, mark.term)
        elif not self._positions.holds(mark):
            raise corrupt(
                number, record.position, f"entry {mark.index} is not the one that a snapshot covers"
            )
        self._positions.learn_base(mark)
        self._snapshot = mark

    def _check_base(self, number: int, record: Record) -> None:
        before, previous_end = BASE_PAYLOAD.unpack(record.payload)
        if number == self._first > 1 and before == number - 1:
            self._reset(record.entry_index, record.term)
            return
        last = self._positions.last_index
        here = (number - 1, self._previous_end, last, self._positions.term(last))
        if (before, previous_end, record.entry_index, record.term) != here:
            raise corrupt(number, record.position, "the segment before it does not end where this one says")


def check_record_formats(
    directory: Directory, identity: str, keys: FileKeys | None, check_entry: EntryCheck | None = None
) -> None:
    """Raise NewerFormat if any intact record in `directory` is from a newer release.

    `Recovery` stops at the first record that breaks a rule of this release, which a newer release may have
    changed. This function skips damage and ignores those rules, so call it before a log is declared corrupt.
    """
    for number in existing_segments(directory):
        with closing(directory.open(segment_name(number))) as file:
            data = file.read(0, file.size())
        try:
            header = decode_header(segment_name(number), data)
            if header.version == ENCRYPTED_VERSION and keys is None:
                continue
            codec = codec_of(identity, header, keys if header.version == ENCRYPTED_VERSION else None)
        except WalCorrupt:
            continue
        position = data.find(MARK)
        while position >= 0:
            record = decode_record(codec.seed, data, position, position)
            if record is not None:
                with suppress(WalCorrupt):
                    _check_format(number, codec.opened(record), check_entry)
            position = data.find(MARK, position + 1 if record is None else record.end)


def _check_format(number: int, record: Record, check_entry: EntryCheck | None) -> None:
    check_known(number, record)
    if check_entry is not None and (kind := ENTRY_KINDS.get(record.kind)) is not None:
        check_entry(Entry(Index(record.entry_index), Term(record.term), kind, record.payload))
