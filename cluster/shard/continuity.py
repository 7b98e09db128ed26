"""Checks that entries from a peer continue a follower's log, before the follower stores them. Pure.

1. An EFFECTS entry must begin at the offset and with the checksum at which the entries before it end.
2. A LOAD entry must directly follow the pieces of its file (snapshot/bulk_load.py). They are hashed while
   they arrive, and at most `HASHED_BYTES_MAX` of the log for each message, because the event loop does that.

So every stored entry can be applied once it is committed. cluster/native/c/log.c repeats the first rule.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from azimuth.cluster.raft import RaftNode
from azimuth.cluster.raft.messages import AppendEntries, Entry, EntryKind
from azimuth.cluster.shard.snapshot.manifest import Snapshot, decode_load
from azimuth.cluster.shard.stream import CommittedStream, crc_after, decode_header, extend_crc
from azimuth.cluster.types import Index, Offset

HASHED_BYTES_MAX: Final = 16 << 20


class StillHashing(Exception):
    """The signal that a LOAD entry cannot be checked yet. Each repetition of its message makes progress."""


@dataclass(slots=True)
class _Digest:
    """The size and the checksums of the payloads of the entries from `first` to before `end`."""

    first: int
    end: int
    has_only_pieces: bool = True
    size: int = 0
    crc: int = 0
    sha256: hashlib._Hash = field(default_factory=hashlib.sha256)

    def add(self, entry: Entry) -> None:
        self.end += 1
        self.has_only_pieces &= entry.kind is EntryKind.PIECE
        self.size, self.crc = self.size + len(entry.payload), extend_crc(self.crc, entry.payload)
        self.sha256.update(entry.payload)

    def matches(self, manifest: Snapshot) -> bool:
        found = self.size, self.crc, self.sha256.hexdigest()
        return self.has_only_pieces and found == (manifest.size, manifest.crc32c, manifest.sha256)


class PieceHasher:
    """The running digest of the newest file whose pieces are in a follower's log.

    Only stored entries are hashed, because an entry in a message may still be refused.
    """

    def __init__(self) -> None:
        self._digest = _Digest(0, 0)
        self._next_piece = 0  # the index at which a piece would continue the pieces that arrived last

    def on_new_entries(self, entries: Sequence[Entry], raft: RaftNode) -> None:
        """Hash the stored pieces that precede `entries`, which are about to be added to the log."""
        first = entries[0]
        if first.index < self._digest.end:  # hashed entries are about to be replaced
            self._digest = _Digest(self._digest.first, self._digest.first)
        if first.kind is EntryKind.PIECE and first.index == self._next_piece:
            self._hash_log(first.index, raft)
        if any(entry.kind is EntryKind.LOAD for entry in entries):
            return  # that entry names the first piece of its file
        for entry in entries:
            if entry.kind is EntryKind.PIECE:
                if entry.index > self._next_piece:
                    self._digest = _Digest(entry.index, entry.index)
                self._next_piece = entry.index + 1

    def digest_of_log(self, first: Index, end: Index, raft: RaftNode) -> _Digest:
        """Return a copy of the digest of the stored entries from `first` to before `end`. Raises StillHashing
        if too many are left to hash, as after a restart in the middle of the file."""
        if self._digest.first != first:
            self._digest = _Digest(first, first)
        self._hash_log(end, raft)
        if self._digest.has_only_pieces and self._digest.end < end:
            raise StillHashing
        return replace(self._digest, sha256=self._digest.sha256.copy())

    def _hash_log(self, end: Index, raft: RaftNode) -> None:
        """Add stored entries before `end` to the digest, and stop after `HASHED_BYTES_MAX`."""
        digest = self._digest
        size_max = digest.size + HASHED_BYTES_MAX
        while digest.has_only_pieces and raft.first_index <= digest.end < end and digest.size < size_max:
            digest.add(_read(raft, digest.end))


class StreamPosition(NamedTuple):
    """An offset in the replication stream, with the checksum of the stream before that offset."""

    offset: Offset
    crc: int


def position_after(index: Index, raft: RaftNode, stream: CommittedStream) -> StreamPosition:
    """Return the position of the stream after the entry `index`, which must not precede `stream.index`."""
    for at in range(index, stream.index, -1):
        if (position := _end_of(_read(raft, at))) is not None:
            return position
    return StreamPosition(stream.offset, stream.crc)


def find_discontinuity(
    message: AppendEntries, raft: RaftNode, stream: CommittedStream, hasher: PieceHasher
) -> Entry | None:
    """Return the first entry of `message` that Raft would store although it does not continue the entries
    before it. Returns None if there is none. The payloads must be well-formed. Raises StillHashing if
    the message must be dropped for now."""
    entries = _new_entries(message, raft)
    if entries:
        hasher.on_new_entries(entries, raft)
    for place, entry in enumerate(entries):
        if entry.kind is EntryKind.EFFECTS:
            ends = (_end_of(entries[earlier]) for earlier in reversed(range(place)))
            position = next(filter(None, ends), None)
            position = position or position_after(Index(entries[0].index - 1), raft, stream)
            if decode_header(entry.payload)[:2] != position:
                return entry
        elif entry.kind is EntryKind.LOAD and not _follows_its_pieces(entry, entries, raft, hasher):
            return entry
    return None


def _new_entries(message: AppendEntries, raft: RaftNode) -> Sequence[Entry]:
    """Return the entries of `message` that Raft would add to its log."""

    def has(index: int, term: int) -> bool:
        return index < raft.first_index - 1 or (
            index <= raft.last_index and raft.term_at(Index(index)) == term
        )

    if message.term >= raft.term and has(message.prev_index, message.prev_term):
        for place, entry in enumerate(message.entries):
            if not has(entry.index, entry.term):
                return message.entries[place:] if entry.index > raft.commit_index else ()
    return ()


def _end_of(entry: Entry) -> StreamPosition | None:
    """Return the position of the stream after `entry`, or None if the entry does not change the stream."""
    if entry.kind is EntryKind.EFFECTS:
        return StreamPosition(decode_header(entry.payload)[2], crc_after(entry.payload))
    if entry.kind is EntryKind.LOAD:
        point = decode_load(entry.payload)[1].point
        return StreamPosition(point.offset, point.crc)
    return None


def _follows_its_pieces(load: Entry, new: Sequence[Entry], raft: RaftNode, hasher: PieceHasher) -> bool:
    """Return whether the entries before `load` hold its file. `new` are the entries that are not in the log
    yet. Raises StillHashing if that is not known yet."""
    first, manifest = decode_load(load.payload)
    if (manifest.index, manifest.term) != (load.index, load.term):
        return False
    if not raft.first_index <= first < load.index:
        return False
    digest = hasher.digest_of_log(first, new[0].index, raft)
    for entry in new:
        if first <= entry.index < load.index:
            digest.add(entry)
    return digest.matches(manifest)


def _read(raft: RaftNode, index: int) -> Entry:
    return raft.entries(Index(index), Index(index), 1)[0]
