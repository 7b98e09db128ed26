"""Read entries from the WAL that are no longer cached in memory."""

from collections.abc import Iterable

from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.types import Index, Subscribers, Term
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.format import (
    ENTRY_KINDS,
    Directory,
    File,
    Record,
    RecordCodec,
    corrupt,
    decode_record,
    open_segment,
)
from azimuth.cluster.wal.index import LogPositions

_LARGE_BYTES = 2 << 20  # a larger record is read on its own, which saves a copy


def _read_records(
    file: File, codec: RecordCodec, positions: list[int], end: int, *, is_large: bool
) -> Iterable[Record | None]:
    """Read and decrypt the records at `positions`, which end before `end`. A damaged record is returned as
    None."""
    start = positions[0]
    if is_large:
        return [codec.read_opened(file, start)]
    data = file.read(start, end - start)
    records = (decode_record(codec.seed, data, position - start, position) for position in positions)
    return (None if record is None else codec.opened(record) for record in records)


class WalReader:
    """A reader of durable entries that verifies each record. It may run in a different thread from the
    `WalWriter`."""

    def __init__(
        self, directory: Directory, identity: str, positions: LogPositions, keys: FileKeys | None = None
    ) -> None:
        self._directory = directory
        self._identity = identity
        self._positions = positions
        self._keys = keys
        self.before_read = Subscribers[[int]]()
        self._files: dict[int, tuple[File, RecordCodec]] = {}  # by segment; closed in the order of opening

    def entries(self, low: int, high: int, bytes_max: int) -> list[Entry]:
        """Read entries `low` to `high` from disk, limited to `bytes_max` payload bytes but at least one
        entry. Raises WalCorrupt if a record is unreadable or damaged."""
        found: list[Entry] = []
        size = 0
        index = low
        high = min(high, self._positions.last_index)
        while index <= high and (not found or size <= bytes_max):
            segment, positions, end = self._positions.span(index, high, bytes_max - size)
            file, codec = self._file(segment)
            if end - positions[-1] > _LARGE_BYTES and len(positions) > 1:
                end = positions.pop()
            start = positions[0]
            is_large = end - start > _LARGE_BYTES and len(positions) == 1
            try:
                if is_large and found and size + codec.payload_bytes(file, start) > bytes_max:
                    return found
                self.before_read.notify(end - start)
                records = _read_records(file, codec, positions, end, is_large=is_large)
            except OSError as error:
                # Converted also because uvloop swallows an OSError raised in `data_received`.
                raise corrupt(segment, start, f"entry {index} cannot be read back: {error}") from error
            for position, record in zip(positions, records, strict=True):
                entry = self._entry(codec, record, position, index)
                size += len(entry.payload)
                if found and size > bytes_max:
                    return found
                found.append(entry)
                index += 1
        return found

    def let_go(self) -> None:
        """Close the segments that no longer hold any entry, so that they can be deleted."""
        oldest = self._positions.first_segment_above(self._positions.first_index - 1)
        for number in sorted(self._files):
            if oldest is None or number < oldest:
                self._files.pop(number)[0].close()

    def close(self) -> None:
        for number in sorted(self._files):
            self._files[number][0].close()
        self._files.clear()

    def _entry(self, codec: RecordCodec, record: Record | None, position: int, index: int) -> Entry:
        kind = None if record is None else ENTRY_KINDS.get(record.kind)
        if record is None or kind is None or record.entry_index != index:
            raise corrupt(codec.number, position, f"entry {index} can no longer be read back")
        return Entry(Index(index), Term(record.term), kind, record.payload)

    def _file(self, segment: int) -> tuple[File, RecordCodec]:
        found = self._files.get(segment)
        if found is None:
            if len(self._files) >= 8:
                self._files.pop(next(iter(self._files)))[0].close()
            found = open_segment(self._directory, self._identity, segment, self._keys)
            self._files[segment] = found
        return found
