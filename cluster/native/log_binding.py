"""Python methods for the log part of the C extension (log.h, disk.h), called by
cluster/node/native_handoff.py."""

import os
import struct
from collections.abc import Iterator, Sequence

from azimuth.cluster.front.native.log import (
    EffectStream,
    HandedOffLink,
    LogReport,
    PeerState,
    RaftState,
    WalState,
)
from azimuth.cluster.native._native import ffi, lib
from azimuth.cluster.native.calls import (
    Guarded,
    Pointer,
    append,
    as_slice,
    as_wire,
    begin_encryption,
    clear,
    free,
    locked,
    size_of,
    take,
)

NO_OFFSET = (1 << 64) - 1
LAST_US = (1 << 63) - 1
_PASSED_HEAD = struct.Struct("<II")  # a peer number, and the size of the message that follows
# This function waits for the disk. Calling it through a pointer releases the GIL.
_disk_release = ffi.addressof(lib, "thread_release_disk")


class HandoffLog(Guarded):
    def __init__(self) -> None:
        super().__init__()
        self._log = ffi.addressof(self._thread, "log")
        self._disk = ffi.addressof(self._thread, "disk")
        self._written = 0, 0  # the batch count and write time at the last `fetch_log`
        self._end_handoff()

    def _end_handoff(self) -> None:
        log = self._log
        for peer in log.peers[0 : log.peers_count]:
            free(peer.input, peer.out)
        free(log.records, log.effects, log.passed)
        clear(log)
        self._links: list[HandedOffLink | None] = []  # also keeps alive the TLS state that C points to
        self._thread.tap, self._thread.wanted = -1, NO_OFFSET

    def use_key(self, key: bytes, seed: int) -> bool:
        """Set the encryption key and checksum seed for the C extension's WAL writes. An empty key disables
        encryption. Call this before `hand_off_log`. Returns False if the cipher is unavailable."""
        self._disk.seed = seed  # safe: the disk thread is idle
        return begin_encryption(self._disk.encryptor, key, self._random_bits)

    @locked
    def hand_off_log(
        self, raft: RaftState, wal: WalState, peers: Sequence[PeerState], stream: EffectStream
    ) -> None:
        """Let the C extension replicate the log. It numbers the peers by their position in `peers`."""
        log = ffi.new("Log *")
        log.runs, log.leads, log.term = True, raft.leads, raft.term
        log.last = log.stable = log.writing_last = raft.last_index
        log.committed = log.fetched = log.sent_commit = log.counted = raft.commit_index
        log.round, log.first_round = raft.round, raft.round + 1
        log.received_us = raft.leader_contact_us
        log.heartbeat_us, log.lease_us = raft.heartbeat_us, raft.lease_us
        log.entry_interval_us, log.unfetched_us_max = raft.entry_interval_us, raft.unfetched_us_max

        log.seed, log.position, log.segment_end = wal.seed, wal.position, wal.segment_end
        log.encrypts = bool(self._disk.encryptor.cipher)
        self._disk.file, self._disk.zeroed = wal.descriptor, wal.zeroed
        self._disk.segment_end = wal.segment_end

        log.peers_count = len(peers)
        self._links = [peer.link for peer in peers]
        for number, peer in enumerate(peers):
            _store_peer(log.peers[number], peer)

        log.proposed, log.committed_offset = stream.proposed, stream.proposed if raft.leads else 0
        log.crc, log.major_minor = stream.crc, stream.major_minor
        if log.leads:
            log.wall_offset_us = lib.wall_offset_us()
            lib.log_count_answers(log)
        append(log.effects, stream.effects)
        lib.log_boundary(log, stream.boundary)
        self._thread.log, self._thread.tap = log[0], stream.tap
        lib.thread_wake(self._thread)

    @locked
    def fetch_log(self, is_over: bool, now_us: int) -> LogReport:
        """Collect the Raft replication progress that the C extension has made while managing the Raft log.

        The result includes the WAL records that became durable since the last call, and the new ones that are
        not durable if a leader has committed without its own disk. Pass `is_over=True` to also take control
        of the log back to Python. The result then includes all records that are not written yet, and the
        extension's buffered data.
        """
        log = self._log
        unwritten_position = ffi.new("uint64_t *", log.position + log.durable)
        if is_over:
            lib.log_end(log, now_us)  # first, so that its heartbeat is returned with the unsent bytes
            unwritten = lib.log_unwritten(log)
        else:
            unwritten = lib.log_unreported(log, unwritten_position)
        unwritten_records = ffi.unpack(unwritten.data, unwritten.size)
        batches_before, write_us_before = self._written
        self._written = self._disk.batches, self._disk.write_us
        report = LogReport(
            stop_reason=_stop_reason(log),
            commit_index=log.committed,
            round=log.round,
            leader_contact_us=log.received_us,
            quiet_us=log.quiet_us if log.received_us < log.turned_us else 0,
            position=log.position,
            durable_records=take(log.records, log.durable),
            unwritten_position=unwritten_position[0],
            unwritten_records=unwritten_records,
            stream=self._take_stream() if is_over else None,
            messages=list(_split_messages(take(log.passed))),
            bytes_sent=log.bytes_sent,
            bytes_received=log.bytes_received,
            batches_written=self._disk.batches - batches_before,
            write_us=self._disk.write_us - write_us_before,
            peers=[_load_peer(log.peers[number], link, is_over) for number, link in enumerate(self._links)],
        )
        log.position += log.durable
        log.writing -= log.durable
        log.durable = log.bytes_sent = log.bytes_received = 0
        log.fetched, log.fetched_us = min(log.committed, log.stable), now_us
        if log.committed_offset >= self._thread.wanted:
            self._thread.wanted = NO_OFFSET
        if is_over:
            self._end_handoff()
            if size_of(self._front.upstreams.uncommitted):
                lib.thread_wake(self._thread)  # which returns those batches of messages to Python
        return report

    def _take_stream(self) -> EffectStream:
        log = self._log
        return EffectStream(
            tap=self._thread.tap,
            proposed=log.proposed,
            crc=log.crc,
            major_minor=ffi.unpack(log.major_minor, len(log.major_minor)),
            effects=take(log.effects),
            boundary=log.boundaries[log.boundaries_count - 1] if log.boundaries_count else 0,
        )

    def log_needs_fetch(self) -> bool:
        """Return whether the C extension has Raft replication progress that Python should collect now with
        `fetch_log`.

        A follower should collect each committed entry as soon as it is on the local disk, because a replica
        read may need it. The check takes no lock, so it may miss very recent progress. That is harmless,
        because the extension wakes Python again.
        """
        return bool(lib.thread_log_needs_fetch(self._thread, LAST_US))

    def log_has_progress(self) -> bool:
        """Return whether `fetch_log` would report anything new. The check takes no lock, but it misses no
        progress that a client or a peer has already been told about."""
        log = self._log
        return bool(log.durable or log.bytes_received or self.log_needs_fetch())

    def log_lease(self) -> int:
        return int(self._log.lease_until_us)

    @locked
    def is_clean(self, key: bytes, offset: int) -> bool:
        """Return whether `key` is known to have no uncommitted change. Returns False until the engine's
        replication stream has been received up to `offset`."""
        known = self._uncommitted
        return bool(offset <= known.tapped and lib.uncommitted_is_clean(known, lib.key_hash(*as_slice(key))))

    @locked
    def send_to_peer(self, peer: int, message: bytes) -> None:
        if 0 <= peer < self._log.peers_count:
            lib.log_send(self._log, self._log.peers + peer, as_slice(message))
        lib.thread_wake(self._thread)

    @locked
    def note_boundary(self, boundary: int) -> None:
        """Record that a complete command ends at offset `boundary` of the replication stream, so that a log
        entry may end there. The C extension wakes Python when that offset is committed."""
        lib.ledger_on_boundary(ffi.addressof(self._front, "ledger"), boundary)
        self._thread.wanted = boundary
        lib.thread_wake(self._thread)

    @locked
    def announce_commit(self) -> None:
        """Make a leader's next turn send the commit index, unless the followers have it."""
        self._log.awaited_commit = self._log.committed
        lib.thread_wake(self._thread)

    def release_disk(self) -> int:
        """Wait until the C extension's disk thread is idle, so that Python can write the WAL again. Returns
        the offset up to which the WAL segment is pre-filled with zeros. Raises OSError if a write failed."""
        if error := _disk_release(self._thread):
            raise OSError(error, os.strerror(error))
        return int(self._disk.zeroed)


