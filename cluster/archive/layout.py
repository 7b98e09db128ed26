"""The names and headers of the objects in a cluster's log archive.

    archive.CLUSTER_ID/cluster                                    `ClusterInfo`
    archive.CLUSTER_ID/key                                        the wrapped key, if the archive is encrypted
    archive.CLUSTER_ID/profiles/SHARD/GENERATION-TIME             users and settings (profiles.py)
    archive.CLUSTER_ID/writers/owner/NUMBER                       the owner record (writer_records.py)
    archive.CLUSTER_ID/writers/conflicts/COPY_ID                  a conflict record (writer_records.py)
    archive.CLUSTER_ID/writers/SHARD/NUMBER                       a writer record (writer_records.py)
    archive.CLUSTER_ID/SHARD/GENERATION/START-END-MIN-MAX-N.log   a segment: the effects `[START, END)`
    archive.CLUSTER_ID/SHARD/GENERATION/OFFSET-HASH-I.part        part I of a base snapshot's RDB file
    archive.CLUSTER_ID/SHARD/GENERATION/OFFSET-HASH-N.base        the header of a base snapshot of N parts

A segment's name has the earliest and latest time of its N spans (timeline.py), so that a listing is enough to
find gaps and to prune. A base snapshot exists once its header does, which is written last. A *generation* is
a part of the archive with one history. A new one begins whenever a node cannot continue the archive from its
log. Offsets of different generations are never combined. Readers ignore fields that they do not know.
"""

import re
from dataclasses import asdict, dataclass, field
from typing import Final, NamedTuple

from azimuth.cluster.archive.objects import Fields
from azimuth.cluster.archive.timeline import Timeline, decode_timeline
from azimuth.cluster.shard.routing.slot_ownership import SlotRecord, decode_record
from azimuth.cluster.shard.routing.slots import parse_slot_range
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.types import Offset, Slot

ARCHIVE_PREFIX: Final = "archive."
COMPLETENESS_CHANGES_KEPT: Final = 16  # from earlier segments, so that the last header can list them
COPIES_KEPT: Final = 8
_SEGMENT: Final = re.compile(r"(.*/\d+/)(\d+)-(\d+)-(\d+)-(\d+)-(\d+)\.log")
_BASE: Final = re.compile(r"(.*/\d+/)(\d+)-([0-9a-f]+)-(\d+)\.(base|part)")


class ClusterInfo(NamedTuple):
    """The identity of the cluster that an archive belongs to."""

    cluster_id: str
    name: str
    plain: bool


def archive_folder(cluster_id: str) -> str:
    return f"{ARCHIVE_PREFIX}{cluster_id}/"


def cluster_object(cluster_id: str) -> str:
    return f"{archive_folder(cluster_id)}cluster"


def key_object(cluster_id: str) -> str:
    return f"{archive_folder(cluster_id)}key"


def writers_folder(cluster_id: str, shard: str) -> str:
    return f"{archive_folder(cluster_id)}writers/{shard}/"


def shard_folder(cluster_id: str, shard: str) -> str:
    return f"{archive_folder(cluster_id)}{shard}/"


def generation_folder(cluster_id: str, shard: str, generation: int) -> str:
    return f"{shard_folder(cluster_id, shard)}{generation:06d}/"


def generation_number(folder: str) -> int:
    return int(folder.split("/")[-2])


def writers_folder_of(folder: str) -> str:
    """Return the folder with the writer records of the shard that has the generation in `folder`."""
    archive, shard, *_ = folder.split("/")
    return writers_folder(archive.removeprefix(ARCHIVE_PREFIX), shard)


def record_name(folder: str, number: int) -> str:
    return f"{folder}{number:09d}"


class Segment(NamedTuple):
    """The name of a segment. The last three fields are 0 if it contains no time mark."""

    folder: str
    start: Offset
    end: Offset
    min_ms: int
    max_ms: int
    spans: int

    @property
    def name(self) -> str:
        return f"{self.folder}{self.start:016d}-{self.end:016d}-{self.min_ms}-{self.max_ms}-{self.spans}.log"


class Base(NamedTuple):
    """The name of a base snapshot. One without parts stands for a shard without data."""

    folder: str
    offset: Offset
    hash: str  # the beginning of the file's SHA-256, because nodes write different files for the same data
    parts: int

    @property
    def name(self) -> str:
        return f"{self.folder}{self.offset:016d}-{self.hash}-{self.parts}.base"

    def part_name(self, number: int) -> str:
        return f"{self.folder}{self.offset:016d}-{self.hash}-{number}.part"


class Part(NamedTuple):
    """The name of a part of a base snapshot."""

    folder: str
    offset: Offset
    name: str


def parse_name(name: str) -> Segment | Base | Part | None:
    """Parse the name of an object in a shard's folder. Returns None for any other file."""
    parsed: Segment | Base | Part | None = None
    if found := _SEGMENT.fullmatch(name):
        start, end, min_ms, max_ms, spans = map(int, found.groups()[1:])
        parsed = Segment(found[1], Offset(start), Offset(end), min_ms, max_ms, spans)
    elif (found := _BASE.fullmatch(name)) and found[5] == "base":
        parsed = Base(found[1], Offset(int(found[2])), found[3], int(found[4]))
    elif found:
        parsed = Part(found[1], Offset(int(found[2])), name)
    return parsed if parsed is not None and parsed.name == name else None


