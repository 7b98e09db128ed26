"""Appends committed log entries and base snapshots to one shard's archive, and prunes it.

The methods block on the store, so a node calls them through a worker (node/archive/archiver.py). After any
error the caller must start again with `resume`.

A small segment is not closed when it is stored. The next flush stores it again with the new effects and then
deletes the shorter version, so a quiet shard makes few objects.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.archive.catalog import Generation, list_generations, list_shards
from azimuth.cluster.shard.archive.layout import (
    Base,
    BaseHeader,
    ClusterInfo,
    Segment,
    SegmentHeader,
    SlotChange,
    cluster_object,
    decode_segment_header,
    generation_folder,
)
from azimuth.cluster.shard.archive.marks import Archived, MarkFormat
from azimuth.cluster.shard.archive.objects import ArchiveDamaged, ArchiveStore, encode_object, read_fields
from azimuth.cluster.shard.archive.pruning import expired_objects
from azimuth.cluster.shard.archive.timeline import Timeline
from azimuth.cluster.shard.log_reader import LOG_START
from azimuth.cluster.shard.routing.slot_ownership import SlotRecord, decode_record
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.shard.stream import HEADER_BYTES, major_minor_in
from azimuth.cluster.types import Offset, ShardId
from azimuth.cluster.wal.encryption import FileKeys


@dataclass(frozen=True, slots=True)
class ArchivePolicy:
    """The sizes and intervals of archiving. The simulator uses tiny values."""

    flush_us: int = 10_000_000
    retry_us: int = 5_000_000
    prune_us: int = 3_600_000_000
    batch_bytes: int = 1 << 20  # of log entries that the node passes to the writer at once
    segment_bytes: int = 8 << 20  # a segment of this size is stored without waiting for a flush
    small_segment_bytes: int = 256 << 10  # a smaller segment is extended by the next flush
    part_bytes: int = 4 << 20
    # A new base snapshot is due after a day, or when the log exceeds both of the following limits.
    base_age_ms: int = 86_400_000
    base_log_bytes: int = 1 << 30
    base_log_factor: int = 2  # times the size of the last base snapshot
    # Kept beyond the retention period, because a slot in transit is restored from an earlier position
    margin_ms: int = 3_600_000
    deletes_max: int = 100  # per call, so that pruning does not delay the log


class Progress(NamedTuple):
    """The state of a shard's archive after a call of the writer."""

    archived: Archived
    base_offset: Offset | None  # of the newest base snapshot; None until the generation has one
    wants_base: bool
    has_expired_objects: bool  # `delete_expired` has work


