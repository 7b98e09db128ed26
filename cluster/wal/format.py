"""The files of the log: segments and records. Pure: `Directory` is real in
`cluster/runtime/system/directory.py` and simulated in the simulator and in tests.

**Segments.** The log is a row of files `00000001.wal`, `00000002.wal` …, each made under a temporary name,
given its whole size, its header record and an fsync, and only then its name (rename, directory fsync). So a
segment that has a name has a durable header and a known size; a spare one may stand ready behind the segment
in use.

**Records.** 40 bytes, then the payload, then zeros up to a multiple of 8. Little endian.

    mark u32 | crc32c u32 | length u32 | kind u32 | position u32 | batch u32 | index u64 | term u64 | payload

The crc covers everything behind itself, and is seeded with the log's identity and the segment's number;
`position` is the record's own. A record that was written to the wrong place, or that a client smuggled in as
a value, is therefore no record. `batch` is the position at which the record's batch began.

| kind | index, term | payload |
|---|---|---|
| SEGMENT | 0 | first in each segment: format version, number, size, identity; crc seeded alike for all |
| BASE | last entry before it | first in each segment's first batch: where the segment before it ended |
| HARD_STATE | 0, term | the vote (3.8); repeated behind BASE, so that older segments may go |
| SNAPSHOT | last entry it covers | see Compaction; the last one is repeated behind HARD_STATE |
| ENTRY + EntryKind | the entry's | the entry's; replaces an entry of that index and all behind it (3.5) |
| SEAL | 0 | none: proves that everything before it had reached the disk |

**Encryption** (format 2). The payload of every record but the segment's header is sealed (encryption.py),
with the record's other fields as context. The header says the segment's key, wrapped. All else is as in
format 1: the crc is that of what stands on the disk, so what is torn or rotten is found as before, and
without a key.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol

import google_crc32c

from azimuth.cluster.errors import ConfigError, WalCorrupt
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.types import NodeId
from azimuth.cluster.wal.encryption import (
    ENCRYPTION_OVERHEAD_BYTES,
    WRAPPED_BYTES,
    Altered,
    Cipher,
    FileKeys,
    without_room,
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
_PADDING = [bytes(n) for n in range(8)]
HEADER_SEED = google_crc32c.value(b"azimuth wal segment")
ENTRY_KINDS = {KIND_ENTRY + kind: kind for kind in EntryKind}

_PAGE = 4096
BLOCK_BYTES = 64 << 10


class File(Protocol):
    """One file of a `Directory`. Errors are OSError."""

    def size(self) -> int: ...

    def data_end(self) -> int:
        """All bytes from here to `size` are zero and cost nothing to skip. `size` if that is not known."""
        ...

    def read(self, position: int, size: int) -> bytes:
        """Up to `size` bytes; fewer only at the end of the file."""
        ...

    def write(self, position: int, data: bytes) -> None:
        """All of `data`. Not durable before `sync`."""
        ...

    def write_durable(self, position: int, data: bytes) -> None:
        """All of `data`, on the disk when this returns. Says nothing about earlier un-synced writes."""
        ...

    def sync(self) -> None:
        """Everything written to this file, and its size, is on the disk when this returns."""
        ...

    def close(self) -> None: ...


class Directory(Protocol):
    """A flat directory. Names are ours, never a peer's. Errors are OSError."""

    def list(self) -> Sequence[str]: ...

    def create(self, name: str, size: int) -> File:
        """A new file of `size` zero bytes, its blocks reserved. Fails if the name exists."""
        ...

    def open(self, name: str) -> File: ...
    def rename(self, old: str, new: str) -> None: ...
    def unlink(self, name: str) -> None: ...

    def sync_dir(self) -> None:
        """Creations, renames and unlinks so far survive a power cut when this returns."""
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
    """Of a segment whose header is not durable yet."""
    return f"{number:08d}.tmp"


def segment_seed(identity: str, number: int) -> int:
    """What the crc of every record but the header starts from."""
    return int(google_crc32c.value(b"%d %s" % (number, identity.encode())))


def encode_record(
    seed: int, position: int, batch: int, kind: int, index: int, term: int, payload: bytes
) -> tuple[bytes, bytes, bytes]:
    """Header, payload and padding: three pieces, so that a large payload is copied only when they are
    joined."""
    size = len(payload)
    assert size <= PAYLOAD_BYTES_MAX, "payload too large for a record"
    body = _BODY.pack(size, kind, position, batch, index, term)
    crc = google_crc32c.extend(seed, body)
    if size:
        crc = google_crc32c.extend(crc, payload)
    return _PREFIX.pack(MARK, crc) + body, payload, _PADDING[-size & 7]


def decode_record(seed: int, data: bytes, at: int, position: int) -> Record | None:
    """The record at `data[at:]` if it is whole and was written to `position` of this segment; otherwise
    None."""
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


def decode_records(seed: int, data: bytes, position: int, *, has_room: bool = False) -> Iterator[Record]:
    """All that `data` consists of, which was written to `position`. `has_room`: each payload has some for a
    seal, which it gets on the way to the disk. So does a borrower that writes an encrypted log in our
    place."""
    at = 0
    while at < len(data):
        record = decode_record(seed, data, at, position + at)
        assert record is not None, "records that were written a moment ago"
        yield record._replace(payload=without_room(record.payload)) if has_room else record
        at = record.end - position


