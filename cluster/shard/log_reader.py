"""Reads a shard's committed log from a position, for consumers outside the shard. Pure.

1. A reader returns only committed entries, in order, each once. Any member can serve it, because committed
   entries are the same on all of them.
2. A position that the log does not continue raises `LogPositionGone`. A reader never skips data: it verifies
   every entry against the stream's offset and running checksum (`CommittedStream`).
3. An open reader delays log compaction, but only up to a limit (`ShardSnapshots._compact`).
4. Reading does not reclaim the log from the native path. Readers poll, so the shard does no work for a reader
   that does not read.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.raft import RaftNode
from azimuth.cluster.raft.log import SLICE_ENTRIES_MAX
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.replica import ShardReplica
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.shard.stream import HEADER_BYTES, CommittedStream, StreamDiverged, decode_header
from azimuth.cluster.types import Index, Offset, Term

LOG_START = StreamPoint(Index(0), Term(0), Offset(0), 0)
READ_BYTES = 256 << 10


class LogPositionGone(AzimuthError):
    """Raised if the log lacks the entries after a reader's position. Restart from a snapshot."""


class OtherLog(LogPositionGone):
    """The reader's position is not from this log, but from one with another history."""


class DataReplaced(LogPositionGone):
    """A restore has replaced the shard's data. `index` is its LOAD entry, and that of its snapshot."""

    def __init__(self, index: Index) -> None:
        super().__init__(f"a restore replaced the shard's data at log entry {index}")
        self.index = index


class LogOwner(Protocol):
    """The node whose log is read. It replaces `raft` and `replica` when it installs a snapshot."""

    raft: RaftNode
    replica: ShardReplica
    installing: bool


class CommittedLog:
    """The open readers of one node's log. They stay valid when the node's role changes."""

    def __init__(self, owner: LogOwner) -> None:
        self._owner = owner
        self._readers: list[LogReader] = []

    def positions(self) -> list[StreamPoint]:
        """Return the positions of the open readers. The entries after each are still needed."""
        return [reader.position for reader in self._readers]

    def read_after(self, position: StreamPoint) -> LogReader:
        """Open a reader of the entries after `position`, which is `LOG_START`, a snapshot's `point` or the
        `position` of an earlier reader on any member.

        The position may be ahead of this node's commit index. It is verified by `LogReader.read`.
        """
        return LogReader(self._owner, self._readers, position, position.offset)

    def read_from(self, offset: Offset) -> LogReader:
        """Open a reader of the effects from `offset` on, which may lie inside an entry.

        Raises LogPositionGone if this node's committed log does not contain that offset.
        """
        owner = self._owner
        raft, stream = owner.raft, owner.replica.stream
        if owner.installing:
            raise LogPositionGone("the node is replacing its log with a snapshot")
        if offset == stream.offset:
            return self.read_after(StreamPoint(stream.index, raft.term_at(stream.index), offset, stream.crc))
        entry = _first_entry_beyond(raft, stream.index, offset)
        if entry is not None:
            start, crc, _ = decode_header(entry.payload)
            if start <= offset:
                before = Index(entry.index - 1)
                position = StreamPoint(before, raft.term_at(before), start, crc)
                return LogReader(owner, self._readers, position, offset)
        raise LogPositionGone(f"the log does not contain offset {offset}")


class LogReader:
    """A cursor in the committed log, opened by `CommittedLog`. It must be closed.

    `position` is the last entry that was read. `offset` is the end of the effects that were read.
    """

    def __init__(
        self, owner: LogOwner, open_readers: list[LogReader], position: StreamPoint, offset: Offset
    ) -> None:
        self.position = position
        self.offset = offset
        self._owner = owner
        self._open_readers = open_readers
        open_readers.append(self)

    def close(self) -> None:
        """Stop delaying log compaction. Idempotent."""
        if self in self._open_readers:
            self._open_readers.remove(self)

    def read(self, bytes_max: int | None = None) -> Sequence[Entry]:
        """Return the next committed entries of any kind but LOAD, up to `bytes_max` payload bytes. The first
        entry may be larger. The default is `READ_BYTES`.

        Returns no entries if the reader has caught up. Raises LogPositionGone if the next entry was
        compacted, or if the position is from another log. Raises DataReplaced if the next entry is a LOAD.
        """
        entries = self._next_entries(READ_BYTES if bytes_max is None else bytes_max)
        stream = CommittedStream(self.position)
        for count, entry in enumerate(entries):
            if entry.kind is EntryKind.LOAD:
                if count == 0:
                    raise DataReplaced(entry.index)
                entries = entries[:count]
                break
            if entry.kind is EntryKind.EFFECTS:
                try:
                    stream.extend(entry.index, entry.payload)
                except StreamDiverged as error:
                    raise OtherLog(f"the position is from another log: {error}") from error
        if entries:
            self.position = StreamPoint(entries[-1].index, entries[-1].term, stream.offset, stream.crc)
            self.offset = stream.offset
        return entries

    def read_effects(self, bytes_max: int | None = None, rewrite: Callable[[bytes], bytes] = bytes) -> bytes:
        """Return the effects of the entries that `read` would return, from `offset` on. They end between two
        commands, outside any transaction. The result is also empty if those entries hold no effects.

        `rewrite` may change the effects, but not their length. It always receives whole commands.
        """
        skipped = self.offset - self.position.offset
        entries = self.read(bytes_max)
        effects = (entry.payload[HEADER_BYTES:] for entry in entries if entry.kind is EntryKind.EFFECTS)
        return rewrite(b"".join(effects))[skipped:]

    @property
    def has_caught_up(self) -> bool:
        """Whether every entry that the node knows to be committed has been read."""
        return self.position.index >= self._owner.replica.stream.index

    def check(self) -> None:
        """Raise LogPositionGone if the next entry has been compacted."""
        next_index, first_index = self.position.index + 1, self._owner.raft.first_index
        if next_index < first_index:
            raise LogPositionGone(f"log entry {next_index} was compacted: the log begins at {first_index}")

    def _next_entries(self, bytes_max: int) -> Sequence[Entry]:
        owner, position = self._owner, self.position
        if self.has_caught_up or owner.installing:
            return ()
        self.check()
        raft = owner.raft
        if raft.term_at(position.index) != position.term:
            raise OtherLog(f"the position is from another log: entry {position.index} differs")
        last = min(owner.replica.stream.index, position.index + SLICE_ENTRIES_MAX)
        return raft.entries(Index(position.index + 1), Index(last), bytes_max)


def _first_entry_beyond(raft: RaftNode, last: Index, offset: Offset) -> Entry | None:
    """Find the first EFFECTS entry up to index `last` that ends after `offset`, by binary search.

    `CommittedStream` cannot answer this: after a restart it knows only the entries after the newest snapshot.
    """
    found = None
    low, high = int(raft.first_index), int(last)
    while low <= high:
        middle = (low + high) // 2
        entry = _first_effects_entry(raft, middle, high)
        if entry is not None and decode_header(entry.payload)[2] <= offset:
            low = entry.index + 1
        else:
            found, high = entry or found, middle - 1
    return found


def _first_effects_entry(raft: RaftNode, low: int, high: int) -> Entry | None:
    """Return the first EFFECTS entry from index `low` to `high`, or None."""
    for index in map(Index, range(low, high + 1)):
        (entry,) = raft.entries(index, index, 1)
        if entry.kind is EntryKind.EFFECTS:
            return entry
    return None
