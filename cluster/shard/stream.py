"""A shard's effect stream inside Raft entries: the header of an EFFECTS payload, and where each entry ends.

An EFFECTS payload is a 16-byte header and then the effect bytes `[start, end)` exactly as the engine wrote
them:

    byte 0      format version (1)
    bytes 1–3   series of the engine that wrote them (engine_version.py); zero: unknown
    bytes 4–7   crc32c of the whole stream before `start`, little-endian
    bytes 8–15  start offset, little-endian

The running checksum lets every replica verify, entry by entry, that the stream it applies is the one that the
primary cut, and lets a snapshot be proven to equal a prefix of the log. Left out: compression (entries are
small and already batched), encryption at rest (it belongs to the journal's files).
"""

import struct
from array import array
from bisect import bisect_right

import google_crc32c

from azimuth.cluster.errors import WalFailed
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.engine_version import ENGINE_VERSION_BYTES, UNKNOWN
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.types import Index, Offset

FORMAT_VERSION = 1
_HEADER = struct.Struct("<B3sIQ")
HEADER_BYTES = _HEADER.size


class StreamDiverged(AssertionError):
    """An entry does not continue the stream that this node holds. Never go on: some replica is wrong."""


def extend_crc(crc: int, data: bytes) -> int:
    """crc32c of a stream whose checksum so far is `crc`, after `data`."""
    return int(google_crc32c.extend(crc, data))


def encode_effects(start: Offset, crc: int, data: bytes, major_minor: bytes = UNKNOWN) -> bytes:
    return _HEADER.pack(FORMAT_VERSION, major_minor, crc, start) + data


def major_minor_in(payload: bytes) -> bytes:
    """Of the engine that wrote an EFFECTS entry."""
    return payload[1 : 1 + ENGINE_VERSION_BYTES]


def decode_header(payload: bytes) -> tuple[Offset, int, Offset]:
    """`(start, crc of everything before start, end)` of an EFFECTS payload.

    Raises StreamDiverged for a format that this version cannot read: an older node must stop, not guess."""
    if len(payload) <= HEADER_BYTES:
        raise StreamDiverged("an EFFECTS entry carries no effects")
    version, _, crc, start = _HEADER.unpack_from(payload)
    if version != FORMAT_VERSION:
        raise StreamDiverged(f"effects of format {version}; this version reads format {FORMAT_VERSION}")
    return Offset(start), crc, Offset(start + len(payload) - HEADER_BYTES)


def check_passable(entry: Entry) -> None:
    """For whoever feeds an engine: rule 5 of shard/snapshot/bulk_load.py."""
    if entry.kind is EntryKind.LOAD:
        raise WalFailed(f"the snapshot of the restore at entry {entry.index} is gone: start the node again")


class CommittedStream:
    """The committed prefix of the stream: its length, its checksum, and which entry holds which offset.

    Begins behind a snapshot, or with nothing. Invariants: ends are strictly increasing; `offset` is the last
    end (that of the snapshot before the first entry); `index` is the last committed log index, whatever its
    kind, and `whole_index` the last that is no piece of a file.
    """

    def __init__(self, start: StreamPoint | None = None) -> None:
        self.index = self.whole_index = Index(0) if start is None else start.index
        self.offset = Offset(0) if start is None else start.offset
        self.crc = 0 if start is None else start.crc
        self._start = (self.offset, self.index)
        self._entry_indexes = array("Q")
        self._entry_ends = array("Q")

    def extend(self, index: Index, payload: bytes) -> Offset:
        """One more committed EFFECTS entry. Returns the new offset; StreamDiverged if it does not fit."""
        start, crc, end = decode_header(payload)
        if start != self.offset or crc != self.crc:
            raise StreamDiverged(
                f"entry {index} continues {start} (crc {crc:08x}), we hold {self.offset} (crc {self.crc:08x})"
            )
        self.crc = extend_crc(crc, payload[HEADER_BYTES:])
        self.offset = end
        self.index = self.whole_index = index
        self._entry_indexes.append(index)
        self._entry_ends.append(end)
        return end

    def skip(self, index: Index, *, is_piece: bool = False) -> None:
        """One more committed entry that carries no effects."""
        self.index = index
        if not is_piece:
            self.whole_index = index

    def offset_at(self, index: Index) -> Offset:
        """Where the effects of the committed entries up to this one end; the beginning if that is no longer
        known."""
        position = bisect_right(self._entry_indexes, index)
        return Offset(self._entry_ends[position - 1]) if position else self._start[0]

    def last_index_within(self, offset: Offset) -> Index | None:
        """The last entry that ends at or before `offset`: everything behind it is to be fed to an engine that
        stands there. None if that is before the beginning."""
        position = bisect_right(self._entry_ends, offset)
        if position:
            return Index(self._entry_indexes[position - 1])
        start, index = self._start
        return index if offset >= start else None

    def forget_before(self, point: StreamPoint) -> None:
        """A snapshot covers everything up to `point`, which has been committed: no engine is fed from before
        it."""
        position = bisect_right(self._entry_indexes, point.index)
        del self._entry_indexes[:position], self._entry_ends[:position]
        self._start = (point.offset, point.index)
