"""Reads the base snapshot and the effects of one replay from the archive, and verifies them.

The data are yielded one object at a time, so memory does not grow with their size.
"""

import hashlib
from collections.abc import Iterator
from typing import Final

from azimuth.cluster.archive.catalog import Catalog
from azimuth.cluster.archive.layout import BaseHeader, SegmentHeader, decode_segment_header
from azimuth.cluster.archive.objects import (
    ArchiveDamaged,
    ArchiveKeyMissing,
    ArchiveObjectMissing,
    read_fields,
    read_object,
)
from azimuth.cluster.archive.plan import NotRestorable, Replay
from azimuth.cluster.shard.engine_version import can_apply, major_minor_of, major_minor_text
from azimuth.cluster.shard.stream import extend_crc
from azimuth.cluster.wal.encryption import FileKeys

REPLAYED: Final = "replayed"  # the last line of a verifying child process whose engine has loaded all data


class SegmentDamaged(ArchiveDamaged):
    """A segment cannot be read. A restore of a time before `first_ms` does not need it."""

    def __init__(self, message: str, first_ms: int) -> None:
        super().__init__(message)
        self.first_ms = first_ms


class ReplayReader:
    """The reader of one replay's data. Its methods raise ArchiveDamaged, or NotRestorable if the engine is
    older than the one that wrote the data."""

    def __init__(self, catalog: Catalog, replay: Replay, keys: FileKeys | None, engine_version: str) -> None:
        self._catalog = catalog
        self._replay = replay
        self._keys = keys
        self._engine_version = engine_version
        fields = read_fields(catalog.store, replay.base.name)
        self.base = BaseHeader(*(fields[name] for name in BaseHeader._fields))
        self._check_engine(major_minor_of(self.base.engine_version))

    def base_file(self) -> Iterator[bytes]:
        """Yield the base snapshot's file in parts. Yields nothing if the shard had no data."""
        base, sha256 = self._replay.base, hashlib.sha256()
        for number in range(base.parts):
            _, data = read_object(self._catalog.store, base.part_name(number), self._keys)
            sha256.update(data)
            if number == base.parts - 1 and sha256.hexdigest() != self.base.sha256:
                raise ArchiveDamaged(f"the parts of {base.name} do not have its SHA-256")
            yield data

    def effects(self) -> Iterator[bytes]:
        """Yield the effects from the base snapshot to the end of the replay.

        Each segment must continue the running checksum that the primaries wrote into the log, so a segment
        from another history is rejected.
        """
        offset, crc = int(self.base.offset), self.base.stream_crc32c
        while offset < self._replay.offset:
            name, header, body = self._read_segment_at(offset)
            skipped = offset - header.start.offset
            if extend_crc(crc, body[skipped:]) != header.end.crc:
                raise ArchiveDamaged(f"{name} does not continue the log before it")
            for engine in header.engines:
                self._check_engine(bytes.fromhex(engine))
            yield body[skipped : self._replay.offset - header.start.offset]
            offset, crc = header.end.offset, header.end.crc

    def _read_segment_at(self, offset: int) -> tuple[str, SegmentHeader, bytes]:
        """Read a segment that contains `offset`. Lists the store again if the segment is gone, because a
        running cluster replaces its last segment with a longer one."""
        catalog, replay, missing = self._catalog, self._replay, ""
        while True:
            generations = [
                it for it in catalog.shards.get(replay.shard, ()) if it.folder == replay.base.folder
            ]
            segment = generations[0].segment_at(offset) if generations else None
            if segment is None or segment.name == missing:
                raise ArchiveDamaged(f"the log of shard {replay.shard} has a gap at offset {offset}")
            try:
                fields, body = read_object(catalog.store, segment.name, self._keys)
            except ArchiveObjectMissing:
                missing = segment.name
                catalog.refresh()
            except ArchiveDamaged as error:
                if isinstance(error, ArchiveKeyMissing) or not segment.spans:
                    raise
                raise SegmentDamaged(str(error), segment.min_ms) from None
            else:
                return segment.name, decode_segment_header(fields), body

    def _check_engine(self, writer: bytes) -> None:
        if not can_apply(major_minor_of(self._engine_version), writer):
            raise NotRestorable(
                f"{major_minor_text(writer)} wrote the log of shard {self._replay.shard}, and the engine is "
                f"{self._engine_version}: choose a newer one with --engine"
            )