class RecordCodec(NamedTuple):
    """Of the records of one segment behind its header."""

    number: int
    seed: int  # of each record's crc
    cipher: Cipher | None

    @property
    def record_bytes(self) -> int:
        """Of a record without payload."""
        return RECORD_HEADER_BYTES + (0 if self.cipher is None else ENCRYPTION_OVERHEAD_BYTES)

    def encode(
        self, position: int, batch: int, kind: int, index: int, term: int, payload: bytes
    ) -> tuple[bytes, bytes, bytes]:
        if self.cipher is not None:
            payload = self.cipher.seal(position, payload, _CONTEXT.pack(kind, batch, index, term))
        return encode_record(self.seed, position, batch, kind, index, term, payload)

    def opened(self, record: Record) -> Record:
        """As it was before it was encoded. WalCorrupt if it was altered, checksum and all."""
        if self.cipher is None:
            return record
        context = _CONTEXT.pack(record.kind, record.batch, record.entry_index, record.term)
        try:
            return record._replace(payload=self.cipher.open(record.position, record.payload, context))
        except Altered:
            raise corrupt(self.number, record.position, "the record was altered") from None


def encode_vote(vote: NodeId | None) -> bytes:
    return b"" if vote is None else b"\x01" + vote.encode()


def decode_vote(payload: bytes) -> NodeId | None:
    return None if not payload else NodeId(payload[1:].decode())


def up_to_page(position: int) -> int:
    return (position + _PAGE - 1) // _PAGE * _PAGE


def header_bytes(identity: str, keys: FileKeys | None = None) -> int:
    """Where the first record behind a segment's header stands."""
    size = RECORD_HEADER_BYTES + SEGMENT_PAYLOAD.size + len(identity.encode())
    return size + (-size & 7) + (0 if keys is None else WRAPPED_BYTES)


class SegmentHeader(NamedTuple):
    version: int
    number: int
    size: int
    key: bytes  # wrapped; empty in format 1
    identity: str


def decode_header(name: str, data: bytes) -> SegmentHeader:
    """Of the segment's file that begins with `data`. Raises WalCorrupt, ConfigError."""
    header = decode_record(HEADER_SEED, data, 0, 0)
    if header is None or header.kind != KIND_SEGMENT or len(header.payload) < SEGMENT_PAYLOAD.size:
        raise WalCorrupt(f"{name} at 0: the segment's header is damaged")
    version, number, size = SEGMENT_PAYLOAD.unpack_from(header.payload)
    if version not in (UNENCRYPTED_VERSION, ENCRYPTED_VERSION):
        raise ConfigError(f"{name} has log format {version}, this program writes {ENCRYPTED_VERSION}")
    begin = SEGMENT_PAYLOAD.size + (WRAPPED_BYTES if version == ENCRYPTED_VERSION else 0)
    key, identity = header.payload[SEGMENT_PAYLOAD.size : begin], header.payload[begin:]
    return SegmentHeader(version, number, size, key, identity.decode(errors="replace"))


def codec_of(identity: str, header: SegmentHeader, keys: FileKeys | None) -> RecordCodec:
    """Raises WalCorrupt, ConfigError."""
    name = segment_name(header.number)
    if header.version == ENCRYPTED_VERSION and keys is None:
        raise ConfigError(f"{name} is encrypted, and no key was given ([encryption] in cluster.toml)")
    if header.version == UNENCRYPTED_VERSION and keys is not None:
        raise ConfigError(f"{name} is not encrypted, and this log has to be")
    seed = segment_seed(identity, header.number)
    try:
        return RecordCodec(header.number, seed, None if keys is None else keys.open(header.key))
    except Altered:
        raise WalCorrupt(f"{name} at 0: it is encrypted with another key than this node's") from None


def open_segment(
    directory: Directory, identity: str, number: int, keys: FileKeys | None
) -> tuple[File, RecordCodec]:
    """One that recovery has seen, or that was made since."""
    file = directory.open(segment_name(number))
    if keys is None:
        return file, RecordCodec(number, segment_seed(identity, number), None)
    header = decode_header(segment_name(number), file.read(0, header_bytes(identity, keys)))
    return file, codec_of(identity, header, keys)


def used_bytes(data: bytes) -> int:
    """Length up to the trailing zeros. A block at a time: `rstrip` would copy a whole segment, and takes a
    hundred times as long as a comparison."""
    end, zeros = len(data), bytes(BLOCK_BYTES)
    while end > 0:
        begin = max(0, end - BLOCK_BYTES)
        if not zeros.startswith(block := data[begin:end]):
            return begin + len(block.rstrip(b"\0"))
        end = begin
    return 0


def segment_numbers(directory: Directory) -> list[int]:
    """Numbers of the segments that exist, ascending, without a hole between them. Raises WalCorrupt."""
    numbers = sorted(
        int(name[:8])
        for name in directory.list()
        if len(name) == 12 and name.endswith(".wal") and name[:8].isdigit()
    )
    for expected, number in enumerate(numbers, start=numbers[0] if numbers else 1):
        if number != expected:
            raise WalCorrupt(f"{segment_name(expected)} is missing from the log")
    return numbers


def create_segment(
    directory: Directory, identity: str, number: int, size: int, keys: FileKeys | None = None
) -> None:
    """A segment that holds only its header. It gets its name when that is durable."""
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
