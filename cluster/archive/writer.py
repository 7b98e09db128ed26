"""Appends committed log entries and base snapshots to one shard's archive, and prunes it.

The methods block on the store, so a node calls them through a worker (archive/archiver.py). After any
error the caller must start again with `resume`.

A small segment is not closed when it is stored. The next flush stores it again with the new effects and then
deletes the shorter version, so a quiet shard makes few objects.

An idle shard logs only time marks. It stores them at growing intervals, and each such segment says until when
the next one may be deferred. The first write after it is stored at once.
"""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from azimuth.cluster.archive.catalog import Generation, list_shards
from azimuth.cluster.archive.late_segments import Takeover
from azimuth.cluster.archive.layout import (
    Base,
    BaseHeader,
    ClusterInfo,
    CompletenessChange,
    History,
    Segment,
    SegmentHeader,
    SlotChange,
    generation_folder,
    generation_number,
)
from azimuth.cluster.archive.marks import SELECT_0, Archived, MarkFormat
from azimuth.cluster.archive.metadata import ArchiveKey, Metadata
from azimuth.cluster.archive.objects import (
    ArchiveDamaged,
    ArchiveStore,
    can_decrypt,
    encode_object,
    read_fields,
)
from azimuth.cluster.archive.pages import generation_folders, list_end, read_tail
from azimuth.cluster.archive.profiles import ProfileWriter
from azimuth.cluster.archive.pruning import KeptTimes, prune_generation
from azimuth.cluster.archive.timeline import Timeline
from azimuth.cluster.archive.writer_records import (
    OWNER,
    OwnerChanged,
    WriterRecord,
    WriterRecords,
    conflict_record,
    last_writes,
)
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.log_reader import LOG_START
from azimuth.cluster.shard.routing.slot_ownership import SlotRecord, decode_record
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.shard.stream import HEADER_BYTES, major_minor_in
from azimuth.cluster.types import Index, Offset, ShardId
from azimuth.cluster.wal.encryption import FileKeys


@dataclass(frozen=True, slots=True)
class ArchivePolicy:
    """The sizes and intervals of archiving. The simulator uses tiny values."""

    flush_us: int = 10_000_000
    idle_flush_ms_max: int = 300_000  # the longest that an idle shard defers a flush
    retry_us: int = 1_000_000  # doubles after each failure
    retry_us_max: int = 20_000_000
    prune_us: int = 3_600_000_000
    prune_retry_us: int = 60_000_000  # after a failure, and between two steps while the log is behind
    batch_bytes: int = 1 << 20  # of log entries that the node passes to the writer at once
    segment_bytes: int = 8 << 20  # a segment of this size is stored without waiting for a flush
    small_segment_bytes: int = 32 << 10  # a smaller segment is extended by the next flush
    part_bytes: int = 4 << 20
    # A new base snapshot is due after a day, or when the log exceeds both of the following limits.
    base_age_ms: int = 86_400_000
    base_log_bytes: int = 1 << 30
    base_log_factor: int = 2  # times the size of the last base snapshot
    # Kept beyond the retention period, because a slot in transit is restored from an earlier position
    margin_ms: int = 3_600_000
    deletes_max: int = 1000  # per request


class Progress(NamedTuple):
    """The state of a shard's archive after a call of the writer."""

    archived: Archived
    base_offset: Offset | None  # of the newest base snapshot; None until the generation has one
    wants_base: bool
    is_pruning: bool  # `prune` has further steps
    idle_ms: int  # if a flush is deferred: the time up to which the log has nothing but time marks
    history: History
    repairs: int  # how often the writer has replaced missing metadata
    prune_failure: str  # why the last pruning ended early
    store_warning: str
    copy_id: int  # 0 until the owner record is known to have this writer's id


class ArchiveEnd(NamedTuple):
    """The end of one history in a shard's archive."""

    position: StreamPoint
    time_ms: int
    owns_slots: bool
    defect: str  # why `append` cannot continue here, so that a new generation is needed; "" if it can
    origin_id: int
    conflict_id: int  # the copy id of its writer if that has a conflict record, and otherwise 0


