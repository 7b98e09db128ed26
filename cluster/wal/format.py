"""The WAL's file format: segments and records. Pure: `Directory` is implemented by
`cluster/system/directory.py`, and simulated in the simulator and in tests.

**Segments.** The log is a sequence of files `00000001.wal`, `00000002.wal` …. Each is created under a
temporary name at its full size, gets its header record and an fsync, and is then renamed (with a directory
fsync). So a named segment has a durable header and a known size. A preallocated spare may follow the active
segment.

**Records.** A 40-byte header, the payload, then zeros up to a multiple of 8. Little endian.

    mark u32 | crc32c u32 | length u32 | kind u32 | position u32 | batch u32 | index u64 | term u64 | payload

The crc covers everything after itself and is seeded with the log's identity and the segment's number.
`position` is the record's own offset. So a record that was written to the wrong place, or that a client
embedded in a value, is invalid. `batch` is the offset at which the record's batch begins.

| kind | index, term | payload |
|---|---|---|
| SEGMENT | 0 | the segment's header: format version, number, size, identity; its crc has a fixed seed |
| BASE | the last entry before it | starts each segment's first batch: where the previous segment ended |
| HARD_STATE | 0, term | the vote (3.8); repeated after BASE, so that older segments can be deleted |
| SNAPSHOT | the last entry covered | see Compaction in writer.py; the newest is repeated after HARD_STATE |
| ENTRY + EntryKind | the entry's | the entry's; replaces any entry at that index and all later ones (3.5) |
| SYNC_MARKER | 0 | none; proves that everything before it was durable |

A record with a valid crc and an unknown kind or payload is from a newer release, and raises `NewerFormat`.

**Encryption** (format 2). The payload of every record except the segment's header is encrypted
(encryption.py), with the record's other fields as associated data. The header holds the segment's wrapped
key. Everything else is as in format 1. The crc covers the bytes on disk, so torn and corrupt records are
detected without the key.
"""

import struct
from collections.abc import Iterator, Sequence
from io import BytesIO
from typing import NamedTuple, Protocol

import google_crc32c

from azimuth.cluster.errors import ConfigError, NewerFormat, WalCorrupt
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.types import NodeId
from azimuth.cluster.wal.encryption import (
    ENCRYPTION_OVERHEAD_BYTES,
    PIECE_BYTES,
    WRAPPED_BYTES,
    Altered,
    Cipher,
    FileKeys,
    LazyBlock,
    pieces_of,
    without_overhead,
)

UNENCRYPTED_VERSION, ENCRYPTED_VERSION = 1, 2
RECORD_HEADER_BYTES = 40
PAYLOAD_BYTES_MAX = 256 << 20
SEGMENT_BYTES_MIN = 512
SEGMENT_BYTES_MAX = 1 << 30

KIND_SEGMENT = 1
KIND_BASE = 2
KIND_HARD_STATE = 3
KIND_SYNC_MARKER = 4
KIND_SNAPSHOT = 5
KIND_ENTRY = 16  # + EntryKind

MARK = b"\xa5Z\xc3r"
_PREFIX = struct.Struct("<4sI")
_BODY = struct.Struct("<IIIIQQ")
SEGMENT_PAYLOAD = struct.Struct("<IIQ")  # version, number, size; in format 2 the key; then the identity
_CONTEXT = struct.Struct("<IIQQ")
BASE_PAYLOAD = struct.Struct("<IQ")  # number and end of the segment before
DROPS_ALL = b"\x01"  # payload of a SNAPSHOT that was installed
_HAS_VOTE = b"\x01"  # precedes the node id in the payload of a HARD_STATE
_PADDING = [bytes(n) for n in range(8)]
HEADER_SEED = google_crc32c.value(b"azimuth wal segment")
ENTRY_KINDS = {KIND_ENTRY + kind: kind for kind in EntryKind}

_PAGE = 4096
BLOCK_BYTES = 64 << 10
INCOMPLETE_NAME = "incomplete"  # a marker beside the segments: the log may lack records that were synced


class File(Protocol):
    """One file of a `Directory`. Methods raise OSError on failure."""

    def size(self) -> int: ...

    def data_end(self) -> int:
        """Return the offset from which the file is known to hold only zeros, or its size if that is
        unknown."""
        ...

    def read(self, position: int, size: int) -> bytes:
        """Read `size` bytes at `position`. Returns fewer only at the end of the file."""
        ...

    def write(self, position: int, data: bytes) -> None:
        """Write all of `data` at `position`. It is not durable until `sync`."""
        ...

    def write_durable(self, position: int, data: bytes) -> None:
        """Write all of `data` at `position` and make it durable. Earlier unsynced writes may still not be
        durable."""
        ...

    def sync(self) -> None:
        """Make all writes to this file, and its size, durable."""
        ...

    def close(self) -> None: ...


