"""Checks that entries from a peer continue a follower's log, before the follower stores them. Pure.

1. An EFFECTS entry must begin at the offset and with the checksum at which the entries before it end.
2. A LOAD entry must directly follow the pieces of its file (snapshot/bulk_load.py). Their hash is compared
   only up to `LOAD_BYTES_MAX`, because the event loop has to read them.

So every stored entry can be applied once it is committed. cluster/native/c/log.c repeats the first rule.
"""

import hashlib
from collections.abc import Sequence
from typing import Final, NamedTuple

from azimuth.cluster.raft import RaftNode
from azimuth.cluster.raft.messages import AppendEntries, Entry, EntryKind
from azimuth.cluster.shard.snapshot.manifest import decode_load
from azimuth.cluster.shard.stream import HEADER_BYTES, CommittedStream, decode_header, extend_crc
from azimuth.cluster.types import Index, Offset

LOAD_BYTES_MAX: Final = 16 << 20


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


def find_discontinuity(message: AppendEntries, raft: RaftNode, stream: CommittedStream) -> Entry | None:
    """Return the first entry of `message` that Raft would store although it does not continue the entries
    before it. Returns None if there is none. The payloads must be well-formed."""
    entries = _new_entries(message, raft)
    for place, entry in enumerate(entries):
        if entry.kind is EntryKind.EFFECTS:
            ends = (_end_of(entries[earlier]) for earlier in reversed(range(place)))
            position = next(filter(None, ends), None)
            position = position or position_after(Index(entries[0].index - 1), raft, stream)
            if decode_header(entry.payload)[:2] != position:
                return entry
        elif entry.kind is EntryKind.LOAD and not _follows_its_pieces(entry, entries, raft):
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
        _, crc, end = decode_header(entry.payload)
        return StreamPosition(end, extend_crc(crc, entry.payload[HEADER_BYTES:]))
    if entry.kind is EntryKind.LOAD:
        point = decode_load(entry.payload)[1].point
        return StreamPosition(point.offset, point.crc)
    return None


def _follows_its_pieces(load: Entry, new: Sequence[Entry], raft: RaftNode) -> bool:
    """Return whether the entries before `load` hold its file. `new` are the entries that are not in the log
    yet."""
    first, manifest = decode_load(load.payload)
    if (manifest.index, manifest.term) != (
        load.index,
        load.term,
    ) or not raft.first_index <= first < load.index:
        return False
    size, crc, sha256 = 0, 0, hashlib.sha256()
    for index in range(first, load.index):
        if size > LOAD_BYTES_MAX:
            return size < manifest.size
        piece = new[index - new[0].index] if index >= new[0].index else _read(raft, index)
        if piece.kind is not EntryKind.PIECE:
            return False
        size, crc = size + len(piece.payload), extend_crc(crc, piece.payload)
        sha256.update(piece.payload)
    return (size, crc, sha256.hexdigest()) == (manifest.size, manifest.crc32c, manifest.sha256)


def _read(raft: RaftNode, index: int) -> Entry:
    return raft.entries(Index(index), Index(index), 1)[0]
