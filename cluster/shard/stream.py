"""A shard's effect stream inside Raft entries: the header of an EFFECTS payload, and the offset of each
entry.

An EFFECTS payload is a 16-byte header followed by the effect bytes `[start, end)` exactly as the engine wrote
them:

    byte 0      format version (1)
    bytes 1–3   version of the engine that wrote them (engine_version.py); zero if unknown
    bytes 4–7   crc32c of the whole stream before `start`, little-endian
    bytes 8–15  start offset, little-endian

With the running checksum every replica verifies, entry by entry, that it applies the stream that the primary
produced. It also proves that a snapshot equals a prefix of the log. Left out: compression (entries are small
and already batched) and encryption at rest (the WAL does that).
"""

import struct
from array import array
from bisect import bisect_right
from collections.abc import Iterator

import google_crc32c
import hiredis

from azimuth.cluster.errors import WalFailed
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.engine_version import ENGINE_VERSION_BYTES, UNKNOWN
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.types import Index, Offset

FORMAT_VERSION = 1
_HEADER = struct.Struct("<B3sIQ")
HEADER_BYTES = _HEADER.size
_CRC_PIECE_BYTES = 256 << 10
_PARSE_PIECE_BYTES = 16 << 10  # small, because hiredis repeatedly moves the rest of its buffer


class StreamDiverged(AssertionError):
    """A log entry's offset or checksum does not continue the replication stream that this node holds. The
    node must stop, because some replica has wrong data."""


def extend_crc(crc: int, data: bytes) -> int:
    """Return the running CRC-32C `crc` extended by `data`."""
    return int(google_crc32c.extend(crc, data))


def crc_after(payload: bytes) -> int:
    """Return the stream's checksum after the log entry with the EFFECTS `payload`. The library accepts no
    memoryview, so the effects are copied in short pieces."""
    crc: int = _HEADER.unpack_from(payload)[2]
    for start in range(HEADER_BYTES, len(payload), _CRC_PIECE_BYTES):
        crc = extend_crc(crc, payload[start : start + _CRC_PIECE_BYTES])
    return crc


def encode_effects(start: Offset, crc: int, data: bytes, major_minor: bytes = UNKNOWN) -> bytes:
    return _HEADER.pack(FORMAT_VERSION, major_minor, crc, start) + data


def major_minor_in(payload: bytes) -> bytes:
    """Return the encoded version of the engine that wrote the replicated commands in a log entry's
    payload."""
    return payload[1 : 1 + ENGINE_VERSION_BYTES]


def decode_header(payload: bytes) -> tuple[Offset, int, Offset]:
    """Decode the header of a log entry that holds replicated commands.

    Returns `(start, crc, end)`. `start` and `end` are the entry's offsets in the replication stream, and
    `crc` is the stream's checksum before `start`. Raises StreamDiverged, which stops the node, if the entry
    has no commands or uses a format that this version cannot read.
    """
    if len(payload) <= HEADER_BYTES:
        raise StreamDiverged("an EFFECTS entry carries no effects")
    version, _, crc, start = _HEADER.unpack_from(payload)
    if version != FORMAT_VERSION:
        raise StreamDiverged(f"effects of format {version}; this version reads format {FORMAT_VERSION}")
    return Offset(start), crc, Offset(start + len(payload) - HEADER_BYTES)


def commands_in(
    payload: bytes, start: int = HEADER_BYTES, end: int | None = None, reader: hiredis.Reader | None = None
) -> Iterator[list[bytes]]:
    """Yield the complete commands in `payload[start:end]`, by default all those of an EFFECTS payload.
    A `reader` keeps an incomplete last command for the next call."""
    reader = reader or hiredis.Reader()
    end = len(payload) if end is None else min(end, len(payload))
    for begin in range(start, end, _PARSE_PIECE_BYTES):
        reader.feed(payload[begin : min(begin + _PARSE_PIECE_BYTES, end)])
        while (command := reader.gets()) is not False:
            yield command


def first_keys_in(effects: bytes) -> set[bytes]:
    """Return the first argument of each write in `effects`, which for most commands is a key."""
    return {words[1] for words in commands_in(effects, 0) if words[1:] and words[0].upper() != b"SELECT"}