class Directory(Protocol):
    """A flat directory. File names never come from a peer. Methods raise OSError on failure."""

    def list(self) -> Sequence[str]: ...

    def create(self, name: str, size: int) -> File:
        """Create a file of `size` zero bytes with its blocks reserved. Fails if the name exists."""
        ...

    def open(self, name: str) -> File: ...
    def rename(self, old: str, new: str) -> None: ...
    def unlink(self, name: str) -> None: ...

    def sync_dir(self) -> None:
        """Make all earlier creations, renames and unlinks durable."""
        ...


class Record(NamedTuple):
    position: int
    end: int  # where the next record starts
    kind: int
    batch: int
    entry_index: int
    term: int
    payload: bytes


def segment_name(number: int) -> str:
    return f"{number:08d}.wal"


def temporary_name(number: int) -> str:
    """Return the file name that a segment has until its header is durable."""
    return f"{number:08d}.tmp"


def segment_seed(identity: str, number: int) -> int:
    """Return the initial crc value for all records of a segment except its header."""
    return int(google_crc32c.value(b"%d %s" % (number, identity.encode())))


def encode_record[Payload: bytes | LazyBlock](
    seed: int, position: int, batch: int, kind: int, index: int, term: int, payload: Payload
) -> tuple[bytes, Payload, bytes]:
    """Encode a record as (header, payload, padding). The pieces are separate so that a large payload is
    copied only once, when they are joined."""
    size = len(payload)
    assert size <= PAYLOAD_BYTES_MAX, "payload too large for a record"
    body = _BODY.pack(size, kind, position, batch, index, term)
    crc = google_crc32c.extend(seed, body)
    for piece in pieces_of(payload) if size else ():
        crc = google_crc32c.extend(crc, piece)
    return _PREFIX.pack(MARK, crc) + body, payload, _PADDING[-size & 7]


def decode_record(seed: int, data: bytes, at: int, position: int) -> Record | None:
    """Decode the record at `data[at:]`. Returns None unless it is intact and was written at `position` of
    this segment."""
    if at + RECORD_HEADER_BYTES > len(data):
        return None
    mark, crc = _PREFIX.unpack_from(data, at)
    if mark != MARK:
        return None
    size, kind, own_position, batch, index, term = _BODY.unpack_from(data, at + _PREFIX.size)
    start = at + RECORD_HEADER_BYTES
    padding = -size & 7
    if own_position != position or batch > position or start + size + padding > len(data):
        return None
    payload = data[start : start + size]
    if google_crc32c.extend(google_crc32c.extend(seed, data[at + _PREFIX.size : start]), payload) != crc:
        return None
    if data[start + size : start + size + padding] != _PADDING[padding]:
        return None
    return Record(
        position, position + RECORD_HEADER_BYTES + size + padding, kind, batch, index, term, payload
    )


class RecordHeader(NamedTuple):
    kind: int
    entry_index: int
    term: int
    payload_end: int


def peek_header(data: bytes, position: int) -> RecordHeader | None:
    """Return what the record at `position` of the segment `data` states, without verifying its checksum.
    Returns None if no header was written there."""
    if position + RECORD_HEADER_BYTES > len(data) or not data.startswith(MARK, position):
        return None
    size, kind, own_position, _, index, term = _BODY.unpack_from(data, position + _PREFIX.size)
    header = RecordHeader(kind, index, term, position + RECORD_HEADER_BYTES + size)
    return header if own_position == position else None


def decode_records(seed: int, data: bytes, position: int, *, has_room: bool = False) -> Iterator[Record]:
    """Decode all WAL records in `data`, which must be valid and start at file offset `position`.

    Pass `has_room=True` if the payloads are padded with space for the encryption salt and tag. The padding is
    then removed.
    """
    at = 0
    while at < len(data):
        record = decode_record(seed, data, at, position + at)
        assert record is not None, "records that were written a moment ago"
        yield record._replace(payload=without_overhead(record.payload)) if has_room else record
        at = record.end - position


