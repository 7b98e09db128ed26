"""Manages a node's snapshots: scheduling, retention, log compaction and transfer to peers. Pure.

1. A snapshot is due when the log after the last one has grown in proportion to the size of that snapshot,
   or when the last one is old and data has changed (`SnapshotPolicy`). Members are staggered, because they
   may share a host. While the node's engine is loading, the log may grow twice as long first, if disk space
   allows. A node forks its engine (fork_job.py), and a journal-only node copies the leader's file. If that
   does not work, the node replays the log in a second engine (replay_job.py) where memory allows, and
   otherwise copies another member's file.
2. Two snapshots are kept, and the log is compacted up to the **older** one. So a node whose newest snapshot
   is damaged can start from the other, and a follower that was down for less than one snapshot interval needs
   no transfer.
3. The log is compacted only after it durably records that a verified snapshot covers the removed entries.
   Until then a new snapshot does not replace an older one. A snapshot is verified if an engine is known to
   load it. Another member's file is checked here again (copy_check.py), also before it replaces the log. A
   follower whose check fails keeps its log, and asks the leader for a newer snapshot.
4. A leader offers its newest snapshot to every follower whose next entry was compacted (transfer.py). If
   damage has left it none to offer, it transfers leadership to another member.
5. A snapshot that a follower is fetching is kept with the log after it, or no transfer over a slow link would
   ever be useful. `SENDING_FACTOR` limits that log. The base snapshot of a running job is kept with its log
   too. The log that an open reader needs (log_reader.py) is kept up to the same limit, if disk space allows.
6. A snapshot is verified again if a job could not load it, a follower had to fetch it again, or the node's
   engine died loading it. A damaged snapshot is quarantined, and the previous one takes its place. An intact
   file that no engine has loaded yet may still be unloadable, so the next rebuild tries the other one. While
   the engine is down, the previous one is verified at once, because each failed start costs a backoff.
7. If the engine dies and neither a snapshot nor the start of the log is left to rebuild it from, the node
   exits. It restarts as a member that lost its disk (cluster/raft/recovery.py). In a shard that is too small
   for such a recovery it keeps running without an engine, because its vote and its log are needed.
8. A snapshot must not use the disk space reserved for the log (`reserve_bytes`), because a full disk stops
   the node. A job starts only if its snapshot is expected to fit (`_expected_bytes`). The writer of the file
   stops at `job_reserve_bytes`, and a download is allocated before it begins. A snapshot that runs into the
   reserve is deleted.
9. While disk space is low, only one snapshot and the log after it are kept, provided that the node could
   recover from the other members. A snapshot that lacked space is retried as soon as there is enough, because
   the growing log would soon use it up. After that, older files are no longer held for readers.
10. If that does not help, the disk is full and the shard refuses writes (node/disk_guard.py). A snapshot is
    then the only way to free space, so it is due after any change and may use the reserve. The same holds
    if the leader's snapshot does not fit on a follower that cannot continue without it. A job still leaves
    the log half a segment for deletions, and a follower accepts only the entries that `has_room_for`.
11. Requests of followers and of the archive respect the delay after a failure, and wait for a running copy.
    Otherwise they could keep the node from ever compacting its log.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from typing import NamedTuple, Protocol

from azimuth.cluster.engine.forks import DumpCheck, EngineForks
from azimuth.cluster.engine.protocol import Engine, EngineEvents
from azimuth.cluster.errors import WalCorrupt
from azimuth.cluster.raft import RaftNode
from azimuth.cluster.raft.membership import encode_membership
from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.raft.recovery import VOTERS_MIN
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.shard.engine_version import can_apply, major_minor_of
from azimuth.cluster.shard.ledger import Hold
from azimuth.cluster.shard.messages import (
    PeerMessage,
    SnapshotChunk,
    SnapshotFetch,
    SnapshotMessage,
    SnapshotOffer,
)
from azimuth.cluster.shard.replica import ShardReplica
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.slots import parse_slot_range
from azimuth.cluster.shard.snapshot import store
from azimuth.cluster.shard.snapshot.copy_check import CopyCheck
from azimuth.cluster.shard.snapshot.fork_job import ForkJob, can_fork
from azimuth.cluster.shard.snapshot.job import JobServices, Origin, Phase, SnapshotJob, Target
from azimuth.cluster.shard.snapshot.manifest import Snapshot, StreamPoint
from azimuth.cluster.shard.snapshot.replay_job import ReplayJob
from azimuth.cluster.shard.snapshot.store import SnapshotFiles
from azimuth.cluster.shard.snapshot.transfer import SnapshotReceiver, SnapshotSender, decoded_offer
from azimuth.cluster.types import Index, Log, NodeId, Term
from azimuth.cluster.wal.format import Directory

OFFER_US = 200_000
APPLIED_POLL_US = 1_000
SPACE_RETRY_US = 1_000_000
SENDING_US = 30_000_000  # a follower that requests nothing for this long has given up
SENDING_FACTOR = 8  # log kept for a fetching follower, as a multiple of the log size that triggers a snapshot
FALLBACK_POLL_US = 1_000_000  # interval of requests for a copy, and of checks for free memory
FAILED_FORKS_MAX = 2  # after so many in a row, the next snapshot is replayed
OVERDUE_FACTOR = 4  # a log is overdue if it is this many times longer than wanted
ARRIVING_FACTOR = 16  # the log may be this many times longer while a slot move fills the shard
JOB_POLL_US = 100_000  # a received snapshot waits for the end of a running job
FREEING_US = 2_000_000  # the time until deleted files show up as free space
OFFER_VALID_US = 5_000_000  # a leader repeats its offer sooner while a follower needs the snapshot
ENTRY_BYTES = 64  # overhead of a log entry besides its effects

# Returns the free disk space that the log needs for these entries and so many more bytes (`QueuedLog`).
MissingLogBytes = Callable[[Sequence[Entry], int], int]
OnSnapshot = Callable[[Snapshot | None, str], None]  # gets the snapshot, or None and a reason


class DiskSpace(StrEnum):
    """The state of a node's disk. The values are sent to peers, so they never change."""

    AMPLE = "ample"  # large enough for the log and the snapshots of the present data
    LOW = "low"  # too small for that, or nearly so
    FULL = "full"  # the log can hardly grow, or the snapshot that would free space does not fit


