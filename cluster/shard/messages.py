"""What one node may say to another: Raft's messages, gossip, users, and those that carry a snapshot or
slots.

A snapshot is pulled. The leader offers (`SnapshotOffer`) for as long as it cannot serve a follower from its
log; the follower asks for one piece after another (`SnapshotFetch`) and is answered (`SnapshotChunk`). So the
sender keeps no state, a transfer goes on where it was interrupted, and the receiver sets the pace.
"""

from dataclasses import dataclass

from azimuth.cluster.raft.messages import Message
from azimuth.cluster.shard.migration.messages import SlotMessage
from azimuth.cluster.shard.routing.gossip import (
    AccessRecord,
    FunctionsChange,
    FunctionsChanged,
    FunctionsReply,
    FunctionsRequest,
    Gossip,
    MembersRecord,
    Publication,
)
from azimuth.cluster.types import Index, Term


@dataclass(frozen=True, slots=True)
class SnapshotOffer:
    """`manifest`: `Snapshot.encode()`. From a leader of `term`."""

    term: Term
    manifest: bytes


@dataclass(frozen=True, slots=True)
class SnapshotFetch:
    """`size` bytes from `position` of the data file of the snapshot that has this index and hash."""

    index: Index
    sha256: str
    position: int
    size: int


@dataclass(frozen=True, slots=True)
class SnapshotChunk:
    """`crc`: crc32c of `data`. No data: the sender has this snapshot no longer."""

    index: Index
    sha256: str
    position: int
    data: bytes
    crc: int


SnapshotMessage = SnapshotOffer | SnapshotFetch | SnapshotChunk
FunctionsMessage = FunctionsRequest | FunctionsReply | FunctionsChange | FunctionsChanged
PeerMessage = (
    Message
    | Gossip
    | AccessRecord
    | MembersRecord
    | Publication
    | FunctionsMessage
    | SnapshotMessage
    | SlotMessage
)