class RecordCodec(NamedTuple):
    """The checksum seed and cipher for the records of one segment, other than its header."""

    number: int
    seed: int  # of each record's crc
    cipher: Cipher | None

    @property
    def record_bytes(self) -> int:
        """The size of a record with an empty payload."""
        return RECORD_HEADER_BYTES + (0 if self.cipher is None else ENCRYPTION_OVERHEAD_BYTES)

    def encode(
        self, position: int, batch: int, kind: int, index: int, term: int, payload: bytes
    ) -> tuple[bytes, bytes | LazyBlock, bytes]:
        """Encode a record as (header, payload, padding), and encrypt the payload if there is a cipher."""
        stored: bytes | LazyBlock = payload
        if self.cipher is not None:
            encrypt = self.cipher.encrypt_lazily if len(payload) > PIECE_BYTES else self.cipher.encrypt
            stored = encrypt(position, payload, _CONTEXT.pack(kind, batch, index, term))
        return encode_record(self.seed, position, batch, kind, index, term, stored)

    def payload_bytes(self, file: File, position: int) -> int:
        """Return the size of the decrypted payload that the header at `position` states, without verifying
        the record. Returns 0 if the header is incomplete."""
        header = file.read(position, RECORD_HEADER_BYTES)
        if len(header) < RECORD_HEADER_BYTES:
            return 0
        stored_bytes: int = _BODY.unpack_from(header, _PREFIX.size)[0]
        return RECORD_HEADER_BYTES + stored_bytes - self.record_bytes

    def read_opened(self, file: File, position: int) -> Record | None:
        """Read and decrypt the record at `position`, with its payload in memory only once. Returns None
        unless the record is intact, unaltered, and was written there."""
        header = file.read(position, RECORD_HEADER_BYTES)
        if len(header) < RECORD_HEADER_BYTES:
            return None
        size, kind, own_position, batch, index, term = _BODY.unpack_from(header, _PREFIX.size)
        if size > PAYLOAD_BYTES_MAX or own_position != position:
            return None
        start, padding = position + RECORD_HEADER_BYTES, _PADDING[-size & 7]
        payload, crc = BytesIO(), google_crc32c.extend(self.seed, header[_PREFIX.size :])
        for done in range(0, size, PIECE_BYTES):
            piece = file.read(start + done, min(PIECE_BYTES, size - done))
            crc = google_crc32c.extend(crc, piece)
            payload.write(piece)
        if _PREFIX.unpack_from(header) != (MARK, crc) or file.read(start + size, len(padding)) != padding:
            return None
        if self.cipher is not None:
            try:
                self.cipher.open_in_place(position, payload, _CONTEXT.pack(kind, batch, index, term))
            except Altered:
                return None
        return Record(position, start + size + len(padding), kind, batch, index, term, payload.getvalue())

    def opened(self, record: Record) -> Record:
        """Return `record` with its payload decrypted. Raises WalCorrupt if it was altered despite a valid
        checksum."""
        if self.cipher is None:
            return record
        context = _CONTEXT.pack(record.kind, record.batch, record.entry_index, record.term)
        try:
            return record._replace(payload=self.cipher.open(record.position, record.payload, context))
        except Altered:
            raise corrupt(self.number, record.position, "the record was altered") from None


def encode_vote(vote: NodeId | None) -> bytes:
    return b"" if vote is None else _HAS_VOTE + vote.encode()


def decode_vote(payload: bytes) -> NodeId | None:
    return None if not payload else NodeId(payload[1:].decode())


def up_to_page(position: int) -> int:
    return (position + _PAGE - 1) // _PAGE * _PAGE


def header_bytes(identity: str, keys: FileKeys | None = None) -> int:
    """Return the size of a segment's header, which is the offset of the next record."""
    size = RECORD_HEADER_BYTES + SEGMENT_PAYLOAD.size + len(identity.encode())
    return size + (-size & 7) + (0 if keys is None else WRAPPED_BYTES)


class SegmentHeader(NamedTuple):
    version: int
    number: int
    size: int
    key: bytes  # wrapped; empty in format 1
    identity: str


def decode_header(name: str, data: bytes) -> SegmentHeader:
    """Decode the header at the start of `data`, read from the segment file `name`. Raises WalCorrupt if it is
    damaged, and NewerFormat if it is intact and has an unknown format."""
    header = decode_record(HEADER_SEED, data, 0, 0)
    if header is None:
        raise WalCorrupt(f"{name} at 0: the segment's header is damaged")
    if header.kind != KIND_SEGMENT or len(header.payload) < SEGMENT_PAYLOAD.size:
        raise NewerFormat(f"{name} has an unknown kind of header")
    version, number, size = SEGMENT_PAYLOAD.unpack_from(header.payload)
    if version not in (UNENCRYPTED_VERSION, ENCRYPTED_VERSION):
        raise NewerFormat(f"{name} has log format {version}, this program writes {ENCRYPTED_VERSION}")
    begin = SEGMENT_PAYLOAD.size + (WRAPPED_BYTES if version == ENCRYPTED_VERSION else 0)
    key, identity = header.payload[SEGMENT_PAYLOAD.size : begin], header.payload[begin:]
    return SegmentHeader(version, number, size, key, identity.decode(errors="replace"))


