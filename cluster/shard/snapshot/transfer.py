"""Both sides of a snapshot transfer from a leader to a follower that its log can no longer serve. Pure.

    follower   IDLE ──offer──> OPENING ──> FETCHING ──all here──> CHECKING ──> installed
                ^                 └───────────┴── gone, damaged, disk full ──────┘
                └────────────────────────────────────┘

1. **Pulled.** The follower requests chunks, a window at a time, and retries with exponential backoff. It also
   lengthens its timeout when a chunk that it requested again arrives twice, so that duplicates do not fill a
   slow link. The leader keeps no state, so it has nothing to clean up.
2. **Never half-applied.** Chunks go to a separate file. Only when that is complete, has the manifest's
   SHA-256 and has passed the node's check (copy_check.py) does the node publish and install it.
3. **Resumable.** The durable position is recorded periodically. The transfer resumes there after a lost link,
   with another leader that has the same snapshot, or after a restart.
4. **Bounded.** At most one window of chunks is in memory, and the rate is limited to `rate_bytes_s`.
5. **No busy loop.** A follower that cannot write pauses before it retries. A file that did not match its
   manifest or failed the check is not fetched from the same leader again for a while.
6. A newer offer does not interrupt a transfer from the same leader, or no transfer over a slow link would
   ever finish. The leader reports when it no longer has the old snapshot.

Source: Raft thesis 5.2, but the follower pulls instead of the leader pushing.
"""

from collections.abc import Callable
from typing import Protocol

import google_crc32c

from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.shard.messages import SnapshotChunk, SnapshotFetch, SnapshotMessage, SnapshotOffer
from azimuth.cluster.shard.snapshot import store
from azimuth.cluster.shard.snapshot.manifest import Snapshot, decode
from azimuth.cluster.shard.snapshot.store import SnapshotFiles
from azimuth.cluster.types import Index, Log, NodeId
from azimuth.cluster.wal.format import Directory

CHUNK_BYTES = 256 << 10
WINDOW = 4
WINDOW_MAX = 16  # for long round trips; a quarter of a peer's send queue
NOTE_BYTES = 16 << 20  # at most this much is fetched again after a restart
RETRY_US = 500_000
PACE_US = 1_000  # the resolution of timers
MAKE_UP_US = 100_000  # credit for late timers and disk waits; without it a transfer gets half its rate
RETRY_US_MAX = 4_000_000
GIVE_UP_US = 10_000_000  # timeout without a chunk from the sender
PAUSE_US = 1_000_000  # delay after a local disk error
REFUSE_MAX_US = 30_000_000  # a corrupt snapshot is refused for as long as its transfer took, up to this limit
RATE_BYTES_S = 200 << 20
ANSWER_BYTES_MAX = 4 * CHUNK_BYTES


class InstallHost(Protocol):
    def now_us(self) -> int: ...
    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None: ...
    def send(self, to: NodeId, message: SnapshotMessage) -> None: ...
    def has_free_space(self, size: int = 0) -> bool:
        """Return whether `size` more bytes fit on the disk without using the space reserved for the Raft
        log."""
        ...

    def on_received(self, snapshot: Snapshot) -> None:
        """Notify the node that a snapshot from the leader has been received, verified and stored on disk."""
        ...


