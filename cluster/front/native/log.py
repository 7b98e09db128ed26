"""The interface of the C extension's log replication, and the records that cross it.

cluster/node/native_handoff.py fills and reads these records, and cluster/native/log_binding.py copies them to
and from the C structs of log.h.
"""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

HOLDS_SHARED_STATE = False


class HandedOffLink(NamedTuple):
    """The state that the C extension needs to take over an open gRPC stream to a peer."""

    socket: int  # still closed by its Python owner
    tls: object  # None if unencrypted
    call: int  # the HTTP/2 stream id
    session: int
    frames_sent: int
    frames_received: int
    call_window: int  # flow control windows for sending
    connection_window: int
    taken: int = 0  # received bytes whose credit has not been returned


class PeerState(NamedTuple):
    """The connection to one peer and, on a leader, that peer's replication progress."""

    link: HandedOffLink | None  # None if the peer is unreachable
    match_index: int = 0
    round: int = 0  # the newest round that the peer has answered
    sent_at_us: int = 0  # when that round was sent
    unread: bytes = b""  # received but not processed; only at the end of a handoff
    unsent: bytes = b""  # likewise


class RaftState(NamedTuple):
    """The Raft state at the start of a handoff."""

    leads: bool
    term: int
    last_index: int  # the log is durable up to here, and this entry is of the current term
    commit_index: int
    round: int
    leader_contact_us: int  # when a follower last received a message from its leader
    heartbeat_us: int
    lease_us: int
    entry_interval_us: int = 0  # see `RaftConfig.entry_interval_us`
    unfetched_us_max: int = 1 << 60  # a leader's heartbeats end if Python has not fetched for this long


class WalState(NamedTuple):
    """The WAL segment that the C extension continues."""

    seed: int  # of each record's checksum
    position: int  # where the next record starts
    zeroed: int  # the segment is zero-filled up to here
    segment_end: int
    descriptor: int = -1  # -1 unless the segment is a real file


class EffectStream(NamedTuple):
    """The part of the engine's replication stream that is not in the log yet. A follower has only the
    position at which its log ends."""

    tap: int = -1  # the descriptor of the socket that delivers the stream
    proposed: int = 0  # the offset at which the last entry ends
    crc: int = 0  # checksum of the stream before `proposed`
    major_minor: bytes = bytes(3)  # the engine's version
    effects: bytes = b""  # the bytes from `proposed` on
    boundary: int = 0  # the newest known offset between two commands; may be less than `proposed`


class LogReport(NamedTuple):
    """The progress that the C extension has made since Python last fetched a report."""

    stop_reason: str | None  # why Python must reclaim the log; None if the extension can continue
    commit_index: int
    round: int
    leader_contact_us: int
    quiet_us: int  # time that has certainly passed since `leader_contact_us`, even if the clock jumped
    position: int  # of `durable_records` in the segment
    durable_records: bytes
    unwritten_position: int  # of `unwritten_records` in the segment
    unwritten_records: bytes  # all at the end of a handoff; before, those needed to cover `commit_index`
    stream: EffectStream | None  # only at the end of a handoff
    messages: list[tuple[int, bytes]]  # received messages that Python must handle, each with its peer number
    bytes_sent: int
    bytes_received: int
    batches_written: int
    write_us: int  # spent writing these batches
    peers: list[PeerState]


class LogCore(Protocol):
    """The C extension's methods for log replication. cluster/native/log_binding.py documents them."""

    def use_key(self, key: bytes, seed: int, /) -> bool: ...
    def hand_off_log(
        self, raft: RaftState, wal: WalState, peers: Sequence[PeerState], stream: EffectStream, /
    ) -> None: ...
    def fetch_log(self, is_over: bool, now_us: int, /) -> LogReport: ...
    def log_needs_fetch(self) -> bool: ...
    def log_has_progress(self) -> bool: ...
    def log_lease(self) -> int: ...
    def is_clean(self, key: bytes, offset: int, /) -> bool: ...
    def send_to_peer(self, peer: int, message: bytes, /) -> None: ...
    def note_boundary(self, boundary: int, /) -> None: ...
    def announce_commit(self) -> None: ...
    def release_disk(self) -> int: ...