def check_known(number: int, record: Record) -> None:
    """Raise NewerFormat if the decrypted `record` of segment `number` has a kind, or a payload for its kind,
    that this release does not know. Its checksum is valid, so damage cannot explain that."""
    kind, payload = record.kind, record.payload
    if kind in ENTRY_KINDS:
        return
    is_known = {
        KIND_BASE: len(payload) == BASE_PAYLOAD.size,
        KIND_HARD_STATE: payload[:1] in (b"", _HAS_VOTE),
        KIND_SYNC_MARKER: not payload,
        KIND_SNAPSHOT: payload in (b"", DROPS_ALL),
    }.get(kind)
    if not is_known:
        unknown = "is unknown" if is_known is None else "has an unknown payload"
        raise NewerFormat(f"{segment_name(number)} at {record.position}: record kind {kind} {unknown}")


def codec_of(identity: str, header: SegmentHeader, keys: FileKeys | None) -> RecordCodec:
    """Return the codec for a WAL segment's records.

    `keys` must be given for an encrypted segment and None for an unencrypted one; otherwise raises
    ConfigError. Raises WalCorrupt if the key is wrong.
    """
    name = segment_name(header.number)
    if header.version == ENCRYPTED_VERSION and keys is None:
        raise ConfigError(f"{name} is encrypted, and no key was given ([encryption] in cluster.toml)")
    if header.version == UNENCRYPTED_VERSION and keys is not None:
        raise ConfigError(f"{name} is not encrypted, but encryption is configured")
    seed = segment_seed(identity, header.number)
    try:
        return RecordCodec(header.number, seed, None if keys is None else keys.open(header.key))
    except Altered:
        raise WalCorrupt(f"{name} at 0: it is encrypted with another key than this node's") from None


def open_segment(
    directory: Directory, identity: str, number: int, keys: FileKeys | None
) -> tuple[File, RecordCodec]:
    """Open a WAL segment and return its file and record codec. The segment must have been validated by
    startup recovery, or created after it."""
    file = directory.open(segment_name(number))
    if keys is None:
        return file, RecordCodec(number, segment_seed(identity, number), None)
    header = decode_header(segment_name(number), file.read(0, header_bytes(identity, keys)))
    return file, codec_of(identity, header, keys)


def used_bytes(data: bytes) -> int:
    """Return the length of `data` without trailing zeros. Compares block by block, because `rstrip` would
    copy a whole segment and is a hundred times slower."""
    end, zeros = len(data), bytes(BLOCK_BYTES)
    while end > 0:
        begin = max(0, end - BLOCK_BYTES)
        if not zeros.startswith(block := data[begin:end]):
            return begin + len(block.rstrip(b"\0"))
        end = begin
    return 0


def existing_segments(directory: Directory) -> list[int]:
    """Return the numbers of the existing segments, ascending. They may have gaps."""
    return sorted(
        int(name[:8])
        for name in directory.list()
        if len(name) == 12 and name.endswith(".wal") and name[:8].isdigit()
    )


def segment_numbers(directory: Directory) -> list[int]:
    """Return the numbers of the existing segments, ascending. Raises WalCorrupt if there is a gap."""
    numbers = existing_segments(directory)
    for expected, number in enumerate(numbers, start=numbers[0] if numbers else 1):
        if number != expected:
            raise WalCorrupt(f"{segment_name(expected)} is missing from the log")
    return numbers


def create_segment(
    directory: Directory, identity: str, number: int, size: int, keys: FileKeys | None = None
) -> None:
    """Create a segment that holds only its header. It gets its final name once the header is durable."""
    version, key = (UNENCRYPTED_VERSION, b"") if keys is None else (ENCRYPTED_VERSION, keys.make()[1])
    payload = SEGMENT_PAYLOAD.pack(version, number, size) + key + identity.encode()
    file = directory.create(temporary_name(number), size)
    try:
        file.write(0, b"".join(encode_record(HEADER_SEED, 0, 0, KIND_SEGMENT, 0, 0, payload)))
        file.sync()
    finally:
        file.close()
    directory.rename(temporary_name(number), segment_name(number))
    directory.sync_dir()


def corrupt(number: int, position: int, what: str) -> WalCorrupt:
    return WalCorrupt(f"{segment_name(number)} at {position}: {what}")