class LastWriter(NamedTuple):
    """The traces of the primary that has last written a shard's archive."""

    record: WriterRecord | None = None
    is_own: bool = False  # the record is that of the writer that has read it
    position: StreamPoint | None = None  # the end of the newest segment
    time_ms: int = 0  # of that segment, the record or the owner record, whichever is latest
    owner_id: int = 0  # the copy id in the owner record; 0 if there is none
    stopped_id: int = 0  # that of the owner record


class _End(NamedTuple):
    """The extent of a generation. A greater value means that a writer has added to the generation."""

    offset: int = 0
    has_base: bool = False

    @classmethod
    def of(cls, generation: Generation) -> _End:
        return cls(generation.tail.end if generation.tail else 0, bool(generation.bases))


class ShardWriter:
    """The writer of one shard's archive. Its methods raise AzimuthError if the store fails."""

    def __init__(
        self,
        store: ArchiveStore,
        cluster: ClusterInfo,
        shard: ShardId,
        key: ArchiveKey,
        policy: ArchivePolicy,
    ) -> None:
        self._store = store
        self._cluster = cluster
        self._shard = shard
        self._metadata = Metadata(store, cluster, key)
        self._profiles = ProfileWriter(store, cluster.cluster_id, shard)
        self._records = WriterRecords(store, cluster.cluster_id, shard)
        self._owners = WriterRecords(store, cluster.cluster_id, OWNER)
        self._copy_id = self._confirmed_copy_id = 0
        self._last_writer = LastWriter()
        self._due_record: WriterRecord | None = (
            None  # stored by the next write, so a full store is pruned first
        )
        self._resumed_ends: dict[str, _End] = {}  # of the generations that the last writer may still add to
        self._origin_id = 0
        self._policy = policy
        self._marks = MarkFormat(cluster.cluster_id)
        self._keys: FileKeys | None = None
        self._key_id = ""
        self._next_generation = 1
        self._history = History()
        self._unvisited: list[str] = []  # the generations that `find_earlier_history` has not looked at
        self._visited: set[int] = set()  # the histories whose ends have been returned
        self._sha256 = hashlib.sha256()  # of the parts of the base snapshot that is being added
        self._pruning: Iterator[None] | None = None
        self._prune_failure = ""
        # The generation that is being written; `_start` sets these.
        self._folder = ""
        self._header = SegmentHeader(LOG_START, LOG_START, [], [], Timeline(), [])  # of the open segment
        self._effects: list[bytes] = []  # of the open segment
        self._has_marks = False  # whether the open segment has a mark of its own
        self._stored: Segment | None = None  # the last segment that was stored
        self._archived = Archived()  # the end of that segment
        self._base: Base | None = None  # the newest base snapshot
        self._base_size = self._base_ms = 0
        self._has_changes = False  # whether anything but time marks has been added since the last flush
        self._idle_since_ms = self._deferred_until_ms = 0

    # -- starting --

    def resume(self) -> ArchiveEnd | None:
        """Find the end of the archive, from which `append` continues unless it has a defect.

        Returns None if the archive is empty. In that case, and after a defect, the caller must call `begin`.
        """
        self._keys, self._key_id = self._metadata.open()
        last = self._last_writer = self._read_records()
        folders = generation_folders(self._store, self._cluster.cluster_id, self._shard)
        reserved = self._records.newest.generation if self._records.newest else 0
        self._next_generation = max([reserved, *map(generation_number, folders)]) + 1
        reserved_folder = generation_folder(self._cluster.cluster_id, self._shard, reserved)
        self._resumed_ends = {reserved_folder: _End()} if reserved and reserved_folder not in folders else {}
        self._history, self._unvisited, self._visited = History(), [], set()
        newest = None
        while folders and (newest is None or newest.defect):
            generation = list_end(self._store, folders.pop())
            self._resumed_ends[generation.folder] = _End.of(generation)
            if (header := read_tail(self._store, generation)) is None:
                continue
            if newest is None:
                time_ms = max(last.time_ms, header.timeline.last.time_ms if header.timeline.last else 0)
                self._last_writer = last._replace(position=header.end, time_ms=time_ms)
                self._history, self._unvisited, self._visited = (
                    header.history,
                    [*folders],
                    {header.history.number},
                )
            elif header.history != self._history:
                break
            end = self._end_of(generation, header, self._continue(generation, header))
            newest = newest if newest is not None and end.defect else end
        return newest

    def _read_records(self) -> LastWriter:
        owner, record = self._owners.read_newest(), self._records.read_newest()
        if owner and owner.shard == self._shard and not (record and record.copy_id == owner.copy_id):
            record = owner  # its writer has stopped between the two records
        return LastWriter(
            record,
            is_own=record is not None and record in (self._records.own, self._owners.own),
            time_ms=max((it.time_ms for it in (owner, record) if it), default=0),
            owner_id=owner.copy_id if owner else 0,
            stopped_id=owner.stopped_id if owner else 0,
        )

    def last_writes(self) -> frozenset[tuple[int, int]]:
        """Return the times at which all shards have last written, each with its longest idle time."""
        return last_writes(self._store, self._cluster.cluster_id)

    def last_writer(self) -> LastWriter:
        """Return what `resume` has found about the previous writer."""
        return self._last_writer

    def record_conflict(self) -> None:
        """Store a conflict record for the owner that `resume` has found, if there is an owner."""
        if owner_id := self._last_writer.owner_id:
            name = conflict_record(self._cluster.cluster_id, owner_id)
            self._store.create(name, encode_object(name, {}))

    def take_over(self, record: WriterRecord, origin_id: int) -> None:
        """Make the next write store `record` first, and fail if another writer has followed `last_writer`.
        A record with a new copy id also becomes the owner record, and one without an id is not stored.
        `origin_id` identifies the log that is to be archived."""
        self._due_record, self._origin_id, self._copy_id = record, origin_id, record.copy_id

    def _confirm_records(self) -> None:
        """Create the records that `take_over` and `begin` have made due. Raises AzimuthError if another
        writer has followed."""
        if not self._copy_id:
            return
        due, self._due_record = self._due_record, None
        if due is not None and due.copy_id != self._last_writer.owner_id:
            self._check_ends()  # so that an owner that still writes is not displaced in vain
            if not self._owners.maybe_create(due):
                raise OwnerChanged
        else:
            self._check_owner()
        record = self._records.newest if due is None else self._with_takeovers(due)
        assert record is not None
        self._confirmed_copy_id = self._copy_id
        if due is not None or record.generation < self._next_generation - 1:
            is_writer = self._records.maybe_create(record._replace(generation=self._next_generation - 1))
        else:
            is_writer = self._records.is_unchanged()
        if not is_writer:
            raise AzimuthError("another primary has taken over, or its writer record was deleted")

    def _check_owner(self) -> None:
        """Raise OwnerChanged if the owner record is no longer the one that this writer has read or
        created."""
        if self._copy_id and not self._owners.is_unchanged():
            raise OwnerChanged

    def _check_ends(self) -> None:
        """Raise OwnerChanged if the archive has grown since `resume`, because this log may lack the new
        part."""
        if any(_End.of(list_end(self._store, folder)) > end for folder, end in self._resumed_ends.items()):
            raise OwnerChanged

    def _with_takeovers(self, record: WriterRecord) -> WriterRecord:
        """Return `record` with the takeovers of the previous writer record, and with its own if that is of
        another copy. The owner record must exist already. Raises OwnerChanged."""
        previous = self._records.newest
        earlier = previous.takeovers if previous else ()
        if previous is not None and previous.copy_id == record.copy_id:
            return record._replace(takeovers=earlier)
        self._check_ends()
        ends = {generation_number(folder): end.offset for folder, end in self._resumed_ends.items()}
        kept = [it for it in earlier if it.generation not in ends or it.offset < ends[it.generation]]
        return record._replace(takeovers=(*kept, *(Takeover(*end, record.copy_id) for end in ends.items())))

    def find_earlier_history(self) -> ArchiveEnd | None:
        """Return the end of the next older history, for a log that does not continue the last one that was
        returned. `begin` then continues that history. Returns None if there is none."""
        while self._unvisited:
            generation = list_end(self._store, self._unvisited.pop())
            header = read_tail(self._store, generation)
            if header is not None and header.history.number not in self._visited:
                self._history = header.history
                self._visited.add(header.history.number)
                return self._end_of(generation, header, "the shard has returned to its earlier disks")
        return None

    def _end_of(self, generation: Generation, header: SegmentHeader, defect: str) -> ArchiveEnd:
        copy_id = header.copies[-1].copy_id if header.copies else 0
        has_conflict = copy_id and self._store.read(conflict_record(self._cluster.cluster_id, copy_id), 1)
        return ArchiveEnd(
            header.end,
            generation.max_ms,
            header.owns_slots(self._shard),
            defect,
            header.origin_id,
            copy_id if has_conflict else 0,
        )

    def _continue(self, generation: Generation, header: SegmentHeader) -> str:
        """Prepare to append after the generation's last segment, which has `header`. Returns the reason if
        its end cannot be restored, and otherwise ""."""
        tail, base = generation.tail, generation.base_for(header.end.offset)
        if tail is None or base is None:
            return generation.describe_missing()
        samples = {tail.name, (generation.segment_at(base.offset) or tail).name}
        samples |= {base.part_name(0)} if base.parts else set()
        try:
            base_size = read_fields(self._store, base.name)["size"]
            if not all(can_decrypt(self._store, name, self._keys) for name in sorted(samples)):
                return f"{generation.folder} is encrypted with a key that the store has lost"
        except ArchiveDamaged as error:
            return str(error)
        header.begin_next()
        self._start(generation.folder, header)
        self._base, self._base_size, self._stored = base, base_size, tail
        later = (each.min_ms for each in generation.segments if each.end > base.offset and each.spans)
        self._base_ms = next(later, 0)
        return ""

    def begin(
        self,
        start: StreamPoint,
        initial_slots: Sequence[str],
        record: SlotRecord,
        lost_ms: int = 0,
        incomplete: str = "",
    ) -> Progress:
        """Begin a new generation at `start`. Nothing in it can be restored until the caller has added the
        base snapshot of that position.

        If `lost_ms` is set, the shard has lost the log that was archived until that time, and the generation
        begins a new history. `incomplete` says why the data at `start` are incomplete.
        """
        folder = generation_folder(self._cluster.cluster_id, self._shard, self._next_generation)
        if lost_ms:
            self._history = History(self._next_generation, lost_ms)
        self._next_generation += 1
        changes = [SlotChange(start.offset, record)]
        self._start(folder, SegmentHeader(start, start, list(initial_slots), changes, Timeline(), []))
        self._header.origin_id = self._origin_id
        self._header.incomplete = [CompletenessChange(start.offset, incomplete, 0)] if incomplete else []
        return self.progress()

    def _start(self, folder: str, header: SegmentHeader) -> None:
        header.history, header.key_id = self._history, self._key_id
        self._folder, self._header = folder, header
        self._effects, self._has_marks = [], False
        self._stored = self._base = None
        self._base_size = self._base_ms = self._idle_since_ms = self._deferred_until_ms = 0
        self._has_changes = True
        self._note_stored()

    def _note_stored(self) -> None:
        end = self._header.end
        self._archived = Archived(end.index, end.offset, self._last_mark_ms())
        self._base_ms = self._base_ms or self._archived.time_ms

    def _last_mark_ms(self) -> int:
        last = self._header.timeline.last
        return 0 if last is None else last.time_ms

    def progress(self) -> Progress:
        archived, base, policy = self._archived, self._base, self._policy
        bytes_max = max(policy.base_log_bytes, policy.base_log_factor * self._base_size)
        is_old = abs(archived.time_ms - self._base_ms) > policy.base_age_ms
        return Progress(
            archived=archived._replace(time_ms=0) if base is None else archived,
            base_offset=None if base is None else base.offset,
            wants_base=base is not None and (is_old or archived.offset - base.offset > bytes_max),
            is_pruning=self._pruning is not None,
            idle_ms=self._last_mark_ms() if self._deferred_until_ms and not self._has_changes else 0,
            history=self._history,
            repairs=self._metadata.repairs,
            prune_failure=self._prune_failure,
            store_warning=self._metadata.warning,
            copy_id=self._confirmed_copy_id,
        )

    # -- the log --

    def update_profile(self, profile: bytes, changed_ms: int) -> None:
        """Note the cluster's encoded `profile`, which is stored before the next segment."""
        self._profiles.update(profile, changed_ms)

    def append(
        self,
        entries: Sequence[Entry],
        end: StreamPoint,
        modules: Mapping[str, int],
        *,
        flush: bool,
        may_defer: bool = False,
        incomplete: Sequence[tuple[Index, str]] = (),
    ) -> Progress:
        """Add the next committed entries, which end at `end`. They are stored if `flush` is set or the
        segment is full. With `may_defer`, an idle shard skips most flushes.

        `modules` are those that the engine has loaded. `incomplete` says why the data are incomplete from
        each of some entries on, in ascending order; "" means complete.
        """
        header = self._header
        header.add_copy(self._copy_id)
        offset = header.end.offset
        for entry in entries:
            if entry.term != header.end.term:
                header.on_new_term(offset)
            version, is_effects = header.changes[-1].record.version, entry.kind is EntryKind.EFFECTS
            header.timeline.on_entry(entry.term, offset, version, has_effects=is_effects)
            reason = next((text for index, text in reversed(incomplete) if index <= entry.index), None)
            if reason is not None and reason != header.incomplete_at(offset + 1):
                header.incomplete.append(CompletenessChange(offset, reason, self._last_mark_ms()))
            self._has_changes |= not is_effects
            if is_effects:
                offset = self._add_effects(entry.payload, offset, version)
            elif entry.kind is EntryKind.SLOTS and (record := decode_record(entry.payload)).version > version:
                header.changes.append(SlotChange(offset, record))
        assert offset == end.offset, "the entries do not continue the archive"
        header.end, header.modules = end, dict(modules)
        if end.offset > self._archived.offset:
            self._maybe_store(flush=flush, may_defer=may_defer)
        return self.progress()

    def _add_effects(self, payload: bytes, offset: Offset, slots_version: int) -> Offset:
        """Add an entry's effects, which begin at `offset`, to the open segment. Returns their end."""
        header, effects = self._header, payload[HEADER_BYTES:]
        self._effects.append(effects)
        if (engine := major_minor_in(payload).hex()) not in header.engines:
            header.engines.append(engine)
        other_bytes = len(effects) - len(SELECT_0) * effects.startswith(SELECT_0)
        for mark in self._marks.marks(effects):
            header.timeline.on_mark(mark, Offset(offset + mark.end), slots_version)
            self._has_marks = True
            other_bytes -= mark.end - mark.start
        self._has_changes |= other_bytes > 0
        return Offset(offset + len(effects))

    def _maybe_store(self, *, flush: bool, may_defer: bool) -> None:
        """Store the open segment if it is full, if a flush is due, or if a write has ended an idle period."""
        header, policy, now_ms = self._header, self._policy, self._last_mark_ms()
        is_idle = may_defer and not self._has_changes and self._base is not None
        if is_idle and self._idle_since_ms <= now_ms < self._deferred_until_ms:
            return
        is_full = header.end.offset - header.start.offset >= policy.segment_bytes
        if not (flush or is_full or self._deferred_until_ms):
            return
        if not is_idle or now_ms < self._idle_since_ms:
            self._idle_since_ms = now_ms
        deferral_ms = min(2 * (now_ms - self._idle_since_ms), policy.idle_flush_ms_max)
        self._deferred_until_ms = now_ms + deferral_ms if deferral_ms else 0
        header.idle_until_ms = self._deferred_until_ms
        self._check_needed_objects(now_ms if flush else None)
        self._store_segment()

    def _check_needed_objects(self, now_ms: int | None) -> None:
        """Raise ArchiveDamaged if the last segment or the base snapshot was deleted. If `now_ms` is given,
        also check the metadata."""
        for needed in (self._stored, self._base):
            if needed is not None and self._store.read(needed.name, 1) is None:
                raise ArchiveDamaged(f"{needed.name} was deleted")
        if now_ms is not None:
            self._metadata.check(now_ms)

    def _store_segment(self) -> None:
        header, previous = self._header, self._stored
        spans = header.timeline.spans if self._has_marks else []
        times = [point.time_ms for span in spans for point in (span[0], span[-1])] or [0]
        segment = Segment(
            self._folder, header.start.offset, header.end.offset, min(times), max(times), len(spans)
        )
        body = b"".join(self._effects)
        self._confirm_records()
        self._profiles.maybe_store(self._folder, self._archived.time_ms, self._metadata.repairs, self._keys)
        data = encode_object(segment.name, header.encode(), body, self._keys)
        is_created = self._store.create(segment.name, data)
        self._check_owner()
        if not is_created:  # the object may have another copy's effects; a longer segment gets another name
            self._deferred_until_ms = 0
            return
        self._stored, self._has_changes = segment, False
        self._note_stored()
        if previous is not None and previous.start == segment.start:
            self._store.delete(previous.name)
        if len(body) >= self._policy.small_segment_bytes or header.idle_until_ms:
            self._effects, self._has_marks = [], False
            header.begin_next()

    # -- base snapshots --

    def add_part(self, header: BaseHeader, number: int, data: bytes) -> Progress:
        """Store part `number` of a base snapshot. All parts but the last have `part_bytes` bytes."""
        name = self._name_of(header).part_name(number)
        self._sha256 = self._sha256 if number else hashlib.sha256()
        self._sha256.update(data)
        self._confirm_records()
        self._store.write(name, encode_object(name, {}, data, self._keys))
        return self.progress()

    def finish_base(self, header: BaseHeader) -> Progress | None:
        """Complete a base snapshot whose parts are stored. The archive must already reach its offset. Returns
        None, and completes nothing, if the parts do not have the header's SHA-256."""
        if header.size and self._sha256.hexdigest() != header.sha256:
            return None
        base = self._name_of(header)
        self._confirm_records()
        self._store.write(base.name, encode_object(base.name, header._asdict()))
        self._check_owner()
        self._base, self._base_size, self._base_ms = base, header.size, self._archived.time_ms
        return self.progress()

    def _name_of(self, header: BaseHeader) -> Base:
        parts = -(-header.size // self._policy.part_bytes)
        return Base(self._folder, header.offset, header.sha256[:16], parts)

    # -- pruning --

    def prune(self, cutoff_ms: int, shards: Sequence[ShardId] | None) -> Progress:
        """Do the next step of deleting the objects that no time from `cutoff_ms` on needs. Call it again
        while the result has `is_pruning`; the arguments of the first call apply until then.

        If `shards` lists the cluster's shards, the archives of removed shards are included. An error of the
        store is returned as `prune_failure`, so that it does not stop the archiving. Raises ArchiveDamaged if
        the end of the archive cannot be restored any more, or OwnerChanged.
        """
        steps, self._pruning = self._pruning or self._prune(cutoff_ms - self._policy.margin_ms, shards), None
        try:
            next(steps)
            self._pruning = steps
        except StopIteration:
            self._prune_failure = ""
        except ArchiveDamaged, OwnerChanged:
            raise
        except AzimuthError as error:
            self._prune_failure = str(error)
        return self.progress()

    def _prune(self, cutoff_ms: int, shards: Sequence[ShardId] | None) -> Iterator[None]:
        store, cluster_id = self._store, self._cluster.cluster_id
        removed = [] if shards is None else sorted({*list_shards(store, cluster_id)} - {*shards})
        kept = KeptTimes(store, cluster_id, self._policy.margin_ms)
        for shard in (self._shard, *removed):
            for folder in generation_folders(store, cluster_id, shard):
                current = self._folder if shard == self._shard else ""
                yield from prune_generation(store, folder, cutoff_ms, current, self._delete_expired, kept)
        if self._base is not None and not list_end(store, self._folder).base_for(self._archived.offset):
            raise ArchiveDamaged(f"objects in {self._folder} were deleted")

    def _delete_expired(self, names: list[str]) -> int:
        """Delete the first of `names`, and return their number. Raises OwnerChanged. A request that is in
        flight during a takeover is harmless, because the end from which the new owner continues had not
        expired."""
        self._check_owner()
        return self._store.delete_many(names[: self._policy.deletes_max])