@dataclass(frozen=True, slots=True)
class SnapshotPolicy:
    """The thresholds and limits for snapshots. The simulator uses tiny values."""

    log_bytes: int = 64 << 20  # a snapshot is due after at least this much new log
    # And this fraction of the last snapshot's size. At 1, snapshots write at most as much as the log.
    size_fraction: float = 1.0
    age_us: int = 3_600_000_000  # or after this much time, if data has changed
    retry_us: int = 30_000_000  # delay after a failure
    # Retry even if none is due, because the node reports the failure until one succeeds
    retries_failed: bool = False
    is_automatic: bool = True  # False: not even a full disk makes a snapshot due
    chunk_bytes: int = 256 << 10
    note_bytes: int = 16 << 20
    rate_bytes_s: int = 200 << 20
    reserve_bytes: int = 128 << 20  # free disk space reserved for the log: two segments

    @property
    def full_bytes(self) -> int:
        """The free space below which a disk is full: the log's next segment, and a quarter of one for a
        snapshot after that. The log still has at least half a segment for deletions then."""
        return self.reserve_bytes * 5 // 8

    @property
    def last_reserve_bytes(self) -> int:
        """The part of the reserve that stays free even on a full disk, for small files."""
        return self.reserve_bytes // 64


class SnapshotsHost(Protocol):
    """The services that the snapshot manager needs from its node."""

    def now_us(self) -> int: ...
    def wall_ms(self) -> int: ...
    def free_bytes(self) -> int: ...
    @property
    def access_record(self) -> str:
        """The cluster's encoded users and ACLs in hex, as a snapshot manifest stores them."""
        ...

    @property
    def has_arriving_slots(self) -> bool: ...
    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None: ...
    def send(self, to: NodeId, message: PeerMessage) -> None: ...
    def make_snapshot_engine(self, events: EngineEvents) -> Engine: ...
    def mark_snapshot(self, mark: SnapshotMark, on_durable: Callable[[], None]) -> None: ...
    def compact(self, up_to: Index) -> None: ...
    def reader_positions(self) -> Sequence[StreamPoint]:
        """Return the positions of the open readers of the committed log."""
        ...

    def needed_index(self) -> Index | None:
        """Return the index after which the log is to be kept, however long it grows."""
        ...

    def transfer(self, to: NodeId | None, reason: str) -> NodeId: ...
    def maybe_accept_snapshot(self, sender: NodeId, snapshot: Snapshot) -> bool:
        """Return whether the node could start from the manifest `snapshot`. Reports `sender` otherwise."""
        ...

    def install_snapshot(self, snapshot: Snapshot) -> None:
        """Restart this node's log and engine from a received snapshot."""
        ...


class CopySources(Protocol):
    """The members from which a node may copy a snapshot (node/snapshot_copies.py)."""

    def sources(self) -> Sequence[NodeId]:
        """Return the members whose offer of a copy may be accepted now."""
        ...

    def request(self, after_index: int) -> None:
        """Ask the sources to offer a snapshot that is newer than `after_index`."""
        ...

    def request_new(self, after_index: int) -> None:
        """Ask the sources to offer a snapshot that is newer than `after_index`, and to take one if needed."""
        ...


class _Request(NamedTuple):
    on_done: OnSnapshot
    needs_digest: bool
    is_urgent: bool


