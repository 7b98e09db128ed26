"""Records which running copy of a cluster owns its archive, and which primary writes each shard's part.

Before a primary stores anything, it creates its shard's record with the next number, which only one writer
can do. Unless its copy owns the archive already, it first creates the next *owner record* in the same way,
with a new *copy id*. It checks before each segment that neither has a later record, so a new owner stops all
shards of the former one. archive/takeover.py decides whether a primary may begin.

A request of the former owner may still be in flight. So each writer record passes on where the owners have
changed (late_segments.py), and reserves the number of a generation before anything is stored in it.

A copy that sees another one write stores a *conflict record* with the owner's copy id. That id is the time at
which the owner took over. The earlier times may be the waiting copy's only backup, so they no longer expire.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from typing import Final, NamedTuple

from azimuth.cluster.archive.catalog import list_shards
from azimuth.cluster.archive.late_segments import (
    Takeover,
    read_newest_record,
    record_numbers,
    takeovers_in,
)
from azimuth.cluster.archive.layout import record_name, writers_folder
from azimuth.cluster.archive.objects import ArchiveStore, encode_object
from azimuth.cluster.archive.pages import generation_folders, list_end, read_tail
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.shard.snapshot.manifest import StreamPoint

OWNER: Final = "owner"  # takes the place of the shard in the names of the owner records
CONFLICTS: Final = "conflicts"  # the same for the conflict records
OWNER_CHANGED: Final = "the owner of the archive must be determined again"


class OwnerChanged(AzimuthError):
    """Another copy of the cluster may have taken the archive over, or has written it since it was read."""

    def __init__(self) -> None:
        super().__init__(OWNER_CHANGED)


class WriterRecord(NamedTuple):
    """A primary that has begun to write the archive."""

    position: StreamPoint  # committed, and after a time mark of that primary, so no earlier copy has it
    time_ms: int
    addresses: Mapping[str, str]  # of the shard's members
    shard: str = ""
    copy_id: int = 0  # higher than those of the archive's earlier owners
    generation: int = 0  # the highest number that this or an earlier writer of the shard has reserved
    takeovers: tuple[Takeover, ...] = ()
    stopped_id: int = 0  # of the former owner, if this one has only presumed that it has stopped


class WriterRecords:
    """One writer's view of a shard's writer records, or of the owner records. Its methods raise AzimuthError
    if the store fails."""

    def __init__(self, store: ArchiveStore, cluster_id: str, shard: str) -> None:
        self.own: WriterRecord | None = None  # the last record that this writer has tried to create
        self.newest: WriterRecord | None = None  # the record that was last read or created
        self._store = store
        self._folder = writers_folder(cluster_id, shard)
        self._number = 0

    def read_newest(self) -> WriterRecord | None:
        """Return the newest record, or None if there is no readable one."""
        self._number, fields = read_newest_record(self._store, self._folder)
        self.newest = None
        if fields:
            self.newest = WriterRecord(
                StreamPoint(**fields["position"]),
                fields["time_ms"],
                fields["addresses"],
                fields.get("shard", ""),
                fields.get("copy_id", 0),
                fields.get("generation", 0),
                takeovers_in(fields),
                fields.get("stopped_id", 0),
            )
        return self.newest

    def is_unchanged(self) -> bool:
        """Return whether the record that was last read or created is still the newest."""
        if not self._number:
            return not record_numbers(self._store, self._folder)
        # Records are deleted in ascending order, so the later one is read first.
        return not self._exists(self._number + 1) and self._exists(self._number)

    def maybe_create(self, record: WriterRecord) -> bool:
        """Store `record` with the next number, and delete the earlier ones. Returns whether it is the
        newest."""
        self.own = self.newest = record
        self._number += 1
        name, fields = self._name(self._number), {**record._asdict(), "position": asdict(record.position)}
        if not self._store.create(name, encode_object(name, fields)):
            return False
        numbers = record_numbers(self._store, self._folder)
        with suppress(AzimuthError):  # pruning reports a store that refuses to delete
            for number in numbers[:-1]:
                self._store.delete(self._name(number))
        return numbers[-1:] == [self._number]

    def _exists(self, number: int) -> bool:
        return self._store.read(self._name(number), 1) is not None

    def _name(self, number: int) -> str:
        return record_name(self._folder, number)


def conflict_record(cluster_id: str, copy_id: int) -> str:
    return f"{writers_folder(cluster_id, CONFLICTS)}{copy_id}"


def list_conflicts(store: ArchiveStore, cluster_id: str) -> list[int]:
    """Return the ascending copy ids of the owners beside which another copy of the cluster has run."""
    return record_numbers(store, writers_folder(cluster_id, CONFLICTS))


def last_writes(store: ArchiveStore, cluster_id: str) -> frozenset[tuple[int, int]]:
    """Return the times of the newest records and of each generation's last segment. Each comes with the
    milliseconds for which an idle shard may defer its next segment."""
    writes: set[tuple[int, int]] = set()
    for shard in (OWNER, *list_shards(store, cluster_id)):
        if record := WriterRecords(store, cluster_id, shard).read_newest():
            writes.add((record.time_ms, 0))
        for folder in generation_folders(store, cluster_id, shard):
            generation = list_end(store, folder)
            if (header := read_tail(store, generation)) and (last := header.timeline.last):
                writes.add((last.time_ms, max(0, header.idle_until_ms - last.time_ms)))
            else:  # the writer may have just replaced the segment
                writes.add((generation.max_ms, 0))
    return frozenset(writes)
