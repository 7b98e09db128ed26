"""Finds the completion records of one connection in a leader's log, from the newest entry backwards.

A RECORD entry precedes the entry with its commands' effects. So it counts unless the next entry is of a later
term: the effects were then lost with the leader that wrote it. A continued entry counts if the next one does.
"""

from collections.abc import Iterator
from typing import Final

from azimuth.cluster.front.settlement.protocol import NoReply, Outcome, Query
from azimuth.cluster.raft import RaftNode
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.envelope import decode_envelope
from azimuth.cluster.shard.ledger import (
    CONTINUED,
    MAY_PUBLISH,
    TAG,
    UNLOGGED_BYTES_MAX,
    Marker,
    decode_records,
)
from azimuth.cluster.types import Index

SEARCH_BYTES_MAX: Final = 128 << 20  # of entries; what is not found by then is in doubt
SEARCH_ENTRIES_MAX: Final = 200_000
STEP_BYTES: Final = 1 << 20  # between two turns of the event loop
STEP_ENTRIES: Final = 1_000
WINDOW_ENTRIES: Final = 16


def is_exempt(body: bytes) -> bool:
    """Return whether an entry with the records `body` is exempt from `SEARCH_BYTES_MAX`. Otherwise one large
    commit, or a few pops of large elements, would exceed that. Replies to reads never fill such an entry."""
    return len(body) > UNLOGGED_BYTES_MAX or body.startswith(CONTINUED)


class Records:
    """A sequence of encoded completion records, which is decoded only if it has a wanted key."""

    def __init__(self, body: bytes = b"") -> None:
        self.is_continued = body.startswith(CONTINUED)
        self.is_exempt = is_exempt(body)
        self._body = body
        self._by_key: dict[bytes, list[tuple[int, bytes | Marker]]] = {}

    def of(self, key: bytes) -> list[tuple[int, bytes | Marker]]:
        """Return the numbers and outcomes of the connection with `key`, oldest first."""
        if key in self._body:
            for command, outcome in decode_records(self._body):
                self._by_key.setdefault(command.key, []).append((command.number, outcome))
            self._body = b""
        return self._by_key.get(key, [])


_NO_RECORDS: Final = Records()


class RecordCache:
    """The records of the log entries that were searched lately, because all clients ask after a failover. It
    is valid only while the node leads."""

    def __init__(self) -> None:
        self.read_bytes = 0  # in total
        self.sizes: dict[int, int] = {}  # of the entries, by index
        self._records: dict[int, Records] = {}
        self._kept_bytes = 0

    def clear(self) -> None:
        self._records.clear()
        self.sizes.clear()
        self._kept_bytes = 0

    def records_at(self, raft: RaftNode, index: Index) -> Records:
        """Return the records of the entry at `index`, which must be in the log."""
        if index not in self._records:
            if self._kept_bytes > SEARCH_BYTES_MAX or len(self._records) > 2 * SEARCH_ENTRIES_MAX:
                self.clear()
            low = max(raft.first_index, index - WINDOW_ENTRIES + 1)
            while low <= index:
                for entry in raft.entries(Index(low), index, STEP_BYTES):
                    self._add(entry)
                    low = entry.index + 1
        return self._records[index]

    def _add(self, entry: Entry) -> None:
        self.read_bytes += len(entry.payload)
        self.sizes[entry.index] = len(entry.payload)
        envelope = decode_envelope(entry.payload) if entry.kind is EntryKind.RECORD else None
        if envelope is not None and envelope.tag == TAG:
            self._records[entry.index] = Records(envelope.body)
            self._kept_bytes += len(envelope.body)
        else:
            self._records[entry.index] = _NO_RECORDS


class RecordSearch:
    """The search for the outcomes that one query asks for. The connection's commands must have finished, and
    their effects must be committed. `unlogged` has the records that were not in the log before that."""

    def __init__(self, query: Query, raft: RaftNode, cache: RecordCache, unlogged: bytes) -> None:
        self.has_publisher = False  # a command that was found may have published
        self._query = query
        self._raft = raft
        self._cache = cache
        self._unlogged = Records(unlogged)
        self._wanted = set(query.numbers)
        self._found: dict[int, Outcome] = {}
        self._is_complete = False  # no earlier entry has a wanted record

    @property
    def outcomes(self) -> list[Outcome]:
        """The result, once `run` has ended."""
        missing = NoReply.ABSENT if self._is_complete else NoReply.IN_DOUBT
        return [self._found.get(number, missing) for number in self._query.numbers]

    def run(self) -> Iterator[None]:
        """Search the log, and yield whenever the event loop should run."""
        raft, query, cache = self._raft, self._query, self._cache
        self._take(self._unlogged)
        last, step_bytes, read_bytes, counts = raft.last_index, 0, 0, False
        for index in map(Index, range(last, max(query.since, last - SEARCH_ENTRIES_MAX), -1)):
            if self._is_complete or index < raft.first_index or read_bytes > SEARCH_BYTES_MAX:
                return
            term = raft.term_at(index)
            self._is_complete = term < query.term
            if term == query.term and (index == last or raft.term_at(Index(index + 1)) == term):
                before = cache.read_bytes
                records = cache.records_at(raft, index)
                if counts := counts or not records.is_continued:
                    self._take(records)
                step_bytes += cache.read_bytes - before
                read_bytes += 0 if records.is_exempt else cache.sizes[index]
            if step_bytes >= STEP_BYTES or (last - index + 1) % STEP_ENTRIES == 0:
                step_bytes = 0
                yield
        self._is_complete |= 0 <= last - query.since <= SEARCH_ENTRIES_MAX

    def _take(self, records: Records) -> None:
        """Keep the wanted outcomes. A connection's records are in order, and the query names all commands in
        flight. So any other record of the connection is older than all wanted ones."""
        for marked, outcome in reversed(records.of(self._query.key)):
            if (number := marked & ~MAY_PUBLISH) not in self._wanted or outcome is Marker.WAITING:
                self._is_complete = True
            else:
                self.has_publisher |= marked != number
                self._found.setdefault(number, NoReply.IN_DOUBT if isinstance(outcome, Marker) else outcome)
        self._is_complete |= len(self._found) == len(self._wanted)
