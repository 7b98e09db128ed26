"""Records which primary writes a shard's archive, so that two running copies of a cluster never both do.

Before a primary stores anything, it creates the record with the next number, which only one writer can do. It
checks before each segment that no later record exists. node/archive/takeover.py decides whether it may begin.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from typing import NamedTuple

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.shard.archive.layout import writers_folder
from azimuth.cluster.shard.archive.objects import ArchiveDamaged, ArchiveStore, encode_object, read_fields
from azimuth.cluster.shard.snapshot.manifest import StreamPoint


class WriterRecord(NamedTuple):
    """A primary that has begun to write the archive."""

    position: StreamPoint  # committed, and after a time mark of that primary, so no earlier copy has it
    time_ms: int
    addresses: Mapping[str, str]  # of the shard's members


class WriterRecords:
    """One writer's view of a shard's writer records. Its methods raise AzimuthError if the store fails."""

    def __init__(self, store: ArchiveStore, cluster_id: str, shard: str) -> None:
        self.own: WriterRecord | None = None  # the last record that this writer has tried to create
        self.wanted: WriterRecord | None = (
            None  # created by the next `check`, so a full store is pruned first
        )
        self._store = store
        self._folder = writers_folder(cluster_id, shard)
        self._number = 0

    def read_newest(self) -> WriterRecord | None:
        """Return the newest record, which `wanted` will follow. Returns None if there is no readable one."""
        self._number = max(self._numbers(), default=0)
        with suppress(ArchiveDamaged):
            fields = read_fields(self._store, self._name(self._number))
            return WriterRecord(StreamPoint(**fields["position"]), fields["time_ms"], fields["addresses"])
        return None

    def check(self) -> None:
        """Create the `wanted` record, if any. Raises AzimuthError unless this writer's record is the
        newest."""
        if self.wanted is not None:
            self.own, self.wanted = self.wanted, None
            is_newest = self._maybe_create(self.own)
        else:  # records are deleted in ascending order, so the later one is read first
            is_newest = self.own is None or (
                not self._exists(self._number + 1) and self._exists(self._number)
            )
        if not is_newest:
            raise AzimuthError(f"another primary has taken over, or {self._name(self._number)} was deleted")

    def _maybe_create(self, record: WriterRecord) -> bool:
        """Store `record` with the next number, and delete the earlier ones. Returns whether it is the
        newest."""
        self._number += 1
        name, fields = self._name(self._number), {**record._asdict(), "position": asdict(record.position)}
        if not self._store.create(name, encode_object(name, fields)):
            return False
        numbers = self._numbers()
        with suppress(AzimuthError):  # pruning reports a store that refuses to delete
            for number in numbers[:-1]:
                self._store.delete(self._name(number))
        return numbers[-1:] == [self._number]

    def _exists(self, number: int) -> bool:
        return self._store.read(self._name(number), 1) is not None

    def _numbers(self) -> list[int]:
        names = (name.removeprefix(self._folder) for name in self._store.names(self._folder))
        return sorted(int(name) for name in names if name.isdecimal())

    def _name(self, number: int) -> str:
        return f"{self._folder}{number:09d}"
