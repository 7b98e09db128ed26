"""The messages between nodes: Raft, gossip, users, members, functions, snapshot transfer and slot moves.

Followers pull snapshots. The leader repeats a `SnapshotOffer` while it cannot serve a follower from its log.
The follower requests each chunk with `SnapshotFetch` and receives a `SnapshotChunk`. So the sender keeps no
state, an interrupted transfer can resume, and the receiver sets the pace.
"""

from dataclasses import dataclass

from azimuth.cluster.raft.messages import Message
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
from azimuth.cluster.slot_moves.messages import SlotMessage
from azimuth.cluster.types import Index, Term


@dataclass(frozen=True, slots=True)
class SnapshotOffer:
    """An offer of a snapshot from the leader of `term`. `manifest` is the result of `Snapshot.encode()`."""

    term: Term
    manifest: bytes


@dataclass(frozen=True, slots=True)
class SnapshotFetch:
    """A request for `size` bytes at `position` in the data file of the snapshot with this index and hash."""

    index: Index
    sha256: str
    position: int
    size: int


@dataclass(frozen=True, slots=True)
class SnapshotChunk:
    """The reply to a `SnapshotFetch`. `crc` is the CRC-32C of `data`. Empty data means that the sender no
    longer has the snapshot."""

    index: Index
    sha256: str
    position: int
    data: bytes
    crc: int


@dataclass(frozen=True, slots=True)
class SearchMessage:
    """A search query, its answer or a change of index definitions, encoded by search/messages.py. Only
    nodes whose engines have a search module send it."""

    data: bytes


SnapshotMessage = SnapshotOffer | SnapshotFetch | SnapshotChunk
FunctionsMessage = FunctionsRequest | FunctionsReply | FunctionsChange | FunctionsChanged
PeerMessage = (
    Message
    | Gossip
    | AccessRecord
    | MembersRecord
    | Publication
    | FunctionsMessage
    | SearchMessage
    | SnapshotMessage
    | SlotMessage
)
