"""A C core that acts as a Raft follower, and the frames that its leader sends."""

from azimuth.cluster.front.native.log import (
    EffectStream,
    HandedOffLink,
    PeerState,
    RaftState,
    WalState,
)
from azimuth.cluster.raft.messages import AppendEntries, Entry, EntryKind
from azimuth.cluster.runtime.net.codec import encode_frame, encode_message
from azimuth.cluster.shard.stream import encode_effects, extend_crc
from azimuth.cluster.types import Index, Term
from tests.native.stepped_core import SteppedCore

SEED, TERM, POSITION = 77, Term(5), 4096
LINK = HandedOffLink(
    socket=0,
    tls=None,
    call=1,
    session=9,
    frames_sent=0,
    frames_received=0,
    call_window=1 << 30,
    connection_window=1 << 30,
)
WAL = WalState(SEED, POSITION, zeroed=POSITION, segment_end=1 << 20)
FOLLOWER = RaftState(
    leads=False,
    term=TERM,
    last_index=10,
    commit_index=10,
    round=0,
    leader_contact_us=1,
    heartbeat_us=40_000,
    lease_us=0,
)


def follower():
    """Return a follower core in term 5 with 10 durable entries. Its leader is peer 0."""
    core = SteppedCore()
    core.hand_off_log(FOLLOWER, WAL, [PeerState(LINK)], EffectStream())
    return core


def framed(number: int, *messages, session: int = 9) -> bytes:
    """Return an HTTP/2 frame with `messages`, which may already be encoded."""
    encoded = [message if isinstance(message, bytes) else encode_message(message) for message in messages]
    body = encode_frame(session, number, encoded)
    return (len(body) + 5).to_bytes(3, "big") + b"\0\0\0\0\0\1\0" + len(body).to_bytes(4, "big") + body


def entries(
    first: int, count: int, term: int = TERM, kind: EntryKind = EntryKind.EFFECTS
) -> tuple[Entry, ...]:
    return chained(first, [b"payload %d" % i * (i + 1) for i in range(count)], term, kind)


def chained(first: int, effects, term: int = TERM, kind: EntryKind = EntryKind.EFFECTS) -> tuple[Entry, ...]:
    """Return one entry for each of `effects`, which form a stream that begins at offset 0."""
    found, offset, crc = [], 0, 0
    for index, data in enumerate(effects, start=first):
        found.append(Entry(Index(index), Term(term), kind, encode_effects(offset, crc, data)))
        offset, crc = offset + len(data), extend_crc(crc, data)
    return tuple(found)


def append(first: int, new: tuple[Entry, ...], commit: int = 10, round_: int = 1) -> AppendEntries:
    return AppendEntries(TERM, Index(first - 1), TERM, new, Index(commit), round_)
