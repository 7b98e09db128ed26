"""Finds the entries that can still be read in a log that may be damaged anywhere.

Startup recovery (recovery.py) refuses such a log, because a node with a gap in its log must not vote. Here
the goal is the data, so damage is noted and skipped. The entries that remain may have gaps. A lost record may
also have replaced earlier entries, so the caller must check that the entries it uses continue each other.
"""

from array import array
from bisect import bisect_left
from collections.abc import Callable
from contextlib import suppress

from azimuth.cluster.errors import WalCorrupt
from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.types import Index, Term
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.format import (
    DROPS_ALL,
    ENCRYPTED_VERSION,
    ENTRY_KINDS,
    KIND_BASE,
    KIND_SNAPSHOT,
    MARK,
    Record,
    RecordCodec,
    check_known,
    codec_of,
    corrupt,
    decode_header,
    decode_record,
    header_bytes,
    segment_name,
    used_bytes,
)


class SalvagedLog:
    """An index of the readable entries of a log. It holds one segment in memory at a time."""

    def __init__(self, identity: str, keys: FileKeys | None, read_segment: Callable[[int], bytes]) -> None:
        """`read_segment(number)` returns the bytes of a segment. `keys` open the encrypted segments."""
        self.damage: list[str] = []  # where records could not be read, in the order of the log
        self.known_index = 0  # the last entry that the log is known to have had
        self._identity = identity
        self._keys = keys
        self._read_segment = read_segment
        self._codecs: dict[int, RecordCodec] = {}
        self._loaded = (0, b"")  # the number and the bytes of a segment
        # One element for each entry, by ascending index.
        self._indexes, self._segments, self._positions = array("Q"), array("I"), array("I")

    def scan(self, number: int) -> None:
        """Add the entries of the next segment. Raises NewerFormat if a newer release has written it, and
        ConfigError if it is encrypted and there are no keys."""
        name, data = segment_name(number), self._segment(number)
        try:
            header = decode_header(name, data)
            if (header.identity, header.number) != (self._identity, number):
                raise WalCorrupt(f"{name} belongs to another log")
            keys = self._keys if header.version == ENCRYPTED_VERSION else None
            codec = self._codecs[number] = codec_of(self._identity, header, keys)
        except WalCorrupt as error:
            self.damage.append(str(error))
            return
        position, used, batch, is_intact = header_bytes(self._identity, keys), used_bytes(data), 0, True
        while 0 <= position < used:
            record = decode_record(codec.seed, data, position, position)
            if record is None:
                if is_intact:
                    self.damage.append(f"{name} at {position}: a record is incomplete or damaged")
                position, is_intact = data.find(MARK, position + 1), False
                continue
            if record.kind not in ENTRY_KINDS:
                with suppress(WalCorrupt):
                    check_known(number, codec.opened(record))
            batch = position if record.batch == position else batch
            # A record of a batch whose start is missing may be left over from a torn write that was
            # overwritten later. It must not replace newer entries.
            self._add(number, record, may_replace=record.batch == batch, codec=codec)
            position, is_intact = record.end, True

    def _add(self, number: int, record: Record, *, may_replace: bool, codec: RecordCodec) -> None:
        index = record.entry_index
        if record.kind in ENTRY_KINDS and (may_replace or index > self.known_index):
            self._truncate(bisect_left(self._indexes, index))
            self._indexes.append(index)
            self._segments.append(number)
            self._positions.append(record.position)
            self.known_index = index
        elif record.kind == KIND_SNAPSHOT and may_replace and _drops_all(codec, record):
            self._truncate(0)
            self.known_index = index
        elif record.kind in (KIND_BASE, KIND_SNAPSHOT):
            self.known_index = max(self.known_index, index)

    def _truncate(self, count: int) -> None:
        del self._indexes[count:], self._segments[count:], self._positions[count:]

    def segment_of(self, index: int) -> int | None:
        """Return the number of the segment that holds entry `index`, or None if the entry was not found."""
        place = self._place(index)
        return None if place is None else self._segments[place]

    def entry(self, index: int) -> Entry | None:
        """Return entry `index`, or None if it was not found. Raises WalCorrupt if it is no longer intact."""
        if (place := self._place(index)) is None:
            return None
        number, position = self._segments[place], self._positions[place]
        record = decode_record(self._codecs[number].seed, self._segment(number), position, position)
        if record is None or record.entry_index != index:
            raise corrupt(number, position, "the record changed while the log was read")
        payload = self._codecs[number].opened(record).payload
        return Entry(Index(index), Term(record.term), ENTRY_KINDS[record.kind], payload)

    def release(self) -> None:
        """Free the memory of the segment that was read last."""
        self._loaded = (0, b"")

    def _place(self, index: int) -> int | None:
        place = bisect_left(self._indexes, index)
        return place if place < len(self._indexes) and self._indexes[place] == index else None

    def _segment(self, number: int) -> bytes:
        if self._loaded[0] != number:
            self.release()
            self._loaded = number, self._read_segment(number)
        return self._loaded[1]


def _drops_all(codec: RecordCodec, record: Record) -> bool:
    """Return whether a snapshot record marks an installed snapshot, which replaces all entries."""
    try:
        return codec.opened(record).payload == DROPS_ALL
    except WalCorrupt:
        return False