class ShardWriter:
    """The writer of one shard's archive. Its methods raise AzimuthError if the store fails."""

    def __init__(
        self,
        store: ArchiveStore,
        cluster: ClusterInfo,
        shard: ShardId,
        open_keys: Callable[[], FileKeys | None],
        policy: ArchivePolicy,
    ) -> None:
        """Create the writer. `open_keys()` returns the archive's key, or None if it is not encrypted."""
        self._store = store
        self._cluster = cluster
        self._shard = shard
        self._open_keys = open_keys
        self._policy = policy
        self._marks = MarkFormat(cluster.cluster_id)
        self._keys: FileKeys | None = None
        self._next_generation = 1
        self._sha256 = hashlib.sha256()  # of the parts of the base snapshot that is being added
        self._expired: list[str] = []
        # The generation that is being written; `_start` sets these.
        self._folder = ""
        self._header = SegmentHeader(LOG_START, LOG_START, [], [], Timeline(), [])  # of the open segment
        self._effects: list[bytes] = []  # of the open segment
        self._has_marks = False  # whether the open segment has a mark of its own
        self._stored: Segment | None = None  # the last segment that was stored
        self._archived = Archived()  # the end of that segment
        self._base: Base | None = None  # the newest base snapshot
        self._base_size = self._base_ms = 0

    # -- starting --

    def resume(self) -> StreamPoint | None:
        """Find the end of the archive, and return the log position from which `append` continues.

        Returns None if there is nothing to continue. The caller must then call `begin`.
        """
        store, cluster = self._store, self._cluster
        name = cluster_object(cluster.cluster_id)
        if store.read(name, 1) is None:  # a full store must still be pruned
            store.create(name, encode_object(name, cluster._asdict()))
        self._keys = self._open_keys()
        generations = list_generations(store, cluster.cluster_id, self._shard)
        self._next_generation = generations[-1].number + 1 if generations else 1
        for generation in reversed(generations):
            if self._maybe_continue(generation):
                return self._header.end
        return None

    def _maybe_continue(self, generation: Generation) -> bool:
        tail = generation.tail
        base = None if tail is None else generation.base_for(tail.end)
        if tail is None or base is None:
            return False
        try:
            header = decode_segment_header(read_fields(self._store, tail.name))
            base_size = read_fields(self._store, base.name)["size"]
        except ArchiveDamaged:
            return False
        header.begin_next()
        self._start(generation.folder, header)
        self._base, self._base_size, self._stored = base, base_size, tail
        later = (each.min_ms for each in generation.segments if each.end > base.offset and each.spans)
        self._base_ms = next(later, 0)
        return True

    def begin(self, start: StreamPoint, initial_slots: Sequence[str], record: SlotRecord) -> Progress:
        """Begin a new generation at `start`. Nothing in it can be restored until the caller has added the
        base snapshot of that position."""
        folder = generation_folder(self._cluster.cluster_id, self._shard, self._next_generation)
        self._next_generation += 1
        changes = [SlotChange(start.offset, record)]
        self._start(folder, SegmentHeader(start, start, list(initial_slots), changes, Timeline(), []))
        return self.progress()

    def _start(self, folder: str, header: SegmentHeader) -> None:
        self._folder, self._header = folder, header
        self._effects, self._has_marks = [], False
        self._stored = self._base = None
        self._base_size = self._base_ms = 0
        self._note_stored()

    def _note_stored(self) -> None:
        end, last = self._header.end, self._header.timeline.last
        self._archived = Archived(end.index, end.offset, 0 if last is None else last.time_ms)
        self._base_ms = self._base_ms or self._archived.time_ms

    def progress(self) -> Progress:
        archived, base, policy = self._archived, self._base, self._policy
        if base is None:
            return Progress(archived._replace(time_ms=0), None, False, bool(self._expired))
        bytes_max = max(policy.base_log_bytes, policy.base_log_factor * self._base_size)
        is_old = abs(archived.time_ms - self._base_ms) > policy.base_age_ms
        wants_base = is_old or archived.offset - base.offset > bytes_max
        return Progress(archived, base.offset, wants_base, bool(self._expired))

    # -- the log --

    def append(
        self, entries: Sequence[Entry], end: StreamPoint, modules: Mapping[str, int], *, flush: bool
    ) -> Progress:
        """Add the next committed entries, which end at `end`. `modules` are those that the engine has
        loaded. The entries are stored if `flush` is set or the segment is full."""
        header = self._header
        offset = header.end.offset
        for entry in entries:
            version, is_effects = header.changes[-1].record.version, entry.kind is EntryKind.EFFECTS
            header.timeline.on_entry(entry.term, offset, version, has_effects=is_effects)
            if is_effects:
                offset = self._add_effects(entry.payload, offset, version)
            elif entry.kind is EntryKind.SLOTS and (record := decode_record(entry.payload)).version > version:
                header.changes.append(SlotChange(offset, record))
        assert offset == end.offset, "the entries do not continue the archive"
        header.end, header.modules = end, dict(modules)
        is_full = end.offset - header.start.offset >= self._policy.segment_bytes
        if (flush or is_full) and end.offset > self._archived.offset:
            self._store_segment()
        return self.progress()

    def _add_effects(self, payload: bytes, offset: Offset, slots_version: int) -> Offset:
        """Add an entry's effects, which begin at `offset`, to the open segment. Returns their end."""
        header, effects = self._header, payload[HEADER_BYTES:]
        self._effects.append(effects)
        if (engine := major_minor_in(payload).hex()) not in header.engines:
            header.engines.append(engine)
        for mark in self._marks.marks(effects):
            header.timeline.on_mark(mark, Offset(offset + mark.end), slots_version)
            self._has_marks = True
        return Offset(offset + len(effects))

    def _store_segment(self) -> None:
        header, previous = self._header, self._stored
        for needed in (previous, self._base):
            if needed is not None and self._store.read(needed.name, 1) is None:
                raise ArchiveDamaged(f"{needed.name} was deleted")
        spans = header.timeline.spans if self._has_marks else []
        times = [point.time_ms for span in spans for point in (span[0], span[-1])] or [0]
        segment = Segment(
            self._folder, header.start.offset, header.end.offset, min(times), max(times), len(spans)
        )
        body = b"".join(self._effects)
        self._store.write(segment.name, encode_object(segment.name, header.encode(), body, self._keys))
        self._stored = segment
        self._note_stored()
        if previous is not None and previous.start == segment.start:
            self._store.delete(previous.name)
        if len(body) >= self._policy.small_segment_bytes:
            self._effects, self._has_marks = [], False
            header.begin_next()

    # -- base snapshots --

    def add_part(self, header: BaseHeader, number: int, data: bytes) -> Progress:
        """Store part `number` of a base snapshot. All parts but the last have `part_bytes` bytes."""
        name = self._name_of(header).part_name(number)
        self._sha256 = self._sha256 if number else hashlib.sha256()
        self._sha256.update(data)
        self._store.write(name, encode_object(name, {}, data, self._keys))
        return self.progress()

    def finish_base(self, header: BaseHeader) -> Progress | None:
        """Complete a base snapshot whose parts are stored. The archive must already reach its offset. Returns
        None, and completes nothing, if the parts do not have the header's SHA-256."""
        if header.size and self._sha256.hexdigest() != header.sha256:
            return None
        base = self._name_of(header)
        self._store.write(base.name, encode_object(base.name, header._asdict()))
        self._base, self._base_size, self._base_ms = base, header.size, self._archived.time_ms
        return self.progress()

    def _name_of(self, header: BaseHeader) -> Base:
        parts = -(-header.size // self._policy.part_bytes)
        return Base(self._folder, header.offset, header.sha256[:16], parts)

    # -- pruning --

    def find_expired(self, cutoff_ms: int, shards: Sequence[ShardId] | None) -> Progress:
        """Find the objects that no time from `cutoff_ms` on needs, for `delete_expired`.

        If `shards` lists the cluster's shards, the archives of removed shards are included. Raises
        ArchiveDamaged if the end of the archive cannot be restored any more.
        """
        store, cluster_id = self._store, self._cluster.cluster_id
        cutoff_ms -= self._policy.margin_ms
        generations = list_generations(store, cluster_id, self._shard)
        current = [each for each in generations if each.folder == self._folder]
        if self._base is not None and not any(each.base_for(self._archived.offset) for each in current):
            raise ArchiveDamaged(f"objects in {self._folder} were deleted")
        self._expired = expired_objects(generations, cutoff_ms, self._folder)
        removed = [] if shards is None else sorted({*list_shards(store, cluster_id)} - {*shards})
        for shard in removed:
            self._expired += expired_objects(list_generations(store, cluster_id, shard), cutoff_ms)
        return self.progress()

    def delete_expired(self) -> Progress:
        """Delete some of the objects that `find_expired` has found."""
        count = self._policy.deletes_max
        some, self._expired = self._expired[:count], self._expired[count:]
        for name in some:
            self._store.delete(name)
        return self.progress()
