"""A node's snapshots: when one is made, what is kept, what the log may forget, which peer gets one. Pure.

1. A snapshot is due when the log behind the last one is so long that a restart would be busier with it than
   with loading the snapshot, or when the last one is old and something has happened (`SnapshotPolicy`). Each
   node makes its own, from its own log; nodes are spread a little, since on a laptop they share the disk.
   While the node's engine loads, a snapshot waits until the log is twice as long, if there is room for that.
2. Two are kept. The log is cut behind the **older** one: so a node whose newest snapshot turns out damaged
   starts from the other, and a follower that was away for less than one snapshot's time needs no transfer.
3. The log is cut only after the log itself says, durably, that a verified snapshot covers what goes. Before
   that, a snapshot is one too many, and replaces none.
4. A leader offers its newest to every follower whose next entry is gone (transfer.py). If damage has left it
   none to offer, it transfers leadership to another member.
5. What a follower is fetching stays, and the log behind it, or on a slow link no transfer would ever be of
   use; but not at any price (`SENDING_FACTOR`). What a job begins from stays with its log, too.
6. A snapshot that a job could not begin from, that a follower fetched in vain, or with which the node's own
   engine died, is read again; if it is damaged, it goes into quarantine, and the one before it takes its
   place.
7. If an engine dies and nothing is left to fill it from, neither a snapshot nor the beginning of the log, the
   node ends: its next life begins as a member that lost its disk (cluster/raft/recovery.py). In a shard
   too small for that it stays, without an engine, because its vote and its log are needed.
8. A snapshot must not cost the log the space that it needs next (`reserve_bytes`), or it would end the node
   that it is to help. So none is begun without room for one like the last, and one that takes more gives it
   back, whether it is made here or received.
9. While room is short one is kept instead of two, and the log behind it, if the other members could make up
   for it. And as soon as there is room again the one that had none is begun: the log has grown meanwhile, and
   would soon take all of it.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

from azimuth.cluster.engine.protocol import Engine, EngineEvents
from azimuth.cluster.errors import WalCorrupt
from azimuth.cluster.raft import RaftNode
from azimuth.cluster.raft.membership import encode_membership
from azimuth.cluster.raft.recovery import VOTERS_MIN
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.shard.messages import (
    PeerMessage,
    SnapshotChunk,
    SnapshotFetch,
    SnapshotMessage,
    SnapshotOffer,
)
from azimuth.cluster.shard.replica import ShardReplica
from azimuth.cluster.shard.routing.slots import parse_slot_range
from azimuth.cluster.shard.snapshot import store
from azimuth.cluster.shard.snapshot.job import Origin, Phase, SnapshotJob
from azimuth.cluster.shard.snapshot.manifest import Snapshot, StreamPoint
from azimuth.cluster.shard.snapshot.store import SnapshotFiles
from azimuth.cluster.shard.snapshot.transfer import SnapshotReceiver, SnapshotSender, decoded_offer
from azimuth.cluster.types import Index, Log, NodeId, Term
from azimuth.cluster.wal.format import Directory

OFFER_US = 200_000
APPLIED_POLL_US = 1_000
ROOM_RETRY_US = 1_000_000
SENDING_US = 30_000_000  # a follower that asks for nothing for so long has given up
SENDING_FACTOR = 8  # times the log that makes one due: so much of it stays for a follower that is fetching
ENTRY_BYTES = 64  # what an entry costs a log besides its effects


@dataclass(frozen=True, slots=True)
class SnapshotPolicy:
    """When a snapshot is due. All tiny in the simulator."""

    log_bytes: int = 64 << 20  # of log behind the last one, at least
    size_fraction: float = 0.5  # … and this part of its size: reading a log costs about twice a load
    age_us: int = 3_600_000_000  # … or this old, if anything happened since
    retry_us: int = 30_000_000  # after one that failed
    retries_failed: bool = False  # also if none is due: the node reports the failure until one succeeds
    chunk_bytes: int = 256 << 10
    note_bytes: int = 16 << 20
    rate_bytes_s: int = 200 << 20
    reserve_bytes: int = 128 << 20  # of free disk space that belong to the log: two segments


class SnapshotsHost(Protocol):
    """What this asks of the node around it."""

    def now_us(self) -> int: ...
    def wall_ms(self) -> int: ...
    def free_bytes(self) -> int: ...
    @property
    def access_record(self) -> str:
        """The record of users, as a manifest has it."""
        ...

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None: ...
    def send(self, to: NodeId, message: PeerMessage) -> None: ...
    def make_snapshot_engine(self, events: EngineEvents) -> Engine: ...
    def mark_snapshot(self, mark: SnapshotMark, on_durable: Callable[[], None]) -> None: ...
    def compact(self, up_to: Index) -> None: ...
    def transfer(self, to: NodeId | None) -> NodeId: ...
    def install_snapshot(self, snapshot: Snapshot) -> None:
        """A snapshot was received: this node's log and engine are to begin from it."""
        ...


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
        spread: float,
        log: Log,
    ) -> None:
        """`found`: oldest first. `spread` in [0, 1): this node's place in the row of those that make one."""
        self.kept = list(found)
        self.job: SnapshotJob | None = None
        self.failures = 0
        self.failures_in_a_row = 0
        self.last_failure = ""
        self.made = 0
        self._host = host
        self._files = files
        self.origin = origin  # of the next snapshot: it changes when slots move
        self._policy = policy
        self._raft = raft
        self._replica = replica
        self._spread = spread
        self._log = log
        self._last_us = host.now_us()
        self._not_before_us = 0
        self._lacked_room = False  # the last job
        self._next_takes = 1  # times what the newest snapshot takes, at most
        self._next_offer_us = 0
        self._next_transfer_us = 0
        self._wanted: list[Callable[[Snapshot | None, str], None]] = []
        self._joining: list[Callable[[Snapshot | None, str], None]] = []
        self._held: dict[str, int] = {}
        self._marked = 0  # the log says durably that a snapshot covers everything up to here
        self._sending: dict[str, int] = {}  # name -> when a follower last asked for a piece of it
        self._sent_all: set[tuple[NodeId, str]] = set()  # which peer asked for the last piece of which
        self._doubted: str | None = None  # it is being read again
        self._stopped = False
        self.receiver = SnapshotReceiver(
            self,
            files,
            log,
            chunk_bytes=policy.chunk_bytes,
            note_bytes=policy.note_bytes,
            rate_bytes_s=policy.rate_bytes_s,
        )
        self._sender = SnapshotSender(self, files)

    @property
    def newest(self) -> Snapshot | None:
        return self.kept[-1] if self.kept else None

    def stop(self) -> None:
        """Each request that waits for a snapshot is told that there will be none; what comes later has no
        effect."""
        self._stopped = True
        if self.job is not None:
            self.job.abort()
            self.job = None
        self.receiver.abort()
        self._joining += self._wanted
        self._wanted = []
        self._tell(None, "the node stops, or begins anew")

    def forget(self, snapshots: Sequence[Snapshot]) -> None:
        """These are of no use any more."""
        for snapshot in snapshots:
            self._files.run(partial(_remove, snapshot), self._on_removed)

    # -- making one --------------------------------------------------------------------------------------

    def on_tick(self) -> None:
        now_us = self._host.now_us()
        if self._raft.is_leader and now_us >= self._next_offer_us:
            self._next_offer_us = now_us + OFFER_US
            self._offer()
            self._prune()  # what was held for a while
        receiving = self.receiver.snapshot
        if receiving is not None and receiving.index <= self._raft.commit_index:
            self.receiver.drop()  # the log has caught up
        if self.job is None and (self._wanted or (self._may_begin(now_us) and self._is_due(now_us))):
            self._begin()

    def _may_begin(self, now_us: int) -> bool:
        if now_us < self._not_before_us:
            return False
        return not self._lacked_room or self._has_room_for_next()

    def _has_room_for_next(self) -> bool:
        return self.has_free_space(0 if self.newest is None else self._next_takes * self.newest.size)

    def _is_due(self, now_us: int) -> bool:
        if self._replica.outdated:
            return False  # nor would an engine for a snapshot understand what has to go into it
        newest, spread = self.newest, 1 + self._spread / 4
        if self._replica.stream.offset <= (0 if newest is None else newest.offset):
            return False
        if self.failures_in_a_row and self._policy.retries_failed:
            return True
        wanted = int(self._log_bytes_wanted * spread)
        if self._replica.loads and self.has_free_space(wanted + (0 if newest is None else newest.size)):
            wanted *= 2
        if self._behind(newest) >= wanted:
            return True
        return now_us - self._last_us >= self._policy.age_us * spread

    def _behind(self, snapshot: Snapshot | None) -> int:
        """Bytes of log behind it."""
        stream = self._replica.stream
        offset, index = (0, 0) if snapshot is None else (snapshot.offset, snapshot.index)
        return stream.offset - offset + ENTRY_BYTES * (stream.index - index)

    @property
    def _log_bytes_wanted(self) -> float:
        newest, policy = self.newest, self._policy
        return max(policy.log_bytes, policy.size_fraction * (0 if newest is None else newest.size))

    def take(self, on_done: Callable[[Snapshot | None, str], None]) -> None:
        """One that covers everything committed now. It stays until `release`; None, reason if there is none
        to be had. May be answered at once."""
        if self._stopped:
            on_done(None, "the node stops, or begins anew")
            return
        self._wanted.append(on_done)
        self.on_tick()

    def release(self, snapshot: Snapshot) -> None:
        """Of one that `take` gave: it may go when its time has come."""
        left = self._held.get(snapshot.name, 0) - 1
        if left > 0:
            self._held[snapshot.name] = left
        else:
            self._held.pop(snapshot.name, None)
            if not self._stopped:
                self._prune()

    def _begin(self) -> None:
        stream, newest = self._replica.stream, self.newest
        index = stream.whole_index
        self._joining, self._wanted = self._wanted, []
        if newest is not None and newest.index >= index:
            self._tell(newest, "")
            return
        if index == 0:
            self._tell(None, "nothing has been committed yet")
            return
        if (0 if newest is None else newest.index) < self._raft.first_index - 1:
            reason = "the log does not continue any snapshot that is left"
            self._log.error("snapshot_failed", reason=reason)
            self._count_failure(reason)
            self._not_before_us = self._host.now_us() + self._policy.retry_us
            self._tell(None, reason)
            return
        term = Term(self._raft.term_at(index))
        self.job = SnapshotJob(
            make_engine=self._host.make_snapshot_engine,
            base=newest,
            target=StreamPoint(index, term, stream.offset, stream.crc),
            origin=self.origin,
            read=self._raft.entries,
            files=self._files,
            call_later=self._host.call_later,
            wall_ms=self._host.wall_ms,
            access=lambda: self._host.access_record,
            members=self._members_at(index),
            has_free_space=self.has_free_space,
            log=self._log,
            on_done=self._on_made,
        )
        self.job.start()

    def adopt(self, manifest: Snapshot) -> Snapshot:
        """Of a file from elsewhere, as one of ours at what is committed now. ValueError if it cannot be."""
        origin = self.origin
        if [*map(parse_slot_range, manifest.slots)] != [*map(parse_slot_range, origin.slots)]:
            raise ValueError("the shard has other slots")
        if manifest.size > self.load_bytes_max:
            raise ValueError("the disk has no room for it")
        members, since = self._members_at(self._replica.stream.index)
        return replace(
            manifest, cluster_id=origin.cluster_id, shard=origin.shard, slots=origin.slots,
            moves=origin.moves, access=self._host.access_record, members=members, members_index=since,
        )  # fmt: skip

    def _members_at(self, index: Index) -> tuple[str, int]:
        since, membership = self._raft.membership_at(index)
        return (encode_membership(membership).hex(), since) if since else ("", 0)

    def has_free_space(self, size: int = 0) -> bool:
        """Rule 8: for so many bytes more."""
        return self._host.free_bytes() - size >= self._policy.reserve_bytes

    @property
    def load_bytes_max(self) -> int:
        """Of a file that comes through the log (bulk_load.py), and so is here twice."""
        return max(0, self._host.free_bytes() - self._policy.reserve_bytes) // 2

    def _tell(self, snapshot: Snapshot | None, reason: str) -> None:
        joining, self._joining = self._joining, []
        if snapshot is not None and joining:
            self._held[snapshot.name] = self._held.get(snapshot.name, 0) + len(joining)
        for on_done in joining:
            on_done(snapshot, reason)

    def _on_made(self, snapshot: Snapshot | None, reason: str) -> None:
        job, self.job = self.job, None
        assert job is not None
        now_us = self._host.now_us()
        # Without one to measure by it would be begun again and again.
        self._lacked_room = job.lacked_space or (job.outgrew_space and self.newest is not None)
        self._next_takes = 2 if job.outgrew_space else 1
        if snapshot is None:
            self._count_failure(reason)
            self._not_before_us = now_us + (ROOM_RETRY_US if self._lacked_room else self._policy.retry_us)
            if self._lacked_room:
                self._prune()
            if job.base is not None and job.failed_in is Phase.FILL:
                self._doubt(job.base)
            self._tell(None, reason)
            return
        self.made += 1
        self.failures_in_a_row = 0
        self._last_us = now_us
        self._keep(snapshot)
        self._tell(snapshot, "")

    def _count_failure(self, reason: str) -> None:
        self.failures += 1
        self.failures_in_a_row += 1
        self.last_failure = reason

    def _keep(self, snapshot: Snapshot) -> None:
        """It has been published; say so in the log."""
        others = [one for one in self.kept if one.index != snapshot.index]
        self.kept = sorted([*others, snapshot], key=lambda one: one.index)
        mark = SnapshotMark(Index(snapshot.index), Term(snapshot.term))
        self._begin_engines_from_newest()
        self._host.mark_snapshot(mark, partial(self._on_marked, snapshot.index))

    def _on_marked(self, index: int) -> None:
        """The log knows of it: rule 3."""
        self._marked = max(self._marked, index)
        if not self._stopped:
            self._begin_engines_from_newest()
            self._prune()

    def _begin_engines_from_newest(self) -> None:
        raft, stream = self._raft, self._replica.stream
        usable = [one for one in self.kept if raft.first_index - 1 <= one.index <= stream.index]
        if usable or raft.first_index == 1:
            self._replica.start_from(usable[-1] if usable else None)

    def _prune(self) -> None:
        """Rules 2, 3, 5 and 9."""
        settled = [one for one in self.kept if one.index <= self._marked]
        can_recover = len(self._raft.membership.voters) >= VOTERS_MIN
        keeps = 1 if can_recover and not self._has_room_for_next() else store.KEPT
        surplus, due = settled[:-keeps], settled[-keeps:]
        in_use = [one for one in surplus if self._is_in_use(one)]
        gone = [one for one in surplus if one not in in_use and not self._held.get(one.name)]
        for snapshot in gone:
            self.kept.remove(snapshot)
            self._sending.pop(snapshot.name, None)
        self.forget(gone)
        self._sent_all = {(peer, name) for peer, name in self._sent_all if self.kept_as(name) is not None}
        if len(due) < keeps or (self.job is not None and self.job.base is None):
            return
        oldest = min([due[0], *in_use], key=lambda one: one.index)
        if oldest.index >= self._raft.first_index:
            self._replica.stream.forget_before(oldest.point)
            self._host.compact(Index(oldest.index))

    def _is_in_use(self, snapshot: Snapshot) -> bool:
        """Rule 5."""
        if self.job is not None and self.job.base == snapshot:
            return True
        asked_us = self._sending.get(snapshot.name)
        if asked_us is None or self._host.now_us() - asked_us > SENDING_US:
            return False
        return self._behind(snapshot) <= SENDING_FACTOR * self._log_bytes_wanted

    def kept_as(self, name: str) -> Snapshot | None:
        return next((one for one in self.kept if one.name == name), None)

    def _doubt(self, snapshot: Snapshot) -> None:
        """Rule 6."""
        if self._doubted is None and not self._stopped:
            self._doubted = snapshot.name
            self._files.run(partial(_check, snapshot), partial(self._on_checked, snapshot))

    def on_engine_died(self) -> None:
        """The node's own; before its replica hears of it. What it was being filled from may be the reason."""
        filled_from = self._replica.filled_from
        if filled_from in self.kept:
            self._doubt(filled_from)
        elif all(one.index < self._raft.first_index - 1 for one in self.kept) and self._raft.first_index > 1:
            reason = "the log continues no snapshot that is left, and the engine has to be filled anew"
            self._log.error("engine_lost", reason=reason)
            if len(self._raft.membership.voters) >= VOTERS_MIN:
                raise WalCorrupt(reason)  # rule 7

    def _on_checked(self, snapshot: Snapshot, trouble: str | Exception) -> None:
        self._doubted = None
        if isinstance(trouble, Exception):
            self._log.warning("snapshot_not_read", index=snapshot.index, reason=str(trouble))
        elif trouble:
            self._log.error("snapshot_quarantined", index=snapshot.index, reason=trouble)
            self.kept = [one for one in self.kept if one != snapshot]
            self._begin_engines_from_newest()

    def _on_removed(self, result: Exception | None) -> None:
        if isinstance(result, Exception):
            self._log.warning("snapshot_not_removed", reason=str(result))

    # -- giving one to a follower, and getting one from a leader -----------------------------------------

    def _offer(self) -> None:
        newest = self.newest
        if newest is None or newest.index < self._raft.first_index - 1:
            self._transfer_if_follower_waits()
            return
        for peer in self._raft.waits_for_snapshot:
            self._host.send(peer, SnapshotOffer(self._raft.term, newest.encode()))

    def _transfer_if_follower_waits(self) -> None:
        """Transfers leadership if a follower needs a snapshot, which this leader can neither send nor make.

        The interval between attempts limits the failovers if the next leader has no snapshot either."""
        now_us = self._host.now_us()
        if self._raft.waits_for_snapshot and now_us >= self._next_transfer_us:
            with suppress(ValueError):  # no other member can lead at the moment
                to = self._host.transfer(None)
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
        if fetch.position == 0 and transfer in self._sent_all:  # it had everything, and begins anew
            self._sent_all.remove(transfer)
            self._doubt(snapshot)
        if fetch.position + fetch.size >= snapshot.size:
            self._sent_all.add(transfer)
        self._sender.answer(sender, fetch, snapshot, partial(self._doubt, snapshot))

    def _on_offer(self, sender: NodeId, offer: SnapshotOffer) -> None:
        raft = self._raft
        if offer.term != raft.term or raft.leader != sender:
            return  # of an older leader, or one we have not heard of yet: it will say so again
        snapshot = decoded_offer(offer, self.origin.cluster_id, self.origin.shard, self._log)
        if snapshot is None or snapshot.index <= raft.commit_index:
            return  # what it covers we have: heartbeats tell the leader
        self.receiver.on_offer(sender, snapshot)

    def now_us(self) -> int:
        return self._host.now_us()

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None:
        self._host.call_later(delay_us, callback)

    def send(self, to: NodeId, message: SnapshotMessage) -> None:
        self._host.send(to, message)

    def on_received(self, snapshot: Snapshot) -> None:
        if snapshot.index > self._raft.commit_index:
            self._host.install_snapshot(snapshot)
        elif snapshot.index <= self._replica.stream.index:
            self._keep(snapshot)  # the log caught up meanwhile
        else:  # its mark would reach the disk before the entries, and make the log begin anew
            self._host.call_later(APPLIED_POLL_US, partial(self.on_received, snapshot))


def _remove(snapshot: Snapshot, directory: Directory) -> None:
    store.remove(directory, snapshot)


def _check(snapshot: Snapshot, directory: Directory) -> str:
    return store.check(directory, snapshot)