def check_passable(entry: Entry) -> None:
    """Raise WalFailed if `entry` completes a bulk load (snapshot/bulk_load.py). An engine must not replay the
    log across such an entry, because the entry replaces all data with a snapshot."""
    if entry.kind is EntryKind.LOAD:
        raise WalFailed(f"the snapshot of the restore at entry {entry.index} is gone: start the node again")


class CommittedStream:
    """A mapping between committed Raft log indexes and offsets in a shard's replication stream.

    It begins at a snapshot or at the start of the log. The entries' end offsets are strictly increasing.
    `offset` and `crc` are the end offset and checksum of the committed stream, and `index` is the last
    committed log index. `whole_index` is the last index at which a snapshot may be taken. It lags behind
    `index` while the newest entries are chunks of an uploaded RDB file.
    """

    def __init__(self, start: StreamPoint | None = None) -> None:
        self.index = self.whole_index = Index(0) if start is None else start.index
        self.offset = Offset(0) if start is None else start.offset
        self.crc = 0 if start is None else start.crc
        self._start = (self.offset, self.index)
        self._entry_indexes = array("Q")
        self._entry_ends = array("Q")
        self._record_indexes = array("Q")
        self._record_totals = array("Q", [0])  # the size of the records before each of those, and of all

    def extend(self, index: Index, payload: bytes) -> Offset:
        """Append a committed log entry with replicated commands, and return the new end offset of the stream.
        Raises StreamDiverged if the entry's start offset or checksum does not match the stream."""
        start, crc, end = decode_header(payload)
        if start != self.offset or crc != self.crc:
            raise StreamDiverged(
                f"entry {index} continues {start} (crc {crc:08x}), we hold {self.offset} (crc {self.crc:08x})"
            )
        self.crc = crc_after(payload)
        self.offset = end
        self.index = self.whole_index = index
        self._entry_indexes.append(index)
        self._entry_ends.append(end)
        return end

    def skip(self, index: Index, *, is_piece: bool = False) -> None:
        """Advance past a committed log entry that holds no replicated commands. `is_piece` is True if the
        entry is a chunk of an uploaded RDB file."""
        self.index = index
        if not is_piece:
            self.whole_index = index

    def skip_record(self, index: Index, size: int) -> None:
        """Advance past a committed RECORD entry of `size` bytes."""
        self.skip(index)
        self._record_indexes.append(index)
        self._record_totals.append(self._record_totals[-1] + size)

    @property
    def payload_bytes(self) -> int:
        """A counter that grows by the size of all committed effects and RECORD entries."""
        return self.offset + self._record_totals[-1]

    def record_bytes_after(self, index: int) -> int:
        """Return the size of the tracked RECORD entries after the entry `index`."""
        return self._record_totals[-1] - self._record_totals[bisect_right(self._record_indexes, index)]

    def offset_at(self, index: Index) -> Offset:
        """Return the replication offset after the committed log entry `index`. If that entry is older than
        the tracked entries, return the oldest known offset."""
        position = bisect_right(self._entry_indexes, index)
        return Offset(self._entry_ends[position - 1]) if position else self._start[0]

    def last_index_within(self, offset: Offset) -> Index | None:
        """Return the index of the last log entry that ends at or before replication offset `offset`.

        An engine that has applied the stream up to `offset` resumes with the next entry. Returns None if
        `offset` is older than the tracked part of the stream.
        """
        position = bisect_right(self._entry_ends, offset)
        if position:
            return Index(self._entry_indexes[position - 1])
        start, index = self._start
        return index if offset >= start else None

    def forget_before(self, point: StreamPoint) -> None:
        """Stop tracking the offsets of the log entries up to `point`, which must be committed. A snapshot
        covers those entries, so no engine will replay them."""
        position = bisect_right(self._entry_indexes, point.index)
        del self._entry_indexes[:position], self._entry_ends[:position]
        position = bisect_right(self._record_indexes, point.index)
        del self._record_indexes[:position], self._record_totals[:position]
        self._start = (point.offset, point.index)