class BaseHeader(NamedTuple):
    """The description of a base snapshot's RDB file."""

    offset: Offset
    stream_crc32c: int
    size: int
    sha256: str
    engine_version: str


class SlotChange(NamedTuple):
    """A shard's slot record, and the stream offset from which it applies."""

    offset: Offset
    record: SlotRecord


class History(NamedTuple):
    """The identity of a shard's log. A shard that loses all its disks begins a new history."""

    number: int = 0  # of its first generation; 0 for the shard's first history
    lost_ms: int = 0  # the last archived time of the history before it


class CompletenessChange(NamedTuple):
    """The place at which a shard's data became incomplete, or complete again."""

    offset: int
    reason: str  # why they are incomplete; "" if they are complete
    after_ms: int  # the time of the last mark before it; 0 if it is not known


class CopyExtent(NamedTuple):
    """The part of a generation's log that one running copy of the cluster (writer_records.py) has had."""

    copy_id: int
    end: int | None  # the offset at which the last term that it has archived ended; None until then


@dataclass(slots=True)
class SegmentHeader:
    """The description of a segment's effects. It also holds all the state that a writer needs to continue."""

    start: StreamPoint
    end: StreamPoint
    initial_slots: list[str]  # the ranges that the shard owns unless its slot record says otherwise
    changes: list[SlotChange]  # ascending, beginning with the record of the timeline's first point
    timeline: Timeline
    engines: list[str]  # the versions that wrote the effects, in hex (shard/engine_version.py)
    modules: dict[str, int] = field(default_factory=dict)  # that the engine had loaded (shard/modules.py)
    history: History = History()  # noqa: RUF009  # it is immutable
    key_id: str = ""  # of the key that encrypts the body; "" if there is none, or it is not recorded
    incomplete: list[CompletenessChange] = field(default_factory=list)  # ascending; includes earlier ones
    # Set by an idle shard: until this time, the next segment is stored only after a write, and then at once.
    idle_until_ms: int = 0
    origin_id: int = 0  # of the log's history record (shard/history.py)
    copies: list[CopyExtent] = field(default_factory=list)  # the last ones that have written the generation

    def add_copy(self, copy_id: int) -> None:
        """Record that the copy `copy_id` writes the generation from now on. 0 means an unknown one."""
        if not copy_id:
            self.copies = []
        elif not self.copies or self.copies[-1].copy_id != copy_id:
            self.copies = [*self.copies, CopyExtent(copy_id, None)][-COPIES_KEPT:]

    def on_new_term(self, offset: int) -> None:
        """End the extents of the earlier copies at `offset`, because they may have elected another
        primary."""
        self.copies[:-1] = [it._replace(end=offset) if it.end is None else it for it in self.copies[:-1]]

    def copies_at(self, offset: int) -> set[int]:
        """Return the ids of the copies that are known to have had the data at `offset`."""
        return {it.copy_id for it in self.copies if it.end is None or offset <= it.end}

    def incomplete_at(self, offset: int) -> str:
        """Return why the data at `offset` are incomplete, or "" if they are complete."""
        return next((it.reason for it in reversed(self.incomplete) if it.offset < offset), "")

    def owns_slots(self, shard: str) -> bool:
        """Return whether `shard` owns any slot at the end of the segment."""
        ownership = self.changes[-1].record.ownership
        initial = (
            Slot(at)
            for first, last in map(parse_slot_range, self.initial_slots)
            for at in range(first, last + 1)
        )
        return any(run.since.shard == shard for run in ownership.runs) or any(
            ownership.since(slot) is None for slot in initial
        )

    def encode(self) -> Fields:
        return {
            "start": asdict(self.start),
            "end": asdict(self.end),
            "initial_slots": self.initial_slots,
            # A restore needs no field that the second format of the slot record has added.
            "changes": [[offset, record.in_old_format().encode().hex()] for offset, record in self.changes],
            "timeline": asdict(self.timeline),
            "engines": self.engines,
            "modules": self.modules,
            "history": self.history,
            "key_id": self.key_id,
            "incomplete": self.incomplete,
            "idle_until_ms": self.idle_until_ms,
            "origin_id": self.origin_id,
            "copies": self.copies,
        }

    def begin_next(self) -> None:
        """Turn this header into that of the following segment, which is still empty."""
        self.timeline.begin_segment()
        last = self.timeline.last
        needed = self.changes[-1].record.version if last is None else last.slots_version
        self.changes = [change for change in self.changes if change.record.version >= needed]
        self.start, self.engines = self.end, []
        needed = self.end.offset if last is None else last.offset
        while len(self.incomplete) > COMPLETENESS_CHANGES_KEPT and self.incomplete[1].offset < needed:
            del self.incomplete[0]


def decode_segment_header(fields: Fields) -> SegmentHeader:
    return SegmentHeader(
        start=StreamPoint(**fields["start"]),
        end=StreamPoint(**fields["end"]),
        initial_slots=fields["initial_slots"],
        changes=[SlotChange(offset, decode_record(bytes.fromhex(it))) for offset, it in fields["changes"]],
        timeline=decode_timeline(fields["timeline"]),
        engines=fields["engines"],
        modules=fields["modules"],
        history=History(*fields.get("history", ())),
        key_id=fields.get("key_id", ""),
        incomplete=[CompletenessChange(*each) for each in fields.get("incomplete", ())],
        idle_until_ms=fields.get("idle_until_ms", 0),
        origin_id=fields.get("origin_id", 0),
        copies=[CopyExtent(*each) for each in fields.get("copies", ())],
    )
