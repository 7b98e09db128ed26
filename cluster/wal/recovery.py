"""What is found in the log when it is opened.

**Fault model.** A *batch* is what is written between two syncs. Only one batch is ever un-synced, and it lies
in one segment. After a power cut its pages may be there in any combination. So when a bad record is met at
position p of the last segment and a valid one further on belongs to a batch that began behind p, then p had
been synced before: that is rot, and `WalCorrupt`. If none does, p belongs to the torn last batch and is cut
off: overwritten with zeros and synced before anything else is written. A bad record in any earlier segment, a
missing or short segment, a segment that does not end where its successor says, a gap in indexes:
`WalCorrupt`. Nothing is repaired by guessing.

**After a failed fsync** the kernel may call a page clean that never reached the disk, and a restarted process
would read it. Recovery therefore writes the last batch again (also if it is a seal: that is a batch of its
own), syncs it, and seals it, before it is used. Zeros that were written over a batch may be lost in the same
way, and the batch come back behind the end of the log. So all that is no hole there is zeroed again. Logs of
the first release may still have such a batch behind a seal, where only a new one is believed.

**Limits.** Rot inside the very last un-sealed batch looks like a torn tail; `seal` in idle moments makes that
window small. A device that forgets several whole synced batches at the very end is beyond one log's means.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from azimuth.cluster.errors import ConfigError, WalCorrupt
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
    MARK,
    SEGMENT_BYTES_MIN,
    Directory,
    Record,
    RecordCodec,
    codec_of,
    corrupt,
    decode_header,
    decode_record,
    decode_vote,
    header_bytes,
    segment_name,
    used_bytes,
)
from azimuth.cluster.wal.index import LogPositions


@dataclass(slots=True)
class Recovered:
    """What `Recovery` found. `cut_bytes` > 0: a torn batch was cut off behind `end`."""

    hard_state: HardState
    snapshot: SnapshotMark | None
    positions: LogPositions
    segment: int  # the one to go on in
    size: int
    end: int
    batch: int  # where its last batch begins
    sealed: bool
    spare: int | None
    cut_bytes: int
    previous_end: int  # where the segment before `segment` ended
    says_all: bool  # `segment` holds hard state and snapshot itself: those before it may go


class Recovery:
    """Reads all segments in order and says what the log is. Writes nothing."""

    def __init__(
        self, directory: Directory, identity: str, recent: RecentEntries | None, keys: FileKeys | None = None
    ) -> None:
        self._directory = directory
        self._identity = identity
        self._keys = keys
        self._begin = header_bytes(identity, keys)  # of the records in a segment
        self._recent = recent
        self._hard_state = HardState(Term(0), None)
        self._snapshot: SnapshotMark | None = None
        self._positions = LogPositions()
        self._previous_end = 0  # where the segment before ended
        self._first = 1  # segment; those before it are gone

    def run(self, numbers: Sequence[int]) -> Recovered:
        """Raises WalCorrupt, ConfigError. `numbers` ascend without a hole."""
        self._first, last = numbers[0], numbers[-1]
        data, size, codec = self._load(last)
        spare: int | None = None
        if last > 1 and used_bytes(data) <= self._begin:
            spare, last = last, last - 1
            if last < self._first:
                raise WalCorrupt(f"{segment_name(last)} is missing from the log")
        for number in range(self._first, last):
            self._replay(*self._load(number), is_last=False)
        if spare is not None:
            data, size, codec = self._load(last)
        found = self._replay(data, size, codec, is_last=True)
        found.spare = spare
        if spare is not None and found.batch == 0:
            raise WalCorrupt(f"{segment_name(last)} is empty although {segment_name(spare)} exists")
        if self._first > 1:
            self._check_beginning(covered=0 if found.snapshot is None else found.snapshot.index)
        return found

    def _check_beginning(self, covered: int) -> None:
        """The first segments are gone: a snapshot must cover what was in them."""
        positions = self._positions
        if positions.first_index - 1 > covered:
            raise WalCorrupt(
                f"{segment_name(self._first - 1)} is missing from the log: entry {positions.first_index - 1} "
                f"is in no segment, and snapshots cover entries up to {covered}"
            )
        if not positions.is_base_known:  # then the first entry, which the snapshot covers, is the base
            positions.compact(positions.first_index)

    def _load(self, number: int) -> tuple[bytes, int, RecordCodec]:
        """What the segment holds up to its trailing zeros, and its size."""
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
        batch, sealed, cut_bytes, replayed = 0, True, 0, 0
        said: set[int] = set()  # kinds of records
        while position < used:
            record = decode_record(seed, data, position, position)
            if record is None and len(data) < size:  # its payload may end in skipped zeros
                data += bytes(size - len(data))
                continue
            if record is not None and sealed and record.batch != position:
                # Behind a seal a batch begins. This is what a cut left on the medium when its sync failed.
                record = None
            if record is None:
                self._refuse_rot(number, seed, data, position, used, is_last=is_last)
                cut_bytes = used - position
                break
            if record.batch not in (batch, position):
                raise corrupt(number, position, "the record belongs to no batch")
            self._apply(number, codec.opened(record), is_first=replayed == 0)
            replayed += 1
            said.add(record.kind)
            batch, sealed, position = record.batch, record.kind == KIND_SYNC_MARKER, record.end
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
            sealed=sealed,
            spare=None,
            cut_bytes=cut_bytes,
            previous_end=previous_end,
            says_all=KIND_HARD_STATE in said and (self._snapshot is None or KIND_SNAPSHOT in said),
        )

    def _refuse_rot(
        self, number: int, seed: int, data: bytes, position: int, used: int, *, is_last: bool
    ) -> None:
        """Return only if the bad record at `position` can be part of a batch that was never synced."""
        if not is_last:
            raise corrupt(number, position, "a bad record in a segment that was finished")
        at = data.find(MARK, position)
        while at >= 0:
            later = decode_record(seed, data, at, at) if at > position else None
            if later is not None and later.batch > position:
                raise corrupt(number, position, f"a bad record before a valid one at {at}")
            at = data.find(MARK, at + 1)

    def _apply(self, number: int, record: Record, *, is_first: bool) -> None:
        if is_first != (record.kind == KIND_BASE):
            raise corrupt(number, record.position, "a segment's first record must say what precedes it")
        kind = ENTRY_KINDS.get(record.kind)
        if kind is not None:
            self._apply_entry(number, record)
        elif record.kind == KIND_HARD_STATE:
            if record.term < self._hard_state.term:
                raise corrupt(number, record.position, "the term falls")
            self._hard_state = HardState(Term(record.term), decode_vote(record.payload))
        elif record.kind == KIND_BASE:
            self._check_base(number, record)
        elif record.kind == KIND_SNAPSHOT:
            self._apply_snapshot(number, record)
        elif record.kind != KIND_SYNC_MARKER:
            raise corrupt(number, record.position, f"record kind {record.kind} is unknown to this version")

    def _apply_entry(self, number: int, record: Record) -> None:
        positions, index, last = self._positions, record.entry_index, self._positions.last_index
        covered = 0 if self._snapshot is None else self._snapshot.index
        if not covered < index <= last + 1:
            raise corrupt(number, record.position, f"entry {index} follows entry {last}")
        if index < positions.first_index:  # it replaced one in a segment that is gone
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
        if self._recent is not None:
            kind = ENTRY_KINDS[record.kind]
            self._recent.put(Entry(Index(index), Term(record.term), kind, record.payload))

    def _reset(self, index: int, term: int | None) -> None:
        """The log begins behind that entry."""
        self._positions.reset(index, term)
        if self._recent is not None:
            self._recent.clear()

    def _apply_snapshot(self, number: int, record: Record) -> None:
        mark = SnapshotMark(Index(record.entry_index), Term(record.term))
        if record.payload not in (b"", DROPS_ALL):
            raise corrupt(number, record.position, "a kind of snapshot unknown to this version")
        if self._snapshot is not None and mark.index < self._snapshot.index:
            raise corrupt(number, record.position, "the snapshot falls")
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