def _stop_reason(log: Pointer) -> str | None:
    if log.is_stuck:
        return "a large entry"
    return str(ffi.string(log.stops), "ascii") if log.stops else None


def _split_messages(passed: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the peer number and the bytes of each message in the C buffer `passed`."""
    at = 0
    while at < len(passed):
        peer, size = _PASSED_HEAD.unpack_from(passed, at)
        at += _PASSED_HEAD.size + size
        yield peer, passed[at - size : at]


def _store_peer(peer: Pointer, state: PeerState) -> None:
    """Copy `state` into the zeroed C struct `peer`."""
    peer.match, peer.round, peer.sent_us = state.match_index, state.round, state.sent_at_us
    link = state.link
    if link is None:
        peer.wire = as_wire(-1, None)
        return
    peer.wire = as_wire(link.socket, link.tls)
    peer.stream, peer.session = link.call, link.session
    peer.frames_sent, peer.frames_received = link.frames_sent, link.frames_received
    peer.call_window, peer.connection_window = link.call_window, link.connection_window


def _load_peer(peer: Pointer, link: HandedOffLink | None, is_over: bool) -> PeerState:
    """Read the C struct `peer`, which was handed off with `link`. If `is_over`, also empty its buffers."""
    if link is not None:
        link = link._replace(
            frames_sent=peer.frames_sent,
            frames_received=peer.frames_received,
            call_window=peer.call_window,
            connection_window=peer.connection_window,
            taken=peer.taken,
        )
    unread, unsent = (take(peer.input), take(peer.out)) if is_over else (b"", b"")
    return PeerState(link, peer.match, peer.round, peer.sent_us, unread, unsent)
