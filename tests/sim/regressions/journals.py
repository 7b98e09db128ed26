"""Helpers for a WAL on an in-memory disk."""

from azimuth.cluster.raft import Entry, EntryKind, HardState
from azimuth.cluster.types import Index, NodeId, Term
from azimuth.cluster.wal.reader import WalReader
from azimuth.cluster.wal.writer import WalWriter
from tests.support.memory_disk import MemoryDisk

IDENTITY = "c/0001-001"
SEGMENT_BYTES = 1024
State = tuple[HardState, tuple[Entry, ...]]


def entry(index: int, term: int, payload: bytes = b"") -> Entry:
    return Entry(
        Index(index), Term(term), EntryKind.EFFECTS, payload or b"entry %d of term %d" % (index, term)
    )


def voted(term: int, vote: str) -> HardState:
    return HardState(Term(term), NodeId(vote))


def open_journal(disk: MemoryDisk) -> WalWriter:
    return WalWriter.open(disk, IDENTITY, SEGMENT_BYTES)


def state_of(disk: MemoryDisk) -> State:
    """Return the hard state and entries that a node would recover from `disk`."""
    found = open_journal(disk).recovered
    reader = WalReader(disk, IDENTITY, found.positions)
    return found.hard_state, tuple(reader.entries(1, found.positions.last_index, 1 << 30))
