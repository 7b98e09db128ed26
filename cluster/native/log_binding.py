"""Python methods for the log part of the C extension (log.h, disk.h), called by
cluster/node/native_handoff.py."""

import os
from typing import Any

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
# This function waits for the disk. Calling it through a pointer releases the GIL.
_disk_release = ffi.addressof(lib, "disk_release")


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
        self._peer_tls: list[object] = []  # keeps alive what the peers' wires point to
        self._thread.tap, self._thread.wanted = -1, NO_OFFSET

    def use_key(self, key: bytes, seed: int) -> bool:
        """Set the encryption key and checksum seed for the C extension's WAL writes. An empty key disables
        encryption. Call this before `hand_off_log`. Returns False if the cipher is unavailable."""
        self._disk.seed = seed  # safe: the disk thread is idle
        return begin_encryption(self._disk.encryptor, key)

    @locked
    def hand_off_log(self, *terms: Any) -> None:
        log, disk = ffi.new("Log *"), self._disk
        log.leads, log.term, log.last, log.committed, log.round = terms[:5]
        log.received_us, log.heartbeat_us, log.lease_us = terms[5:8]
        log.seed, log.position, zeroed, log.segment_end, file = terms[8:13]
        peers, tap, log.proposed, log.crc, log.major_minor, effects, boundary = terms[13:]
        for number, (socket, tls, *numbers) in enumerate(peers):
            peer = log.peers[number]
            peer.wire = as_wire(socket, tls)
            self._peer_tls.append(tls)
            peer.stream, peer.session, peer.frames_sent, peer.frames_received = numbers[:4]
            peer.call_window, peer.connection_window, peer.match, peer.round, peer.sent_us = numbers[4:]
        log.runs, log.encrypts, log.peers_count = True, bool(disk.encryptor.cipher), len(peers)
        log.stable = log.writing_last = log.last
        log.fetched = log.sent_commit = log.counted = log.committed
        log.committed_offset, log.first_round = log.proposed, log.round + 1
        if log.leads:
            lib.log_count_answers(log)
        append(log.effects, effects)
        lib.log_boundary(log, boundary)
        self._thread.log, self._thread.tap = log[0], tap
        disk.file, disk.zeroed, disk.segment_end = file, zeroed, log.segment_end
        lib.thread_wake(self._thread)

    @locked
    def fetch_log(self, is_over: bool, now_us: int) -> tuple[Any, ...]:
        """Collect the Raft replication progress that the C extension has made while managing the Raft log.

        The result includes the WAL records that became durable since the last call. Pass `is_over=True` to
        also take control of the log back to Python. The result then also includes the records that are not
        written yet and the extension's buffered data.
        """
        log, others = self._log, b""
        if is_over:
            lib.log_end(log, now_us)  # first, so that its heartbeat is returned with the unsent bytes
            unwritten = lib.log_unwritten(log)
            others = ffi.unpack(unwritten.data, unwritten.size)
        before, self._written = self._written, (self._disk.batches, self._disk.write_us)
        written = self._written[0] - before[0], self._written[1] - before[1]
        tapped = log.proposed + size_of(log.effects)
        report = (
            "a large entry" if log.is_stuck else ffi.string(log.stops).decode() if log.stops else None,
            *(
                log.committed,
                log.round,
                log.received_us,
                log.quiet_us if log.received_us < log.turned_us else 0,
            ),
            *(log.position, take(log.records, log.durable), others),
            take(log.effects) if is_over else b"",
            *(tapped, log.boundaries[log.boundaries_count - 1] if log.boundaries_count else 0, log.crc),
            *(take(log.passed), log.bytes_sent, log.bytes_received, *written),
            [_peer_state(peer, is_over) for peer in log.peers[0 : log.peers_count]],
        )
        log.position += log.durable
        log.writing -= log.durable
        log.durable = log.bytes_sent = log.bytes_received = 0
        log.fetched, log.fetched_us = min(log.committed, log.stable), now_us
        if log.committed_offset >= self._thread.wanted:
            self._thread.wanted = NO_OFFSET
        if is_over:
            self._end_handoff()
        return report

    def log_needs_fetch(self) -> bool:
        """Return whether the C extension has Raft replication progress that Python should collect now with
        `fetch_log`.

        A follower should collect each committed entry as soon as it is on the local disk, because a replica
        read may need it. The check takes no lock, so it may miss very recent progress. That is harmless,
        because the extension wakes Python again.
        """
        return bool(lib.thread_log_needs_fetch(self._thread, LAST_US))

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

    def receive_for_log(self, peer: int, data: bytes, now_us: int) -> None:
        """Pass received bytes to the C extension's Raft log replication. Used when the extension runs without
        a thread. `peer` is the number of the sending Raft peer, or -1 for the engine's replication stream."""
        log = self._log
        if 0 <= peer < log.peers_count:
            append(log.peers[peer].input, data)
            lib.log_receive(log, log.peers + peer, now_us)
        elif log.leads:
            append(log.effects, data)
            lib.front_effects(self._front, *as_slice(data))

    def turn_log(self, written: bool, now_us: int) -> tuple[int, bytes, list[bytes], int]:
        """Run one iteration of the C extension's Raft log replication, when the extension has no thread of
        its own.

        The caller does the I/O, and passes `written=True` once the previous batch of WAL records is durable.
        Returns `(WAL file position, bytes to write there, bytes to send to each peer, time of the next
        call)`.
        """
        log, batch, position = self._log, ffi.new("Slice *"), ffi.new("uint64_t *")
        if written:
            lib.log_written(log)
        lib.thread_turn_log(self._thread, now_us)
        writes = not log.stops and lib.log_write(log, batch, position)
        outgoing = [take(peer.out) for peer in log.peers[0 : log.peers_count]]
        return (
            position[0],
            ffi.unpack(batch.data, batch.size) if writes else b"",
            outgoing,
            lib.log_due_us(log),
        )

    def held_bytes(self) -> int:
        """Return how many bytes of engine replies and replicated commands the C extension has buffered.

        The size matters because copying large buffers to Python can delay Raft heartbeats. This call takes no
        lock.
        """
        return size_of(self._front.received) + size_of(self._log.effects)

    @locked
    def note_boundary(self, boundary: int) -> None:
        """Record that a complete command ends at offset `boundary` of the replication stream, so that a log
        entry may end there. The C extension wakes Python when that offset is committed."""
        lib.log_boundary(self._log, boundary)
        self._thread.wanted = boundary
        lib.thread_wake(self._thread)

    def release_disk(self) -> int:
        """Wait until the C extension's disk thread is idle, so that Python can write the WAL again. Returns
        the offset up to which the WAL segment is pre-filled with zeros. Raises OSError if a write failed."""
        if error := _disk_release(self._disk):
            raise OSError(error, os.strerror(error))
        return int(self._disk.zeroed)


def _peer_state(peer: Pointer, is_over: bool) -> tuple[int | bytes, ...]:
    stream = peer.frames_sent, peer.frames_received, peer.call_window, peer.connection_window, peer.taken
    rest = (take(peer.input), take(peer.out)) if is_over else (b"", b"")
    return peer.match, peer.round, peer.sent_us, *stream, *rest