class SnapshotReceiver:
    """The follower's side of a snapshot transfer. It runs one transfer at a time."""

    def __init__(
        self,
        host: InstallHost,
        files: SnapshotFiles,
        log: Log,
        *,
        chunk_bytes: int = CHUNK_BYTES,
        note_bytes: int = NOTE_BYTES,
        rate_bytes_s: int = RATE_BYTES_S,
        round_trip_ms: int = 0,
        check: Callable[[Snapshot, Callable[[str], None]], None] | None = None,
    ) -> None:
        """Create the receiver. `check(snapshot, on_checked)` checks a complete download before it is
        published, and calls `on_checked` with "" or with the reason why the file must not be used."""
        self._check = check
        self._host = host
        self._files = files
        self._log = log
        self._chunk_bytes = min(chunk_bytes, ANSWER_BYTES_MAX)
        self._note_bytes = note_bytes
        self._rate = rate_bytes_s
        self._window = min(WINDOW + round_trip_ms // 2, WINDOW_MAX)
        self._transfer = 0  # generation number, used to ignore callbacks of earlier transfers
        self._source: NodeId | None = None
        self._received_us = 0
        self._opened = False  # the partial file is open, so the start position is known
        self._begun_at = 0  # start position; chunks begin at multiples of `chunk_bytes` after it
        self._asked = 0  # end of the requested range
        self._asked_us = 0  # time of the last request
        self._noted = 0  # position up to which the data is durable
        self._writing = False
        self._checking = False
        self._retry_us = RETRY_US  # timeout before chunks are requested again
        self._retries = 0  # retries since the last chunk arrived
        self._repeated: set[int] = set()  # the positions that were requested more than once
        self._paced_us = 0  # earliest time of the next request
        self._pacing = False  # a pacing timer is pending
        self._pause_until_us = 0
        self._refused: tuple[NodeId, int, str] | None = None  # leader, index and hash
        self._refused_until_us = 0
        self._began_us = 0
        self._waiting: dict[int, bytes] = {}  # received chunks that are not written yet, by position
        self.snapshot: Snapshot | None = None  # the snapshot being received
        self.position = 0  # everything before this position is written

    @property
    def busy(self) -> bool:
        return self.snapshot is not None

    @property
    def source(self) -> NodeId | None:
        return self._source

    @property
    def is_complete(self) -> bool:
        """Whether the whole file has arrived, and is being checked or published."""
        return self.busy and self._checking

    @property
    def unallocated_bytes(self) -> int:
        """The disk space that the transfer is about to take."""
        return 0 if self.snapshot is None or self._opened else self.snapshot.size

    def on_offer(self, leader: NodeId, snapshot: Snapshot) -> None:
        """Handle the leader's offer to send a snapshot. This starts a download, continues the current
        download, or ignores the offer."""
        now_us = self._host.now_us()
        current = self.snapshot
        if current is not None:
            same = (current.index, current.sha256) == (snapshot.index, snapshot.sha256)
            if same and self._source != leader:
                self._source = leader  # resume from a new leader that has the same file
                self._received_us = now_us
                self._ask_again()
            silent = now_us - self._received_us > GIVE_UP_US
            if same or self._checking or (self._source == leader and not silent):
                return
            self._log.info("snapshot_transfer_replaced", index=current.index, by=snapshot.index)
        elif now_us < self._pause_until_us:
            return
        if self._refused == (leader, snapshot.index, snapshot.sha256) and now_us < self._refused_until_us:
            return
        self._begin(leader, snapshot)

    def abort(self) -> None:
        """Stop the transfer but keep the partial file, so that it can be resumed later."""
        self.snapshot = None
        self._transfer += 1
        self._waiting.clear()

    def drop(self) -> None:
        """Cancel the transfer and delete the partial file. Do nothing if the file is already being
        verified."""
        snapshot = self.snapshot
        if snapshot is not None and not self._checking:
            self._log.info("snapshot_transfer_dropped", index=snapshot.index)
            self._drop_part()
            self.abort()

    def _drop_part(self) -> None:
        snapshot = self.snapshot
        assert snapshot is not None
        self._files.run(lambda directory: store.drop_part(directory, snapshot), lambda result: None)

    def _begin(self, leader: NodeId, snapshot: Snapshot) -> None:
        self._transfer += 1
        self._source, self.snapshot = leader, snapshot
        self._began_us = self._received_us = self._host.now_us()
        self.position = self._asked = self._noted = self._begun_at = 0
        self._opened = self._checking = self._writing = False
        self._retry_us, self._retries = RETRY_US, 0
        self._repeated.clear()
        self._waiting.clear()
        self._log.info("snapshot_transfer_began", leader=leader, index=snapshot.index, bytes=snapshot.size)
        # Check before allocating: other nodes may share this disk, and a node stops if its log finds the disk
        # full.
        has_free_space = self._host.has_free_space(snapshot.size)
        self._run(
            lambda directory: store.begin_part(directory, snapshot, has_free_space=has_free_space),
            self._on_opened,
        )

    def _run(self, work: Callable[[Directory], object], on_done: Callable[[object], None]) -> None:
        """Run disk work for the current transfer. `on_done` is skipped if that transfer has ended
        meanwhile."""
        transfer = self._transfer

        def done(result: object) -> None:
            if transfer == self._transfer:
                on_done(result)

        self._files.run(work, done)

    def _on_opened(self, result: object) -> None:
        if not isinstance(result, int):
            self._give_up(f"no room for it: {result}", pause_us=PAUSE_US)
            return
        if not self._host.has_free_space():  # the whole file is allocated by now
            self._drop_part()
            self._give_up("no room for it beside the log", pause_us=PAUSE_US)
            return
        self._opened = True
        self.position = self._asked = self._noted = self._begun_at = result
        self._received_us = self._paced_us = self._host.now_us()
        if result:
            self._log.info("snapshot_transfer_resumed", position=result)
        self._after_write()
        self._host.call_later(RETRY_US, self._watch(self._transfer))

    def _watch(self, transfer: int) -> Callable[[], None]:
        """Return the timer callback that watches a snapshot download for timeouts.

        The callback periodically requests missing chunks again, and aborts the download if the leader stays
        silent. `transfer` identifies the download, and the timer stops when that download ends.
        """

        def check() -> None:
            if transfer != self._transfer or self.snapshot is None or self._checking:
                return
            now_us = self._host.now_us()
            if now_us - self._received_us > GIVE_UP_US:
                self._give_up("the leader does not answer")
                return
            silence_us = now_us - max(self._received_us, self._asked_us)
            if silence_us >= self._retry_us << self._retries and not self._writing:
                self._retries += 1
                self._ask_again()
            self._host.call_later(RETRY_US, check)

        return check

    def _ask_again(self) -> None:
        """Resend the requests for snapshot chunks that have not arrived."""
        self._repeated |= set(range(self.position, self._asked, self._chunk_bytes)) - self._waiting.keys()
        self._asked = self.position
        self._ask()

    def _ask(self) -> None:
        snapshot, source = self.snapshot, self._source
        if snapshot is None or source is None or self._checking or not self._opened:
            return
        now_us = self._host.now_us()
        self._asked = max(self._asked, self.position)
        while self._asked < min(snapshot.size, self._window_end):
            size = self._piece_size(snapshot, self._asked)
            if self._asked not in self._waiting:
                if self._paced_us > now_us:
                    self._ask_later(self._paced_us - now_us)
                    return
                fetch = SnapshotFetch(Index(snapshot.index), snapshot.sha256, self._asked, size)
                self._host.send(source, fetch)
                self._asked_us = now_us
                self._paced_us = max(now_us - MAKE_UP_US, self._paced_us) + size * 1_000_000 // self._rate
            self._asked += size

    def _ask_later(self, delay_us: int) -> None:
        """Schedule the next chunk request after `delay_us`. Does nothing if one is already scheduled, because
        timers would otherwise pile up, one per chunk."""

        def ask() -> None:
            self._pacing = False
            self._ask()

        if not self._pacing:
            self._pacing = True
            self._host.call_later(max(delay_us, PACE_US), ask)

    @property
    def _window_end(self) -> int:
        return self.position + self._window * self._chunk_bytes

    def _piece_size(self, snapshot: Snapshot, position: int) -> int:
        return min(self._chunk_bytes, snapshot.size - position)

    def on_chunk(self, from_node: NodeId, chunk: SnapshotChunk) -> None:
        snapshot = self.snapshot
        if snapshot is None or from_node != self._source or self._checking or not self._opened:
            return
        if (chunk.index, chunk.sha256) != (snapshot.index, snapshot.sha256):
            return
        if google_crc32c.value(chunk.data) != chunk.crc:
            self._log.warning("snapshot_chunk_damaged", position=chunk.position)
            return  # treat the chunk as lost
        if not chunk.data:
            self._give_up("the leader has it no longer")
            return
        self._received_us = self._host.now_us()
        self._retries = 0
        position = chunk.position
        written = position < self.position or (position == self.position and self._writing)
        if written or position in self._waiting:
            if position in self._repeated:  # the timeout was too short
                self._retry_us = min(self._retry_us * 2, RETRY_US_MAX)
        elif position < self._window_end and self._fits(snapshot, chunk):
            self._waiting[position] = chunk.data
            self._write()

    def _fits(self, snapshot: Snapshot, chunk: SnapshotChunk) -> bool:
        """Return whether a received snapshot chunk has the position and size that the current download
        expects.

        A mismatch can occur if the download was restarted and the chunk answers a request of the earlier
        attempt.
        """
        if chunk.position >= snapshot.size or (chunk.position - self._begun_at) % self._chunk_bytes:
            return False
        return len(chunk.data) == self._piece_size(snapshot, chunk.position)

    def _write(self) -> None:
        snapshot = self.snapshot
        if self._writing or snapshot is None or self.position not in self._waiting:
            return
        position = self.position
        data = self._waiting.pop(position)
        end = position + len(data)
        note = end - self._noted >= self._note_bytes
        self._writing = True

        def written(result: object) -> None:
            self._writing = False
            if isinstance(result, Exception):
                self._give_up(f"it cannot be written: {result}", pause_us=PAUSE_US)
                return
            self.position = end
            if note:
                self._noted = end
            self._after_write()

        self._run(lambda directory: store.write_part(directory, snapshot, position, data, note=note), written)

    def _after_write(self) -> None:
        snapshot = self.snapshot
        assert snapshot is not None
        if self.position >= snapshot.size:
            self._checking = True
            if self._check is None:
                self._run(lambda directory: store.finish_part(directory, snapshot), self._on_finished)
            else:
                self._run(lambda directory: store.verify_part(directory, snapshot), self._on_verified)
            return
        self._write()
        self._ask()

    def _on_verified(self, result: object) -> None:
        snapshot, transfer = self.snapshot, self._transfer
        assert snapshot is not None and self._check is not None

        def on_checked(reason: str) -> None:
            if transfer != self._transfer:
                return
            if reason:
                self._drop_part()
                self._refuse(reason, REFUSE_MAX_US)
            else:
                self._run(lambda directory: store.publish_part(directory, snapshot), self._on_finished)

        if isinstance(result, Exception):
            self._on_finished(result)
        else:
            self._hold_at_sender(transfer)
            self._check(snapshot, on_checked)

    def _hold_at_sender(self, transfer: int) -> None:
        """Request an empty range periodically until `transfer` ends. The sender keeps the log after the
        snapshot only while it receives requests, and a check may take minutes."""
        snapshot, source = self.snapshot, self._source
        if transfer == self._transfer and snapshot is not None and source is not None:
            self._host.send(source, SnapshotFetch(Index(snapshot.index), snapshot.sha256, snapshot.size, 1))
            self._host.call_later(RETRY_US_MAX, lambda: self._hold_at_sender(transfer))

    def _refuse(self, reason: str, duration_us: int) -> None:
        """End the transfer, and ignore its sender's offers of the same file for `duration_us`."""
        assert self.snapshot is not None and self._source is not None
        self._refused = (self._source, self.snapshot.index, self.snapshot.sha256)
        self._refused_until_us = self._host.now_us() + duration_us
        self._give_up(reason)

    def _on_finished(self, result: object) -> None:
        snapshot = self.snapshot
        assert snapshot is not None
        if isinstance(result, SnapshotInvalid):
            took_us = self._host.now_us() - self._began_us
            self._refuse(str(result), min(max(took_us, PAUSE_US), REFUSE_MAX_US))
            return
        if isinstance(result, Exception):
            self._give_up(f"it cannot be published: {result}", pause_us=PAUSE_US)
            return
        self._log.info("snapshot_received", index=snapshot.index, bytes=snapshot.size)
        self.abort()  # the transfer is complete
        self._host.on_received(snapshot)

    def _give_up(self, reason: str, *, pause_us: int = 0) -> None:
        """Abort the snapshot download and log the reason. New offers from the leader are ignored for
        `pause_us`."""
        assert self.snapshot is not None
        self._log.warning("snapshot_transfer_ended", index=self.snapshot.index, reason=reason)
        self._pause_until_us = self._host.now_us() + pause_us
        self.abort()


class SnapshotSender:
    """The leader's side of a snapshot transfer. It answers fetch requests and keeps no state."""

    def __init__(self, host: InstallHost, files: SnapshotFiles) -> None:
        self._host = host
        self._files = files

    def answer(
        self, to: NodeId, fetch: SnapshotFetch, snapshot: Snapshot | None, on_read_error: Callable[[], None]
    ) -> None:
        """Send the requested chunk of `snapshot`, or an empty chunk if this node does not have it.

        `on_read_error` is called if the file cannot be read or is too short.
        """

        def reply(data: bytes) -> None:
            crc = int(google_crc32c.value(data))
            self._host.send(to, SnapshotChunk(fetch.index, fetch.sha256, fetch.position, data, crc))

        if snapshot is None or fetch.sha256 != snapshot.sha256:
            reply(b"")
            return
        size = min(fetch.size, ANSWER_BYTES_MAX, snapshot.size - fetch.position)
        if size <= 0:
            return  # the request is out of range

        def done(result: object) -> None:
            if isinstance(result, bytes) and len(result) == size:
                reply(result)
            else:
                reply(b"")
                on_read_error()

        self._files.run(lambda directory: store.read_chunk(directory, snapshot, fetch.position, size), done)


def decoded_offer(offer: SnapshotOffer, cluster_id: str, shard: str, log: Log) -> Snapshot | None:
    """Return the manifest in `offer`. Logs a warning and returns None if it is invalid or belongs to another
    shard."""
    try:
        snapshot = decode(offer.manifest)
        if (snapshot.cluster_id, snapshot.shard) != (cluster_id, shard):
            raise SnapshotInvalid(f"a snapshot of {snapshot.cluster_id}/{snapshot.shard}")
    except SnapshotInvalid as error:
        log.warning("snapshot_offer_refused", reason=str(error))
        return None
    return snapshot