class ShardSnapshots:
    def __init__(
        self,
        *,
        host: SnapshotsHost,
        files: SnapshotFiles,
        origin: Origin,
        policy: SnapshotPolicy,
        found: list[Snapshot],
        raft: RaftNode,
        replica: ShardReplica,
        forks: EngineForks | None,
        copies: CopySources,
        spread: float,
        log: Log,
        check_copy: Callable[[Snapshot], DumpCheck] | None = None,
        missing_log_bytes: MissingLogBytes | None = None,
    ) -> None:
        """Create the manager with the snapshots in `found`, oldest first. `spread` in [0, 1) staggers this
        node's snapshots against those of other nodes. If `forks` is None, every snapshot is replayed.
        `check_copy` creates the check for a received file; without it, the sender's check is trusted."""
        self.kept = list(found)
        self.job: SnapshotJob | None = None
        # Both are set by node/disk_guard.py.
        self.needs_room = False  # this node's disk is full, or the shard refuses writes for another's
        self.data_bytes: int | None = None  # the size of the data in the engine, while disk space is low
        # Set by node/repairs.py: the snapshots up to this index have wrong data, so a later copy is wanted.
        self.replaced_up_to: int | None = None
        self.failures = 0
        self.failures_in_a_row = 0
        self.last_failure = ""
        self.made = 0
        self._host = host
        self._files = files
        self.origin = origin  # origin of the next snapshot; changes when slots move
        self._policy = policy
        self._raft = raft
        self._replica = replica
        self._forks = forks
        self._copies = copies
        self._missing_log_bytes = missing_log_bytes
        self._spread = spread
        self._log = log
        self._last_us = host.now_us()
        self._not_before_us = 0
        self._reserved_until_us = 0
        self._lacked_space = False  # the last job failed for lack of disk space
        self._next_takes = 1  # expected size of the next snapshot, as a multiple of the newest
        self._estimated_data_bytes: int | None = None  # `data_bytes` when that multiple was set
        self._freeing_until_us = 0  # files are being deleted
        self._next_leftovers_us = 0
        self._job_headroom_bytes: int | None = None  # the result of `_headroom_bytes` when the job started
        self._install_lacks_room_until_us = 0
        self._overdue_since_us: int | None = None
        self._no_copy_before_us = 0  # after a copy has failed its check
        self._due_after_index = -1  # a member needs a snapshot that is newer than this entry
        self._next_offer_us = 0
        self._next_transfer_us = 0
        self._next_fallback_us = 0
        self._fork_hold = Hold.NUMBERED
        self._failed_forks = 0  # since the last snapshot or replay
        self._copy: Snapshot | None = None  # the copy that was last accepted for download
        self._avoided: Snapshot | None = None  # an engine died loading it, and none has loaded it before
        self._wanted: list[_Request] = []  # for the next job
        self._joining: list[_Request] = []  # for the running job
        self._held: dict[str, int] = {}
        self._marked = 0  # the log durably records that a snapshot covers this index
        self._has_marked = False  # some snapshot has been passed to the log since the start
        self._sending: dict[str, int] = {}  # snapshot name -> time of a follower's last fetch
        # (peer, snapshot name) whose last chunk was requested
        self._sent_all: set[tuple[NodeId, str]] = set()
        self._reverifying: str | None = None  # name of the snapshot that is being verified again
        self._stopped = False
        self._services = JobServices(
            files=files,
            call_later=host.call_later,
            wall_ms=host.wall_ms,
            access=lambda: host.access_record,
            has_free_space=lambda size: host.free_bytes() - size >= self.job_reserve_bytes,
            log=log,
            on_done=self._on_made,
        )
        self.receiver = SnapshotReceiver(
            self,
            files,
            log,
            chunk_bytes=policy.chunk_bytes,
            note_bytes=policy.note_bytes,
            rate_bytes_s=policy.rate_bytes_s,
            round_trip_ms=raft.config.round_trip_ms,
            check=None if check_copy is None else partial(self._check_download, check_copy),
        )
        self._sender = SnapshotSender(self, files)

    @property
    def newest(self) -> Snapshot | None:
        return self.kept[-1] if self.kept else None

    def stop(self) -> None:
        """Stop all snapshot work on this node. A snapshot that is being created or downloaded is aborted.
        Pending and future snapshot requests fail."""
        self._stopped = True
        if self.job is not None:
            self.job.abort()
            self.job = None
        self.receiver.abort()
        self._joining += self._wanted
        self._wanted = []
        self._notify_waiters(None, "the node is shutting down or installing a snapshot")

    def forget(self, snapshots: Sequence[Snapshot]) -> None:
        """Delete the files of `snapshots` in the background."""
        for snapshot in snapshots:
            self._files.run(partial(_remove, snapshot), self._on_removed)

    # -- creating snapshots --

    def on_tick(self) -> None:
        now_us = self._host.now_us()
        if self._raft.is_leader and now_us >= self._next_offer_us:
            self._next_offer_us = now_us + OFFER_US
            self._offer()
            self._prune()  # a snapshot that was in use may be free now
        if self.needs_room:
            self._free_space()
        if not self._is_log_too_long():
            self._overdue_since_us = None
        elif self._overdue_since_us is None:
            self._overdue_since_us = now_us
        receiving = self.receiver.snapshot
        if self.is_copying:
            if any(request.is_urgent for request in self._wanted):
                self.receiver.drop()
        elif receiving is not None and receiving.index <= self._raft.commit_index:
            self.receiver.drop()  # the log has caught up
        # A job and a download could publish files of the same name.
        if not self.is_idle:
            return
        if now_us < self._reserved_until_us and not any(request.is_urgent for request in self._wanted):
            return
        if self._wanted:
            self._begin_requested(now_us)
        if self.job is None and not self._wanted and self._is_due(now_us):
            self._begin_due(now_us)

    def on_committed(self) -> None:
        """Handle a batch of committed entries. Call this after the replica and `origin` have been updated."""
        if isinstance(self.job, ForkJob):
            self.job.on_committed()

    def on_serving_changed(self, serving: Serving) -> None:
        """Handle a new serving state. Call this before the engine is promoted or demoted."""
        if isinstance(self.job, ForkJob):
            self.job.on_serving_changed(serving)

    @property
    def is_copying(self) -> bool:
        """Whether this node is downloading a snapshot in place of taking its own."""
        return self.receiver.busy and self.receiver.snapshot == self._copy

    @property
    def is_idle(self) -> bool:
        """Whether a snapshot could begin at once."""
        return self.job is None and not self.is_copying and not self.receiver.is_complete

    def reserve(self, duration_us: int) -> None:
        """Cancel a running copy, and begin no job for `duration_us` or until the next urgent request."""
        self._reserved_until_us = self._host.now_us() + duration_us
        if self.is_copying:
            self.receiver.drop()

    def expects_replay_to_work(self, count: int) -> bool:
        """Return whether this node could replay its log, while `count` nodes of its host do that at once. It
        is not expected to if the last snapshot has failed and was no fork."""
        if self.failures_in_a_row and not self._failed_forks:
            return False
        size = 0 if self.newest is None else self.newest.size
        return self._can_replay and (self._forks is None or self._forks.has_memory_for_replay(size, count))

    def _begin_requested(self, now_us: int) -> None:
        self._reserved_until_us, self._joining, self._wanted = 0, self._wanted, []
        needs_digest, newest = any(request.needs_digest for request in self._joining), self.newest
        if newest is not None and newest.index >= self._replica.stream.whole_index:
            self._notify_waiters(newest, "")
        elif not self._may_begin(now_us) and not any(request.is_urgent for request in self._joining):
            self._notify_waiters(None, f"the last one failed ({self.last_failure}); try again later")
        elif needs_digest or self._forks is None or self._needs_replay(self._forks, is_overdue=True):
            self._begin_replay()
        elif can_fork(self._replica):
            self._begin_fork(self._forks)
        else:
            self._notify_waiters(None, "the engine is not serving, and there is no memory for a second one")

    def _begin_due(self, now_us: int) -> None:
        """Start the snapshot that is due, or ask for a copy, unless the last failure was too recent."""
        forks, may_begin, newest = self._forks, self._may_begin(now_us), self.newest
        if newest is not None and newest.index >= self._replica.stream.whole_index:
            return
        is_journal = self._replica.serving is Serving.JOURNAL
        if forks is None:
            if may_begin:
                self._begin_replay()
        elif may_begin and can_fork(self._replica):
            if self._needs_replay(forks, is_overdue=False):
                self._begin_replay()
            else:
                self._begin_fork(forks)
        elif now_us >= self._next_fallback_us:
            self._next_fallback_us = now_us + min(FALLBACK_POLL_US, self._policy.retry_us)
            if may_begin and self._needs_replay(forks, is_overdue=self._is_overdue(now_us)):
                self._begin_replay()
            elif is_journal or (self._failed_forks and not self._has_memory_for_replay(forks)):
                self._request_copy(now_us)

    def _request_copy(self, now_us: int) -> None:
        self._lacked_space = not self._has_space_for_next()
        if self._lacked_space:
            self._prune()
        if self._is_overdue(now_us) and not self.failures_in_a_row:
            reason = "no copy of another member's snapshot has arrived"
            self._log.warning("snapshot_failed", reason=reason)
            self._count_failure(reason)
        self._copies.request(0 if self.newest is None else self.newest.index)

    def _is_overdue(self, now_us: int) -> bool:
        return now_us - self._last_us >= self._policy.retry_us and self._is_log_too_long()

    def _is_log_too_long(self) -> bool:
        is_long = self._behind(self.newest) >= OVERDUE_FACTOR * self._log_bytes_wanted
        return is_long and not self._awaits_end_of_move()

    def _awaits_end_of_move(self) -> bool:
        """Return whether a long log should wait for the end of an incoming slot move. Each snapshot would
        save the keys that have arrived once more, so a large move would take longer than its size implies."""
        if not self._host.has_arriving_slots:
            return False
        behind, wanted = self._behind(self.newest), int(self._log_bytes_wanted)
        next_bytes = behind + (0 if self.newest is None else self.newest.size)
        return behind < ARRIVING_FACTOR * wanted and self.has_free_space(2 * wanted + next_bytes)

    @property
    def overdue_log_bytes(self) -> int:
        """The size of the log after the newest snapshot if it has been far too long for a while, whatever the
        cause; otherwise 0."""
        since_us = self._overdue_since_us
        is_overdue = since_us is not None and self._host.now_us() - since_us >= self._policy.retry_us
        return self._behind(self.newest) if is_overdue else 0

    def _needs_replay(self, forks: EngineForks, *, is_overdue: bool) -> bool:
        """Return whether to fall back to a second engine, because forks keep failing, or because none is
        possible and the snapshot `is_overdue`."""
        is_needed = self._failed_forks >= FAILED_FORKS_MAX if can_fork(self._replica) else is_overdue
        return is_needed and self._can_replay and self._has_memory_for_replay(forks)

    def _has_memory_for_replay(self, forks: EngineForks) -> bool:
        return forks.has_memory_for_replay(0 if self.newest is None else self.newest.size)

    @property
    def _can_replay(self) -> bool:
        """Whether the log still has all entries after the newest snapshot, so that a second engine can
        rebuild the data. Without a snapshot, the log must begin at its first entry."""
        return (0 if self.newest is None else self.newest.index) >= self._raft.first_index - 1

    def _may_begin(self, now_us: int) -> bool:
        if now_us < self._not_before_us:
            return False
        # The multiple is only a guess, which must not keep a shard from accepting writes for long.
        is_last_resort = self.needs_room and now_us >= self._not_before_us + self._policy.retry_us
        takes = 1 if is_last_resort else self._next_takes
        return not self._lacked_space or self._has_space_for_job(takes * self._expected_bytes())

    def _has_space_for_next(self) -> bool:
        """Return whether the next snapshot is expected to fit beside the log's whole reserve."""
        needed_bytes = self._next_takes * self._expected_bytes() + self._policy.reserve_bytes
        return self._host.free_bytes() >= needed_bytes

    def _expected_bytes(self) -> int:
        """Estimate the size of the next snapshot: that of the newest one, or less if the data have shrunk."""
        size, now, then = (
            0 if self.newest is None else self.newest.size,
            self.data_bytes,
            self._estimated_data_bytes,
        )
        if now is None:
            return size
        # The ratio alone can be too high, because keys may have been deleted before `then` was measured.
        return min(size, now, size * now // then if then else now)

    def room_bytes(self) -> int:
        """Return the free disk space beyond the log's reserve and the next snapshot of the present data."""
        return max(0, self._host.free_bytes() - self._policy.full_bytes - self._expected_bytes())

    def disk_space(self) -> DiskSpace:
        """Measure the node's disk."""
        policy, free_bytes = self._policy, self._host.free_bytes()
        is_waiting = self._lacked_space and self._host.now_us() >= self._freeing_until_us
        if free_bytes < policy.full_bytes or (is_waiting and not self._has_space_for_next()):
            return DiskSpace.FULL
        if self._host.now_us() < self._install_lacks_room_until_us:
            return DiskSpace.FULL
        if not policy.is_automatic:
            return DiskSpace.AMPLE if free_bytes >= 2 * policy.reserve_bytes else DiskSpace.LOW
        # The node's own files count as space, because snapshots and compaction replace them.
        size, oldest = 0 if self.newest is None else self.newest.size, self.kept[0] if self.kept else None
        own_bytes = sum(one.size for one in self.kept) + self._behind(oldest) + (size if self.job else 0)
        needed_bytes = 2 * (size + self._log_bytes_wanted + policy.reserve_bytes)
        return DiskSpace.AMPLE if free_bytes + own_bytes >= needed_bytes else DiskSpace.LOW

    @property
    def script_bytes_max(self) -> int:
        """How much the log may grow on a full disk before scripts must stop writing: an eighth of a segment,
        which leaves most of the remaining log for deletions."""
        return self._policy.reserve_bytes // 16

    def _free_space(self) -> None:
        """Delete the files that a node with a full disk can do without.

        After a restart no snapshot is verified yet. The one that the engine has loaded is, even if the
        engine cannot catch up.
        """
        loaded = self._replica.last_loaded
        if not self._has_marked and loaded in self.kept:
            self._keep(loaded)
        self._prune()
        if self._host.now_us() >= self._next_leftovers_us:
            self._next_leftovers_us = self._host.now_us() + FREEING_US
            self._remove_leftovers()

    def _remove_leftovers(self) -> None:
        """Delete the files that would otherwise stay until the next snapshot: the segments of a log that an
        installed snapshot has replaced, and downloads that the log has overtaken."""
        if self._raft.first_index > 1:
            self._host.compact(Index(self._raft.first_index - 1))
        if not self.receiver.busy:
            self._files.run(partial(store.drop_parts, up_to=self._raft.commit_index), self._on_removed)

    def _is_due(self, now_us: int) -> bool:
        if self._replica.outdated:
            return False  # a snapshot engine of the same version could not apply the log either
        newest, spread = self.newest, 1 + self._spread / 4
        stream = self._replica.stream
        offset, index = (0, 0) if newest is None else (newest.offset, newest.index)
        if stream.offset <= offset and stream.record_bytes_after(index) < self._log_bytes_wanted:
            return False  # the data are unchanged, and recorded replies have not filled the log either
        if (self.failures_in_a_row and self._policy.retries_failed) or index <= self._due_after_index:
            return True
        if self.needs_room and self._policy.is_automatic:
            is_own = self.disk_space() is DiskSpace.FULL  # otherwise a member may wait for a copy
            if now_us - self._last_us >= (FREEING_US if is_own else self._policy.retry_us):
                return True
        wanted = int(self._log_bytes_wanted * spread)
        if self._replica.is_loading and self.has_free_space(wanted + (0 if newest is None else newest.size)):
            wanted *= 2
        if self._behind(newest) >= wanted and not self._awaits_end_of_move():
            return True
        return now_us - self._last_us >= self._policy.age_us * spread

    def _behind(self, snapshot: Snapshot | StreamPoint | None) -> int:
        """Estimate the size in bytes of the committed log after `snapshot`, or of the whole log if it is
        None."""
        stream = self._replica.stream
        offset, index = (0, 0) if snapshot is None else (snapshot.offset, snapshot.index)
        payload_bytes = stream.offset - offset + stream.record_bytes_after(index)
        return payload_bytes + ENTRY_BYTES * (stream.index - index)

    @property
    def _log_bytes_wanted(self) -> float:
        newest, policy = self.newest, self._policy
        return max(policy.log_bytes, policy.size_fraction * (0 if newest is None else newest.size))

    def take(self, on_done: OnSnapshot, *, needs_digest: bool = True, is_urgent: bool = False) -> None:
        """Request a snapshot that covers everything committed now. It is kept until `release` is called.

        `on_done` gets the snapshot, or None and a reason. It may be called synchronously. With
        `needs_digest`, a new snapshot is replayed in a second engine, which needs memory for a second copy of
        the data. An operator's request `is_urgent`: it ignores the delay after a failure, and cancels a
        running copy.
        """
        if self._stopped:
            on_done(None, "the node is shutting down or installing a snapshot")
            return
        self._wanted.append(_Request(on_done, needs_digest, is_urgent))
        self.on_tick()

    def hold(self, snapshot: Snapshot) -> None:
        """Keep the files of one of the `kept` snapshots until `release` is called, or the disk has no room
        for the next snapshot."""
        self._held[snapshot.name] = self._held.get(snapshot.name, 0) + 1

    def release(self, snapshot: Snapshot) -> None:
        """Release a snapshot obtained from `take` or `hold`, so that it can be pruned."""
        left = self._held.get(snapshot.name, 0) - 1
        if left > 0:
            self._held[snapshot.name] = left
        else:
            self._held.pop(snapshot.name, None)
            if not self._stopped:
                self._prune()

    def read_chunk(
        self, snapshot: Snapshot, position: int, on_done: Callable[[bytes | Exception], None]
    ) -> None:
        """Read the chunk at `position` of a snapshot obtained from `take`, in the background."""
        size = self._policy.chunk_bytes
        self._files.run(partial(store.read_chunk, snapshot=snapshot, position=position, size=size), on_done)

    def run_in_background[T](self, work: Callable[[], T], on_done: Callable[[T | Exception], None]) -> None:
        """Run `work`, such as decoding a chunk, on the thread for file operations."""
        self._files.run(lambda directory: work(), on_done)

    def _begin_fork(self, forks: EngineForks) -> None:
        job = ForkJob(
            self._services,
            forks=forks,
            replica=self._replica,
            committed=self._committed_target,
            expected_bytes=self._expected_bytes(),
            hold=self._fork_hold,
        )
        self._start(job)

    def _start(self, job: SnapshotJob) -> None:
        self._lacked_space = self._lacked_space and not self._has_space_for_next()
        self._job_headroom_bytes = self._headroom_bytes()
        self.job = job
        job.start()

    def _begin_replay(self) -> None:
        if self._replica.outdated:
            self._notify_waiters(None, f"its engine {self._replica.outdated}")
            return
        if self._replica.stream.whole_index == 0:
            self._notify_waiters(None, "nothing has been committed yet")
            return
        if not self._can_replay:
            reason = "the log does not continue any snapshot that is left"
            self._log.error("snapshot_failed", reason=reason)
            self._count_failure(reason)
            self._not_before_us = self._host.now_us() + self._policy.retry_us
            self._notify_waiters(None, reason)
            return
        self._failed_forks = 0
        job = ReplayJob(
            self._services,
            make_engine=self._host.make_snapshot_engine,
            base=self.newest,
            target=self._committed_target(),
            read=self._raft.entries,
        )
        self._start(job)

    def _committed_target(self) -> Target:
        """Return the end of the committed stream, with the shard's state there."""
        stream = self._replica.stream
        index = stream.whole_index
        point = StreamPoint(index, Term(self._raft.term_at(index)), stream.offset, stream.crc)
        return Target(point, self.origin, *self._members_at(index))

    def adopt(self, manifest: Snapshot) -> Snapshot:
        """Adapt the manifest of an uploaded RDB file to this shard, for a restore.

        Returns a copy with the shard's identity, users, members and slot move state. Raises ValueError
        if the file's slots differ from the shard's, or if the file does not fit on the disk.
        """
        origin = self.origin
        if [*map(parse_slot_range, manifest.slots)] != [*map(parse_slot_range, origin.slots)]:
            raise ValueError("the shard has other slots")
        if manifest.size > self.load_bytes_max:
            raise ValueError("the disk has no room for it")
        members, since = self._members_at(self._replica.stream.index)
        return replace(
            manifest, cluster_id=origin.cluster_id, shard=origin.shard, slots=origin.slots,
            moves=origin.moves, access=self._host.access_record, members=members, members_index=since,
            history=origin.history,
        )  # fmt: skip

    def _members_at(self, index: Index) -> tuple[str, int]:
        since, membership = self._raft.membership_at(index)
        return (encode_membership(membership).hex(), since) if since else ("", 0)

    def has_free_space(self, size: int = 0) -> bool:
        """Return whether `size` more bytes fit on the disk without using the space reserved for the Raft
        log. On a full disk, most of that reserve may be used."""
        reserve_bytes = self._reserve_bytes(0 if self.needs_room else None)
        return self._host.free_bytes() - size >= reserve_bytes

    def _has_space_for_job(self, size: int) -> bool:
        """Return whether a job that starts now could write `size` bytes."""
        return self._host.free_bytes() - size >= self._reserve_bytes(self._headroom_bytes())

    @property
    def job_reserve_bytes(self) -> int:
        """The disk space that the running job must leave free. Any thread may read it."""
        return self._reserve_bytes(self._job_headroom_bytes)

    def _headroom_bytes(self) -> int | None:
        """Return how much a job that starts now must let the log grow, or None if it must leave the whole
        reserve. The result is 0 if the log cannot get another segment even without the job."""
        if not self.needs_room:
            return None
        half_segment_bytes = self._policy.reserve_bytes // 4
        return half_segment_bytes if self._host.free_bytes() >= self._reserve_bytes(half_segment_bytes) else 0

    def _reserve_bytes(self, headroom_bytes: int | None) -> int:
        """Return the free space that the log needs to grow by `headroom_bytes`, or the whole reserve if that
        is None."""
        if headroom_bytes is None:
            return self._policy.reserve_bytes
        missing = self._missing_log_bytes
        missing_bytes = 0 if missing is None else missing((), headroom_bytes)
        if headroom_bytes == 0 and missing_bytes > self._host.free_bytes():
            missing_bytes = 0  # the log cannot grow until a snapshot has freed space
        return self._policy.last_reserve_bytes + missing_bytes

    def has_room_for(self, entries: Sequence[Entry]) -> bool:
        """Return whether the log is certain to get the disk space for `entries`. Space that a running job or
        download may take does not count."""
        if self._missing_log_bytes is None or not (missing_bytes := self._missing_log_bytes(entries, 0)):
            return True
        free_bytes = self._host.free_bytes() - self.receiver.unallocated_bytes
        if self.job is not None and self._job_headroom_bytes is not None:
            free_bytes = min(free_bytes, self.job_reserve_bytes)
        return missing_bytes + self._policy.last_reserve_bytes <= free_bytes

    @property
    def load_bytes_max(self) -> int:
        """The size of the largest file that a bulk load can accept now. It is half of the usable free disk
        space, because the file is stored twice: in the log and as a snapshot."""
        return max(0, self._host.free_bytes() - self._policy.reserve_bytes) // 2

    def _notify_waiters(self, snapshot: Snapshot | None, reason: str) -> None:
        joining, self._joining = self._joining, []
        if snapshot is not None and joining:
            self._held[snapshot.name] = self._held.get(snapshot.name, 0) + len(joining)
        for request in joining:
            request.on_done(snapshot, reason)

    def _on_made(self, snapshot: Snapshot | None, reason: str) -> None:
        job, self.job = self.job, None
        assert job is not None
        if isinstance(job, ForkJob) and job.was_interrupted:
            self._fork_hold = job.hold
            self._wanted, self._joining = self._joining + self._wanted, []
            return
        if isinstance(job, CopyCheck):
            self._on_download_checked(job, reason)
            return
        now_us = self._host.now_us()
        # Without an earlier snapshot to estimate the size from, the job would be retried again and again.
        self._lacked_space = job.lacked_space or (job.outgrew_space and self.newest is not None)
        self._next_takes = 2 if job.outgrew_space else 1
        if job.outgrew_space or (snapshot is not None and snapshot not in self.kept):
            self._estimated_data_bytes = self.data_bytes
        if snapshot is None:
            self._count_failure(reason)
            self._not_before_us = now_us + (SPACE_RETRY_US if self._lacked_space else self._policy.retry_us)
            if self._lacked_space:
                self._prune()
            if isinstance(job, ForkJob):
                self._failed_forks += not (job.lacked_space or job.outgrew_space)
            elif isinstance(job, ReplayJob) and job.base is not None and job.failed_in is Phase.FILL:
                self.reverify(job.base)
            self._notify_waiters(None, reason)
            return
        self._count_success()
        self._keep(snapshot)
        self._notify_waiters(snapshot, "")

    def _count_success(self) -> None:
        self.made += 1
        self._lacked_space = False
        self.failures_in_a_row = self._failed_forks = 0
        self._last_us = self._host.now_us()

    def _count_failure(self, reason: str) -> None:
        self.failures += 1
        self.failures_in_a_row += 1
        self.last_failure = reason

    def _keep(self, snapshot: Snapshot) -> None:
        """Register a newly completed snapshot and record it in the Raft log. Future rebuilds of the engine
        start from the newest registered snapshot."""
        others = [one for one in self.kept if one.index != snapshot.index]
        self.kept = sorted([*others, snapshot], key=lambda one: one.index)
        mark = SnapshotMark(Index(snapshot.index), Term(snapshot.term))
        self._begin_engines_from_newest()
        self._has_marked = True
        self._host.mark_snapshot(mark, partial(self._on_marked, snapshot.index))

    def _on_marked(self, index: int) -> None:
        """Allow compaction up to `index`, now that the log durably records the snapshot."""
        self._marked = max(self._marked, index)
        if not self._stopped:
            self._begin_engines_from_newest()
            self._prune()

    def _begin_engines_from_newest(self) -> None:
        raft, stream = self._raft, self._replica.stream
        usable = [one for one in self.kept if raft.first_index - 1 <= one.index <= stream.index]
        usable = [one for one in usable if one != self._avoided] or usable
        if usable or raft.first_index == 1:
            self._replica.start_from(usable[-1] if usable else None)

    def _prune(self) -> None:
        """Delete old snapshots that are not in use, and compact the Raft log up to the oldest one still
        needed.

        Normally the two newest snapshots are kept. Only one is kept if disk space is low and the shard has
        enough voters to restore this node, or if writes would otherwise stay refused. Snapshots that are not
        yet durably recorded in the log are neither counted nor deleted.
        """
        settled = [one for one in self.kept if one.index <= self._marked]
        can_recover = len(self._raft.membership.voters) >= VOTERS_MIN
        is_last_resort = self.needs_room and (
            self._host.free_bytes() < self._policy.full_bytes
            or not self._has_space_for_job(self._expected_bytes())
        )
        keeps = 1 if is_last_resort or (can_recover and not self._has_space_for_next()) else store.KEPT
        surplus, due = settled[:-keeps], settled[-keeps:]
        in_use = [one for one in surplus if self._is_in_use(one)]
        held = {} if self._is_short_of_space() else self._held
        gone = [one for one in surplus if one not in in_use and not held.get(one.name)]
        if gone:
            self._freeing_until_us = self._host.now_us() + FREEING_US
        for snapshot in gone:
            self.kept.remove(snapshot)
            self._sending.pop(snapshot.name, None)
        self.forget(gone)
        if self._replica.rebuilds_from in gone:
            self._begin_engines_from_newest()
        self._sent_all = {(peer, name) for peer, name in self._sent_all if self.kept_as(name) is not None}
        if len(due) < keeps or (isinstance(self.job, ReplayJob) and self.job.base is None):
            return
        oldest = min([due[0], *in_use], key=lambda one: one.index)
        if oldest.index >= self._raft.first_index:
            self._replica.stream.forget_before(oldest.point)
            self._compact(Index(oldest.index))

    def _is_short_of_space(self) -> bool:
        """Return whether a snapshot is needed and does not fit."""
        return (self._lacked_space or self.needs_room) and not self._has_space_for_next()

    def _compact(self, up_to: Index) -> None:
        """Compact the log up to `up_to`, but keep the entries that an open reader needs, unless that reader
        is too far behind or disk space is low."""
        first_index, bytes_max = self._raft.first_index, SENDING_FACTOR * self._log_bytes_wanted
        needed = [
            position.index
            for position in self._host.reader_positions()
            if position.index >= first_index - 1 and self._behind(position) <= bytes_max
        ]
        if (index := self._host.needed_index()) is not None and index >= first_index - 1:
            needed.append(index)
        if needed and self._has_space_for_next():
            up_to = min(up_to, *needed)
        if up_to >= first_index:
            self._freeing_until_us = self._host.now_us() + FREEING_US
            self._host.compact(up_to)
            self._log.info("log_compacted", up_to=up_to)

    def _is_in_use(self, snapshot: Snapshot) -> bool:
        """Return whether `snapshot` is in use and must not be deleted.

        It is in use while a new snapshot is being built from it or a follower is downloading it. A download
        blocks log compaction, so it protects the snapshot only until the log has grown too large, or the
        disk is full.
        """
        if isinstance(self.job, ReplayJob) and self.job.base == snapshot:
            return True
        asked_us = self._sending.get(snapshot.name)
        if asked_us is None or self._host.now_us() - asked_us > SENDING_US:
            return False
        if self.needs_room and not self._has_space_for_next():
            return False
        return self._behind(snapshot) <= SENDING_FACTOR * self._log_bytes_wanted

    def kept_as(self, name: str) -> Snapshot | None:
        return next((one for one in self.kept if one.name == name), None)

    def reverify(self, snapshot: Snapshot) -> None:
        """Verify a suspect snapshot in the background, and quarantine it if it is damaged."""
        if self._reverifying is None and not self._stopped and self.kept_as(snapshot.name) is not None:
            self._reverifying = snapshot.name
            self._files.run(partial(_check, snapshot), partial(self._on_checked, snapshot))

    def on_engine_died(self) -> None:
        """Check that the engine can be rebuilt from local data after its process has died.

        If the engine was loading a snapshot, that file is verified again, because it may be damaged. Raises
        WalCorrupt if the log is compacted and no remaining snapshot covers the missing entries. The node then
        recovers from its peers. If the shard has too few voters for such a recovery, the error is only
        logged.

        The caller must call this before notifying `ShardReplica` that the engine died.
        """
        filled_from = self._replica.filled_from
        if filled_from in self.kept:
            self.reverify(filled_from)
            if not filled_from.has_digest or self._avoided is not None:
                self._avoided = None if filled_from.has_digest else filled_from
                self._begin_engines_from_newest()
        else:
            self._check_can_rebuild()

    def _check_can_rebuild(self) -> None:
        """Log an error if the log is compacted and continues no snapshot. Raises WalCorrupt then, if the node
        can recover from its peers."""
        if all(one.index < self._raft.first_index - 1 for one in self.kept) and self._raft.first_index > 1:
            reason = "the log continues no snapshot that is left, and the engine has to be rebuilt"
            self._log.error("engine_lost", reason=reason)
            if len(self._raft.membership.voters) >= VOTERS_MIN:
                raise WalCorrupt(reason)  # the node restarts and recovers from its peers

    def _on_checked(self, snapshot: Snapshot, damage: str | Exception) -> None:
        self._reverifying = None
        if isinstance(damage, Exception):
            self._log.warning("snapshot_not_read", index=snapshot.index, reason=str(damage))
        elif damage:
            self._log.error("snapshot_quarantined", index=snapshot.index, reason=damage)
            self.kept = [one for one in self.kept if one != snapshot]
            self._begin_engines_from_newest()
            if self._replica.serving is Serving.BOOTING and not self._stopped:
                self._check_can_rebuild()
                if self.newest is not None:
                    self.reverify(self.newest)

    def _on_removed(self, result: Exception | None) -> None:
        if isinstance(result, Exception):
            self._log.warning("snapshot_not_removed", reason=str(result))

    # -- sending and receiving snapshots --

    def _offer(self) -> None:
        newest = self.newest
        if newest is None or newest.index < self._raft.first_index - 1:
            self._transfer_if_follower_waits()
            return
        for peer in self._raft.waits_for_snapshot:
            self._host.send(peer, SnapshotOffer(self._raft.term, newest.encode()))

    def offer_copy(self, peer: NodeId, *, after_index: int) -> None:
        """Offer the newest snapshot to the member `peer`, if it is newer than `after_index`."""
        if self.newest is not None and self.newest.index > after_index:
            self._host.send(peer, SnapshotOffer(self._raft.term, self.newest.encode()))

    def make_due(self, after_index: int) -> None:
        """Make a snapshot due unless one is newer than `after_index`, or no later entry is committed."""
        if after_index < self._replica.stream.whole_index:
            self._due_after_index = max(self._due_after_index, after_index)

    def _transfer_if_follower_waits(self) -> None:
        """Transfer leadership if a follower needs a snapshot that this leader can neither send nor create.

        Attempts are rate-limited, because the next leader may have no snapshot either.
        """
        now_us = self._host.now_us()
        if self._raft.waits_for_snapshot and now_us >= self._next_transfer_us:
            with suppress(ValueError):  # no other member can lead at the moment
                to = self._host.transfer(None, "no_snapshot")
                self._next_transfer_us = now_us + self._policy.retry_us
                self._log.warning("no_snapshot_to_send", to=to)

    def on_message(self, sender: NodeId, message: SnapshotMessage) -> None:
        match message:
            case SnapshotOffer():
                self._on_offer(sender, message)
            case SnapshotFetch():
                self._on_fetch(sender, message)
            case SnapshotChunk():
                self.receiver.on_chunk(sender, message)

    def _on_fetch(self, sender: NodeId, fetch: SnapshotFetch) -> None:
        snapshot = next((one for one in self.kept if one.index == fetch.index), None)
        if snapshot is None or snapshot.sha256 != fetch.sha256:
            self._sender.answer(sender, fetch, None, lambda: None)
            return
        self._sending[snapshot.name] = self._host.now_us()
        transfer = (sender, snapshot.name)
        if fetch.position == 0 and transfer in self._sent_all:  # the follower rejected the complete file
            self._sent_all.remove(transfer)
            self.reverify(snapshot)
        if fetch.position + fetch.size >= snapshot.size:
            self._sent_all.add(transfer)
        self._sender.answer(sender, fetch, snapshot, partial(self.reverify, snapshot))

    def _on_offer(self, sender: NodeId, offer: SnapshotOffer) -> None:
        raft = self._raft
        snapshot = decoded_offer(offer, self.origin.cluster_id, self.origin.shard, self._log)
        if snapshot is None or offer.term != raft.term:
            return  # from an old leader, or from a new one that will repeat the offer
        if snapshot.index > raft.commit_index:
            if raft.leader == sender and self._host.maybe_accept_snapshot(sender, snapshot):
                self._check_room_for_install(snapshot)
                self.receiver.on_offer(sender, snapshot)
            return
        is_wanted = sender in self._copies.sources() and self._wants_copy(snapshot)
        if is_wanted and self._host.maybe_accept_snapshot(sender, snapshot):
            self._copy = snapshot
            self.receiver.on_offer(sender, snapshot)

    def _check_room_for_install(self, snapshot: Snapshot) -> None:
        """Count the disk as full while the leader keeps offering a `snapshot` that did not fit beside the
        whole reserve. The download may then use the reserve, and the leader takes a smaller one if it can."""
        now_us = self._host.now_us()
        if self.receiver.busy:  # the file is allocated already
            lacks_room = now_us < self._install_lacks_room_until_us
        else:
            lacks_room = self._host.free_bytes() - snapshot.size < self._policy.reserve_bytes
        self._install_lacks_room_until_us = now_us + OFFER_VALID_US if lacks_room else 0

    def _wants_copy(self, snapshot: Snapshot) -> bool:
        """Return whether to download `snapshot`, which is committed here, in place of taking one."""
        replica, newest = self._replica, self.newest
        replaced = self.replaced_up_to
        if (self._forks is None and replaced is None) or self.job is not None or self.receiver.busy:
            return False
        if self._host.now_us() < self._no_copy_before_us:
            return False
        covered = max(self._raft.first_index - 1, 0 if newest is None else newest.index)
        return (
            (replica.serving is Serving.JOURNAL or self._failed_forks > 0 or replaced is not None)
            and max(covered, replaced or 0) < snapshot.index <= replica.stream.index
            and can_apply(major_minor_of(replica.engine_version), major_minor_of(snapshot.engine_version))
        )

    def now_us(self) -> int:
        return self._host.now_us()

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None:
        self._host.call_later(delay_us, callback)

    def send(self, to: NodeId, message: SnapshotMessage) -> None:
        self._host.send(to, message)

    def on_received(self, snapshot: Snapshot) -> None:
        self._raft.reclaim_log()  # the C extension may have committed past the snapshot
        if snapshot.index > self._raft.commit_index:
            self._host.install_snapshot(snapshot)
        elif snapshot.index <= self._replica.stream.index:
            if snapshot == self._copy:  # otherwise the log has caught up meanwhile
                self._count_success()
            self._keep(snapshot)
        else:  # Wait: a kept snapshot allows compaction of entries that the stream has not read yet.
            self._host.call_later(APPLIED_POLL_US, partial(self.on_received, snapshot))

    def _check_download(
        self,
        new_check: Callable[[Snapshot], DumpCheck],
        snapshot: Snapshot,
        on_checked: Callable[[str], None],
    ) -> None:
        """Check the complete download of `snapshot` as soon as no other job runs."""
        if self._stopped:
            return
        if self.job is not None:
            self._host.call_later(JOB_POLL_US, partial(self._check_download, new_check, snapshot, on_checked))
        elif self.newest is not None and self.newest.index >= snapshot.index:
            on_checked("the node has taken a snapshot that is at least as new")
        else:
            # A digest shows that an engine has loaded the file, and a leader has checked its own.
            is_from_leader = self.receiver.source == self._raft.leader
            has_proof = snapshot.has_digest or is_from_leader
            check = new_check(snapshot)
            self._start(CopyCheck(self._services, snapshot, check, on_checked, has_other_proof=has_proof))

    def _on_download_checked(self, job: CopyCheck, reason: str) -> None:
        if reason:
            self._count_failure(f"it was received from another member, and {reason}")
            self._no_copy_before_us = self._not_before_us = self._host.now_us() + self._policy.retry_us
            if job.snapshot.index > self._raft.commit_index:
                self._copies.request_new(job.snapshot.index)
        job.on_checked(reason)


def _remove(snapshot: Snapshot, directory: Directory) -> None:
    store.remove(directory, snapshot)


def _check(snapshot: Snapshot, directory: Directory) -> str:
    return store.check(directory, snapshot)
