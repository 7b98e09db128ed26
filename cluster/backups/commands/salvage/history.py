"""Follows a node's log from its snapshot for as long as each entry continues the one before.

Effects carry the offset and checksum of the stream before them (shard/stream.py). So the result is exactly a
state that a primary's engine once had, also where damaged records hid that entries were replaced.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from azimuth.cluster.access import acl
from azimuth.cluster.archive.marks import MarkFormat, MarkKind
from azimuth.cluster.errors import WalCorrupt
from azimuth.cluster.migration import record
from azimuth.cluster.migration.completeness import incomplete_reason_of
from azimuth.cluster.node.stored_formats import NoopRecord, record_in_noop
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard import history, ledger, modules, settings
from azimuth.cluster.shard.envelope import decode_envelope
from azimuth.cluster.shard.routing.slot_ownership import SlotRecord, decode_record
from azimuth.cluster.shard.snapshot.manifest import Snapshot, decode_load
from azimuth.cluster.shard.stream import (
    HEADER_BYTES,
    StreamDiverged,
    decode_header,
    extend_crc,
    major_minor_in,
)

EntryAt = Callable[[int], Entry | None]  # returns the log entry with an index, or None if it is missing
FileBytes = Callable[[], Iterable[bytes]]


@dataclass(slots=True)
class History:
    """A shard's data as a base snapshot and the log entries after it, up to `index`."""

    base: Snapshot | None = None  # None: the shard's log from its beginning
    base_file: FileBytes = tuple
    entry_at: EntryAt = lambda index: None
    index: int = 0
    term: int = 0
    offset: int = 0
    crc: int = 0
    slots: SlotRecord = field(default_factory=SlotRecord)
    modules: dict[str, int] = field(default_factory=dict)  # those that the data need
    engine_versions: set[bytes] = field(default_factory=set)  # of the engines that wrote the effects
    marked_ms: int = 0  # Unix time of the last time mark, if the log is archived
    stop_reason: str = ""  # why the next entry cannot be used, although the log has it
    following: record.Record = field(default_factory=record.Record)  # of a live migration
    access: acl.Access = field(default_factory=acl.Access)  # the newest users
    reported_incomplete: str = ""  # why the data are incomplete, according to a shard that serves

    def incomplete_reason(self, slots: Iterable[str]) -> str:
        """Return why the data of the slot ranges `slots` are incomplete, or "" if they are complete."""
        return self.reported_incomplete or incomplete_reason_of(self.following.encode().hex(), slots)

    def start_from(self, base: Snapshot, base_file: FileBytes) -> None:
        """Replace the data with the snapshot `base`."""
        self.base, self.base_file = base, base_file
        self.index, self.term, self.offset, self.crc = base.index, base.term, base.offset, base.stream_crc32c
        self.modules = modules.highest(self.modules, dict(base.modules))
        self.engine_versions = set()
        self.following = record.decode(bytes.fromhex(base.following)) if base.following else record.Record()
        if base.access:
            self._note_users(bytes.fromhex(base.access))
        if base.moves:
            self._note_slots(bytes.fromhex(base.moves))

    def follow(self, entry_at: EntryAt, cluster_id: str, shard: str) -> None:
        """Extend the history with a log's entries, up to the first one that is missing or does not fit."""
        self.entry_at, marks = entry_at, MarkFormat(cluster_id)
        try:
            if (covered := entry_at(self.index)) is not None and covered.term != self.term:
                return  # the log is older than the snapshot, and was about to be replaced
            while (entry := entry_at(self.index + 1)) is not None:
                self._append(entry, marks, shard)
        except (ValueError, StreamDiverged, WalCorrupt) as error:
            self.stop_reason = f"entry {self.index + 1} cannot be used: {error}"

    def _append(self, entry: Entry, marks: MarkFormat, shard: str) -> None:
        payload = entry.payload
        if entry.term < self.term:
            raise ValueError("its term is lower than that of the entry before")
        if entry.kind is EntryKind.EFFECTS:
            start, crc, end = decode_header(payload)
            if (start, crc) != (self.offset, self.crc):
                raise ValueError("it does not continue the entry before")
            self.offset, self.crc = end, extend_crc(crc, payload[HEADER_BYTES:])
            self.engine_versions.add(major_minor_in(payload))
            self.following = self.following.after_effects(payload)
            for mark in marks.marks(payload[HEADER_BYTES:]):
                self.marked_ms = 0 if mark.kind is MarkKind.LAST else mark.time_ms
        elif entry.kind is EntryKind.SLOTS:
            self._note_slots(payload)
        elif entry.kind is EntryKind.CONTROL:
            self._note_users(payload)
        elif entry.kind is EntryKind.LOAD:
            first, manifest = decode_load(payload)
            self.start_from(manifest, lambda: (it.payload for it in self._entries(first, entry.index - 1)))
        elif entry.kind is EntryKind.RECORD:
            if (tag := decode_envelope(payload).tag) not in (ledger.TAG, history.TAG):
                raise ValueError(f"it has a record of the kind {tag!r}, from a newer version")
        elif record_in_noop(entry) is NoopRecord.MIGRATION:
            self.following = self.following.after_entry(record.decode(payload))
        elif record_in_noop(entry) is NoopRecord.SETTINGS and modules.PREFIX.encode() in payload:
            self._note_modules(payload, shard)
        self.index, self.term = entry.index, entry.term

    def _note_users(self, data: bytes) -> None:
        self.access = max(self.access, acl.decode(data), key=lambda access: access.version)

    def _note_slots(self, data: bytes) -> None:
        slots = decode_record(data)
        if slots.version >= self.slots.version:
            self.slots = slots

    def _note_modules(self, data: bytes, shard: str) -> None:
        try:
            names = settings.decode_record(data).values
        except ValueError:
            return  # another kind of record
        self.modules = modules.highest(self.modules, modules.needed_in(names, shard))

    def effects(self) -> Iterator[bytes]:
        """Yield the effects after the base."""
        for entry in self._entries(self.base.index + 1 if self.base else 1, self.index):
            if entry.kind is EntryKind.EFFECTS:
                yield entry.payload[HEADER_BYTES:]

    def _entries(self, first: int, last: int) -> Iterator[Entry]:
        for index in range(first, last + 1):
            if (entry := self.entry_at(index)) is None:
                raise WalCorrupt(f"entry {index} is missing from the log")
            yield entry
