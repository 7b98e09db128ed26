"""A shard's replica on one node: a Raft member joined to an engine.

It decides whether this node may serve clients, which takes more than being the Raft leader. The states are:

* **replica**: the engine is fed committed effects only.
* **promoting**: the node was elected. The engine applies the whole log, and then it is promoted and the tap
  is opened at exactly that offset. Replies wait until the no-op of the new term has committed.
* **primary**: the engine executes commands, its effects are batched into entries, and replies wait in the
  gate.
* **demoting**: leadership is lost. Lanes are closed, every waiting write is in doubt, and nothing is served.
  The engine reports its offset. If everything that it executed turns out to be committed, the feed continues
  from there. Otherwise the engine is emptied and rebuilt from the log.
* **rebuilding**: the engine is being fed the log and has not reached the known commit index. That index is
  known only once a leader has committed an entry of its own term and reported it. Before that a restarted
  node or cluster knows of no commit, and an empty engine would appear up to date.
* **journal**: a journal-only member, which has no engine. If it must lead because it alone has the newest
  log, it brings a member with an engine up to date and transfers leadership.

Rules:
1. The engine is fed committed bytes only, each once, in order.
2. Commands reach the engine only in `PRIMARY` (or, read-only, in `REPLICA`).
3. Only effects that the tap delivered since the latest promotion are proposed. The exception is the deletion
   of expired data before a promotion (expiry_cleanup.py), which the engine gets through the feed.
4. The feed never continues on an engine that executed uncommitted effects. This is decided by (index, term),
   not by offset.
5. An engine is never fed effects of a newer engine version (engine_version.py). It is taken out of service
   until the node restarts with a newer engine. The same holds for modules (node/modules.py), and for an
   engine that rejects an effect (node/repairs.py).

A rebuild starts from the newest snapshot, or from an empty engine if there is none (`start_from`).
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import assert_never

from azimuth.cluster.engine.protocol import Engine
from azimuth.cluster.errors import Err
from azimuth.cluster.raft import RaftNode
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.batcher import BACKLOG_BYTES_MAX, ENTRY_BYTES_MAX, EffectBatcher, StreamEnd
from azimuth.cluster.shard.engine_version import (
    UNKNOWN,
    can_apply,
    major_minor_of,
    major_minor_text,
    selecting,
    with_modules,
)
from azimuth.cluster.shard.envelope import Envelope
from azimuth.cluster.shard.expiry_cleanup import ExpiryCleanup
from azimuth.cluster.shard.gate import ReplyGate
from azimuth.cluster.shard.leader_transfer import RETRY_US, LeaderTransfer
from azimuth.cluster.shard.ledger import TAG, Hold, Ledger, PythonLedger, split_records
from azimuth.cluster.shard.pipelining import Pipelining
from azimuth.cluster.shard.replica_host import TRANSITIONS, ReplicaHost, Serving
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX, Snapshot
from azimuth.cluster.shard.stream import (
    HEADER_BYTES,
    CommittedStream,
    check_passable,
    decode_header,
    encode_effects,
    major_minor_in,
)
from azimuth.cluster.shard.uncommitted import KeysOf
from azimuth.cluster.types import Clock, Index, Log, NodeId, Offset, Term

FEED_CHUNK_BYTES = 1 << 20
# Only this much of an entry's end is copied for the feed. So the feed has released the entry when it asks for
# the next one.
FEED_COPY_BYTES = 2 << 20
OFFSET_POLL_US = 1_000
SCAN_PAUSE_US = 100
ENGINE_RESTART_DELAY_US = 50_000  # lets the old engine process exit
REBOOT_BACKOFF_US = 500_000
CRASH_LOOP_US = 10_000_000  # an engine that fails again within this time is in a crash loop
DRAIN_LIMIT_US = 2_000_000
DRAIN_POLL_US = 500
STUCK_US = 1_000_000  # an engine that is behind and applies nothing for this long is stuck


def describe_oversized(entry_bytes_max: int) -> str:
    """Return the beginning of the error for effects that have exceeded `entry_bytes_max`."""
    cause = f"A script or transaction changed more than {entry_bytes_max >> 20} MB at once"
    if entry_bytes_max == ENTRY_BYTES_MAX:
        return f"{cause}, more than the log can carry"
    return f"{cause}, more than fits into the memory budget (add memory, or raise client_memory_bytes_max)"


class ShardReplica:
    def __init__(
        self,
        *,
        raft: RaftNode,
        engine: Engine | None,
        host: ReplicaHost,
        clock: Clock,
        log: Log,
        use_lease: bool,
        keys_of: KeysOf,
        may_feed: Callable[[], bool],
        feed_limit: Callable[[], Index | None],
        may_promote: Callable[[], bool],
        may_write: Callable[[], bool],
        journals: frozenset[NodeId] = frozenset(),
        start: Snapshot | None = None,
        has_databases: bool = False,
        ledger: Ledger | None = None,
        on_cut_wanted: Callable[[], None] = lambda: None,
        may_split_records: Callable[[], bool] = lambda: True,
        backlog_bytes_max: int = BACKLOG_BYTES_MAX,
        entry_bytes_max: Callable[[], int] = lambda: ENTRY_BYTES_MAX,
    ) -> None:
        """Create the replica, which connects a Raft member to its engine.

        `engine` is None on a journal-only member, and `journals` lists the shard's journal-only members.
        `keys_of` returns the keys that a replicated command may change. `start` is the snapshot to start
        from, and Raft delivers the entries after it. `has_databases` means that clients may select databases
        other than 0. `may_feed` and `may_promote` return False while modules are being loaded.
        `may_write` returns False while the clock may be wrong, or a backup holds writes; `resume_writes` must
        then follow.
        `feed_limit` returns the last index that the engine may apply for now, or None.
        `on_cut_wanted` is called when the `ledger` keeps an entry from ending; `on_cut` must then follow.
        `may_split_records` returns whether all members can read records that fill several entries.
        Unproposed effects beyond `backlog_bytes_max` are left in the engine. `entry_bytes_max` returns the
        current limit on the effects of one command, script or transaction.
        """
        self.ledger = ledger or PythonLedger()
        self._on_cut_wanted = on_cut_wanted
        self._may_split_records = may_split_records
        self._wanted_end: Offset | None = None  # where an entry must end, once the ledger allows it
        self._on_spanned: Callable[[], None] | None = None  # see `end_entry_at`
        self.raft = raft
        self.engine = engine
        self.stream = CommittedStream(None if start is None else start.point)
        self._snapshot = start
        self.filled_from: Snapshot | None = None  # the snapshot that the engine loads, until it serves
        self.last_loaded: Snapshot | None = None  # the last snapshot that an engine has loaded completely
        self.leader_transfer = LeaderTransfer(raft, journals, host.is_loading, clock, log)
        self.gate = ReplyGate(clock, raft, keys_of, use_lease=use_lease)
        interval_us = raft.config.entry_interval_us
        self.batcher = EffectBatcher(
            self._propose,
            entry_bytes_max=entry_bytes_max,
            backlog_bytes_max=backlog_bytes_max,
            pause_tap=lambda is_paused: None if engine is None else engine.pause_tap(is_paused),
            hand_off=lambda: host.maybe_hand_off(),
            request_scan=lambda: host.call_later(SCAN_PAUSE_US, self._scan_effects),
            pipelining=Pipelining(interval_us, clock) if interval_us else None,
        )
        self.serving = Serving.BOOTING if engine is not None else Serving.JOURNAL
        self.serving_since_us = clock.now_us()
        self.engine_version = ""
        self.lost_because = ""  # error text for clients when a client's command causes an engine restart
        self.undone_from: Offset | None = None  # set while lanes close: no effect from there on was proposed
        self.undone_error = b""  # the reply to the commands that ran after `undone_from`
        self.outdated = ""  # why the engine was stopped as unable to apply the log; "" if it was not
        self.may_feed = may_feed
        self._host_feed_limit = feed_limit
        self.may_promote = may_promote
        self._may_write = may_write
        self.command_table: object = None
        self.applied_offset = Offset(0)  # offset that the engine is known to have applied
        self.draining_to: NodeId | None = None  # the next primary during a drain; may be this node
        self._when_drained: Callable[[], bool] | None = None  # set when a drain begins
        self._major_minor = UNKNOWN  # version of the local engine
        self._has_databases = has_databases
        self._has_modules = False
        self._host = host
        self._clock = clock
        self._log = log
        self._feeding = False  # the feed is open and in step with `_fed_index`
        self._fed_index = Index(0)  # last committed entry handed to the feed
        self.fed_effects_index = Index(0)  # the last of those entries that has effects
        self._rebuild_index: Index | None = None  # commit index that the rebuild must reach, once known
        self._rebuild_offset: Offset | None = None  # offset that the rebuild must reach, once known
        self._polling = False
        self._promote_sent = False
        self._drain_deadline_us = 0
        self._is_drain_forced = False  # `_when_drained` is also called if the drain times out
        self._moved_offset = Offset(0)  # applied offset when progress was last observed
        self._moved_us = 0  # time of that observation
        self._next_give_way_us = 0
        self.is_backing_off = False  # the engine has ended, and boots only after `REBOOT_BACKOFF_US`
        self._crash_loop_until_us = 0
        self._leader_term: Term | None = None  # the term in which this node leads, or None
        self._last_led_term = Term(0)  # the last term in which this node has led
        # Entries that this engine produced as primary and that were uncommitted at step-down, as (index,
        # term, end offset).
        self._own_tail: list[tuple[Index, Term, Offset]] = []
        self._left_index = Index(0)  # last entry of this term that the engine must apply before a promotion
        self._cleanup: ExpiryCleanup | None = None  # must finish before the engine is promoted again
        self._stepped_down_at = Offset(0)  # committed offset at step-down; earlier effects are clean
        # Offset of the demoted engine, until it is found clean or dirty
        self._demoted_at: Offset | None = None
        self._fed_offset = Offset(0)  # end offset of the effects written to the feed
        self._transferring = False
        self._feed_limit: Index | None = None  # last entry that may be fed during a pause
        self._paused_boundaries: list[Offset] | None = None  # withheld from the batcher during a pause

    # -- lifecycle --

    def start(self) -> None:
        self.is_backing_off = False
        if self.engine is not None and not self.outdated:
            self.engine.boot()

    def stop(self) -> None:
        if self.engine is not None:
            self.engine.kill()

    @property
    def commit_offset(self) -> Offset:
        return self.stream.offset

    @property
    def rebuilds_from(self) -> Snapshot | None:
        """The snapshot from which the engine's data will next be rebuilt."""
        return self._snapshot

    @property
    def is_loading(self) -> bool:
        """Whether the engine is starting, or is loading its data from a snapshot and the log."""
        return self.serving in (Serving.BOOTING, Serving.REBUILDING)

    @property
    def is_engine_promoted(self) -> bool:
        """Whether the engine is a primary or is becoming one, so that it deletes expired keys by itself."""
        return self.serving is Serving.PRIMARY or (self.serving is Serving.PROMOTING and self._promote_sent)

    def _enter(self, serving: Serving) -> None:
        assert serving in TRANSITIONS[self.serving], f"{self.serving} → {serving}"
        if serving is self.serving:
            return
        self._log.info(
            "serving_changed",
            old=self.serving.value,
            new=serving.value,
            offset=self.stream.offset,
            term=self.raft.term,
        )
        self.serving = serving
        self.serving_since_us = self._clock.now_us()
        self._host.on_serving_changed(serving)

    # -- from Raft -------------------------------------------------------------------------------------

    def on_committed(self, entries: Sequence[Entry]) -> None:
        """Process newly committed Raft entries in order. A replica sends them to its engine, and a primary
        sends the replies that waited for them.

        Raises StreamDiverged, which stops the node, if an entry's offset or checksum does not continue the
        replication stream. Entries are checked before they are stored (continuity.py), so that means a bug or
        corrupted memory.
        """
        for entry in entries:
            match entry.kind:
                case EntryKind.EFFECTS:
                    self.stream.extend(entry.index, entry.payload)
                    if self.serving is Serving.PRIMARY:
                        self._host.on_own_effects(entry.payload)
                    elif self._cleanup is not None and entry.term > self._last_led_term:
                        self._end_cleanup()  # a later leader has made progress without it
                case EntryKind.NOOP | EntryKind.MEMBERSHIP | EntryKind.CONTROL | EntryKind.SLOTS:
                    self.stream.skip(entry.index)
                case EntryKind.RECORD:
                    self.stream.skip_record(entry.index, len(entry.payload))
                case EntryKind.PIECE:
                    self.stream.skip(entry.index, is_piece=True)
                case EntryKind.LOAD:
                    raise AssertionError("a LOAD entry is installed as a snapshot instead")
                case _:
                    assert_never(entry.kind)
        if self.serving is Serving.PRIMARY:
            self.applied_offset = self.stream.offset
            if self._leader_term is not None:
                self.batcher.on_committed(self.stream.offset, self._leader_term)
        elif self._demoted_at is not None:
            self._decide_demotion()
        else:
            self._pump_feed()
        self.gate.advance(self.stream.offset)
        self._maybe_promote()
        self._maybe_finish_drain()
        if self._leader_term is not None and (self.engine is None or self.outdated or self.is_backing_off):
            # The commit shows which members respond, and this node will have no engine soon: transfer
            # leadership now.
            self.leader_transfer.next_us = self._clock.now_us()

    @property
    def waiting_bytes(self) -> int:
        """The number of bytes that wait for a Raft commit: queued client replies plus uncommitted replication
        data, also if a full backlog leaves that in the engine. It is 0 unless this node is primary."""
        if self.serving is not Serving.PRIMARY:
            return 0
        return self.gate.parked_bytes + self.batcher.tapped + self.batcher.untapped_bytes - self.stream.offset

    @property
    def work_bytes(self) -> int:
        """The number of bytes that the leader may soon copy in one piece, which delays its heartbeats."""
        if self._cleanup is not None and self._leader_term is not None:
            return self._cleanup.undone_bytes
        return self.waiting_bytes

    @property
    def awaits_progress(self) -> bool:
        """Whether the primary is waiting to send client replies or for in-flight commands to finish
        (draining).

        While this is True, the caller must call `on_progress` after each follower response and tick.
        """
        return len(self.gate) > 0 or self.draining_to is not None

    def on_progress(self) -> None:
        """Send the queued client replies that are now safe to send. If the primary is draining in-flight
        commands, also check whether they have finished.

        Call this after a follower's response or a tick, because either may have confirmed this node's
        leadership.
        """
        assert not self.batcher.is_handed_off or self._allows_handoff, "the log was not reclaimed"
        self.gate.advance(self.stream.offset)
        if self.draining_to is not None:
            self._maybe_finish_drain()

    def on_tick(self) -> None:
        self.on_progress()
        if self.serving is Serving.REBUILDING:
            self.poll_offset()
        if self._leader_term is not None:
            self._maybe_promote()
            if self.serving is Serving.PRIMARY:
                self.batcher.maybe_propose(
                    self._leader_term
                )  # retry a proposal refused during a failed transfer
                self._check_oversized()
            else:
                self._maybe_hand_over()
        if self.draining_to is not None:
            gave_up = self._transferring and self.raft.is_leader and self.raft.transferring_to is None
            late = not self._transferring and self._clock.now_us() > self._drain_deadline_us
            if late and self._is_drain_forced:
                self._log.warning("drain_cut_short", parked=len(self.gate))
                self._finish_drain()
            # Once the transfer has started the target may be elected, so only Raft's timeout ends the drain.
            elif gave_up or late:
                self._log.warning("drain_gave_up", parked=len(self.gate))
                self._end_drain()

    def on_elected(self, term: Term) -> None:
        self._leader_term = self._last_led_term = term
        self._left_index = Index(0)
        self._moved_us = self._clock.now_us()
        self.leader_transfer.on_elected()
        if self.serving is Serving.REPLICA:
            self._enter(Serving.PROMOTING)
        self._maybe_promote()

    def on_step_down(self) -> None:
        """Stop serving as primary after the loss of leadership.

        Client writes that have not been answered yet may or may not commit (they are in doubt).
        """
        self._leader_term = None
        self.draining_to = None
        if self._cleanup is not None:
            self._cleanup.cancel_step()
        if self.is_engine_promoted:
            self._demote()
        elif self.serving is Serving.PROMOTING:
            self._enter(Serving.REPLICA)
            self._pump_feed()

    # -- taking over -----------------------------------------------------------------------------------

    def _maybe_promote(self) -> None:
        """Promote the local engine to primary if this node is the Raft leader and the engine has caught up.

        The engine has caught up when all writes of earlier primaries are committed and applied. If this node
        was primary before its engine restarted, its own earlier writes count too. The promoted node sends no
        client replies until the no-op entry of its term commits. No promotion begins while this node is
        transferring its leadership.
        """
        if self._leader_term is None or self.engine is None:
            return
        if self.serving is Serving.REPLICA:
            self._enter(Serving.PROMOTING)
        if self.serving is not Serving.PROMOTING or self._promote_sent:
            return
        if not self._may_write():
            return
        raft = self.raft
        if not raft.inherited_committed or raft.commit_index < self._left_index:
            return
        if self._has_databases and raft.term_at(raft.commit_index) != self._leader_term:
            # A promoted engine forgets which database the stream has selected, and relies on the next primary
            # to send SELECT. Until this term's no-op commits, more effects of the previous primary may follow
            # instead.
            return
        if self.stream.index != raft.commit_index or self._fed_index != self.stream.index:
            return
        if not self.may_promote():
            return
        if self.applied_offset != self.stream.offset:
            self.poll_offset()
        elif self._cleanup is not None:
            self._cleanup.start_step()
        elif raft.transferring_to is not None:
            # No write could commit during the transfer, so each would end in doubt. The engine is not stuck.
            self._moved_us = self._clock.now_us()
        else:
            self._promote_sent = True
            self.engine.promote()

    def resume_writes(self) -> None:
        """Promote the engine or propose its effects, if `may_write` has delayed that."""
        self._maybe_promote()
        if self.serving is Serving.PRIMARY and self._leader_term is not None:
            self.batcher.maybe_propose(self._leader_term)

    def give_way(self, to: NodeId, reason: str) -> None:
        """Transfer leadership to `to`, because this leader may not serve. `reason` is logged for `azimuth
        events`. Does nothing while an earlier transfer is under way, or for `RETRY_US` after this method
        has begun one: a target whose engine cannot serve passes leadership back at once."""
        now_us = self._clock.now_us()
        if now_us >= self._next_give_way_us and self.raft.transferring_to is None and self._hand_over(to):
            self._next_give_way_us = now_us + RETRY_US
            self._log.info("failover_started", to=to, reason=reason)

    def _on_cleanup_step(self, deletions: bytes) -> None:
        """Propose the `deletions` of expired data that a step of the cleanup has found, if any. The next step
        starts when the engine has applied them."""
        assert self._cleanup is not None and self.serving is Serving.PROMOTING
        if deletions and self._may_propose:
            payload = encode_effects(self.stream.offset, self.stream.crc, deletions, self.batcher.major_minor)
            self._left_index = self.raft.propose(EntryKind.EFFECTS, payload)
            self._host.touch()
        if self._cleanup.is_done:
            self._log.info("expiry_cleanup_finished", offset=self.stream.offset)
            self._end_cleanup()
        self.poll_offset()

    def _end_cleanup(self) -> None:
        if self._cleanup is not None:
            self._cleanup.cancel_step()
            self._cleanup = None

    def on_promoted(self, offset: Offset) -> None:
        assert self._promote_sent, "an engine promoted itself"
        if self._demoted_at is not None or self.serving is not Serving.PROMOTING:
            return  # leadership was lost meanwhile, and the demotion is in progress
        assert offset == self.stream.offset, f"promoted at {offset}, committed {self.stream.offset}"
        assert self._leader_term is not None
        self._feeding = False
        self.leader_transfer.on_served()
        self._own_tail.clear()
        self.batcher.reset(offset, self.stream.crc)
        self.gate.reset(offset)
        self.ledger.reset(offset)
        self._wanted_end = None
        if self.raft.transferring_to is not None:
            # The transfer began while the engine was being promoted. Commands wait, as in a planned failover.
            self.draining_to, self._transferring = self.raft.transferring_to, True
        self._enter(Serving.PRIMARY)

    def _maybe_hand_over(self) -> None:
        """Try to transfer leadership if this node leads but its engine cannot serve."""
        if self._cleanup is not None:
            return  # another primary would fail at the same expiry
        now_us = self._clock.now_us()
        may_yet_serve = self.serving is Serving.PROMOTING and not self._is_stuck(now_us)
        if may_yet_serve or now_us < self.leader_transfer.next_us or self.leader_transfer.awaits_candidate():
            return
        self.leader_transfer.next_us = now_us + RETRY_US
        # Wait for a commit in this term. Without one the disks are slow, and another leader would do no
        # better.
        if self.raft.term_at(self.raft.commit_index) == self._leader_term:
            self._hand_over(None)

    def _is_stuck(self, now_us: int) -> bool:
        """Return whether the engine has made no progress in applying the replication stream for `STUCK_US`
        microseconds, or for the maximum election timeout if that is longer.

        This can happen while a client's long-running script blocks the engine.
        """
        if self.applied_offset != self._moved_offset:
            self._moved_offset, self._moved_us = self.applied_offset, now_us
        config = self.raft.config
        stuck_us = max(STUCK_US + 2 * config.round_trip_us, config.election_timeout_max_ms * 1000)
        return now_us - self._moved_us >= stuck_us

    def _hand_over(self, to: NodeId | None) -> bool:
        will_serve = self.engine is not None and not self.outdated
        if not self.leader_transfer.hand_over(to, will_serve=will_serve, loads=self.is_loading):
            return False
        self._host.touch()
        return True

    # -- a planned failover ----------------------------------------------------------------------------

    def drain_and_transfer(self, to: NodeId, reason: str = "", *, is_forced: bool = False) -> None:
        """Start a planned failover: hold back new commands, let all executed commands commit, then transfer
        leadership to `to`. `reason` is logged for `azimuth events`. If the commands do not finish in time,
        the failover is abandoned, or with `is_forced` goes ahead and leaves them in doubt.

        Raises ValueError if this node is not the serving primary or is already draining.
        """
        if self.serving is not Serving.PRIMARY:
            raise ValueError("this node is not the shard's primary")
        if self.draining_to is not None:
            raise ValueError("a failover is under way already")
        self._log.info("failover_started", to=to, reason=reason)
        self.drain(to, partial(self._hand_over, to), is_forced=is_forced)

    def drain(self, to: NodeId, then: Callable[[], bool], *, is_forced: bool = False) -> None:
        """Pause new client commands, and call `then` once the in-flight ones are committed and answered.

        `to` is the node that will be primary afterwards, which may be this node. The callback `then` must
        return True if it started a leadership transfer. If it returns False, the pause ends. If the wait
        times out, the pause ends and `then` is not called, unless `is_forced` is True.

        The caller must ensure that this node is primary and not already draining.
        """
        self.raft.reclaim_log()
        self.draining_to, self._when_drained, self._is_drain_forced = to, then, is_forced
        self.extend_drain()
        self._host.on_serving_changed(self.serving)
        self._follow_drain()

    def extend_drain(self) -> None:
        """Restart the timeout for draining in-flight commands. Call this while those commands are making
        progress."""
        self._drain_deadline_us = self._clock.now_us() + DRAIN_LIMIT_US + 4 * self.raft.config.round_trip_us

    def _follow_drain(self) -> None:
        """Poll until all in-flight commands have finished (the drain). Polling is needed because no event
        signals this, and waiting for the next tick would block writes for too long."""
        self._maybe_finish_drain()
        if self.draining_to is not None and not self._transferring:
            self._host.call_later(DRAIN_POLL_US, self._follow_drain)

    def _maybe_finish_drain(self) -> None:
        if self.draining_to is None or len(self.gate) or not self.batcher.idle or self._host.lanes_busy():
            return
        if self.raft.commit_index != self.raft.last_index or self._transferring:
            return
        self._finish_drain()

    def _finish_drain(self) -> None:
        assert self._when_drained is not None, "a drain has begun"
        self._transferring = self._when_drained()
        if not self._transferring:
            self._end_drain()

    def _end_drain(self) -> None:
        self.draining_to = None
        self._transferring = False
        self._host.on_serving_changed(self.serving)

    # -- stepping down ---------------------------------------------------------------------------------

    def _demote(self) -> None:
        assert self.engine is not None
        self._transferring = False
        # Before on_promoted no command was executed, and the batcher may still hold entries from an
        # earlier promotion.
        self._own_tail = list(self.batcher.inflight) if self.serving is Serving.PRIMARY else []
        self._stepped_down_at = self.stream.offset
        self._promote_sent = False
        self._feeding = False
        self._demoted_at = None
        self.gate.abandon()
        self._enter(Serving.DEMOTING)
        self.engine.demote()

    def _decide_demotion(self) -> None:
        """Decide whether the engine of a former primary can keep its data.

        If all writes that the engine executed are committed, it continues as a replica. Otherwise its data is
        rebuilt. If its last writes are in the log and may still commit, the decision is left to a later call.
        """
        offset = self._demoted_at
        assert offset is not None and self.engine is not None
        covering = next((entry for entry in self._own_tail if entry[2] >= offset), None)
        if offset <= self._stepped_down_at:
            clean = True
        elif covering is None or covering[2] != offset:
            clean = False  # it executed effects that were never even proposed
        elif covering[0] < self.raft.first_index:
            clean = False  # the entry was compacted, so its term is unknown
        elif self.stream.index < covering[0]:
            if self.raft.last_index >= covering[0] and self.raft.term_at(covering[0]) == covering[1]:
                return  # the entry is still in the log and may yet commit
            clean = False  # a newer leader has replaced it
        else:
            clean = self.raft.term_at(covering[0]) == covering[1]
        self._demoted_at = None
        self._own_tail.clear()
        self._log.info("demotion_decided", clean=clean, offset=offset)
        if clean:
            self._continue_feed(offset)
        else:
            self._restart_feed()

    # -- feeding ---------------------------------------------------------------------------------------

    def on_feed_requested(self, offset: Offset | None) -> None:
        self._feeding = False
        if self._promote_sent:
            return  # the engine is being promoted: REPLICAOF NO ONE follows on another connection
        if self.serving is Serving.DEMOTING and offset is not None:
            self._demoted_at = offset
            self._decide_demotion()
        elif (
            offset is None
            or self.serving in (Serving.BOOTING, Serving.DEMOTING)
            or offset > self.stream.offset
        ):
            # The engine is empty, or its data cannot be verified against the log.
            self._restart_feed()
        else:
            self._continue_feed(offset)

    def start_from(self, snapshot: Snapshot | None) -> None:
        """Set the snapshot from which the engine's data will next be rebuilt.

        The snapshot must cover only committed entries. If it is None, the engine replays the whole log, so
        the log must not have been compacted.
        """
        assert snapshot is None or snapshot.index <= self.stream.index, "a snapshot of what is not committed"
        self._snapshot = snapshot

    def _restart_feed(self) -> None:
        assert self.engine is not None
        snapshot = self.filled_from = self._snapshot
        if snapshot is not None and not self._check_engine_version(major_minor_of(snapshot.engine_version)):
            return
        if snapshot is None:
            self.engine.feed_full(Offset(0), None)
            self._resume_feed_after(Index(0), Offset(0))
        else:
            self.engine.feed_full(Offset(snapshot.offset), snapshot.name + DATA_SUFFIX)
            self._resume_feed_after(Index(snapshot.index), Offset(snapshot.offset))

    def _continue_feed(self, offset: Offset) -> None:
        assert self.engine is not None
        index = self.stream.last_index_within(offset)
        if index is None:  # the log no longer reaches back to this offset
            self._restart_feed()
            return
        self.engine.feed_continue(offset)
        self._resume_feed_after(index, offset)

    def _resume_feed_after(self, index: Index, offset: Offset) -> None:
        if self._cleanup is not None:
            self._cleanup.cancel_step()  # an engine that is being rebuilt reports live data as absent
        self._polling = False
        self._fed_index = index
        self._fed_offset = offset
        self.applied_offset = offset
        self._feeding = True
        self._rebuild_index = self._rebuild_offset = None
        self._enter(Serving.REBUILDING)
        self._pump_feed()
        self.poll_offset()

    def on_feed_lost(self) -> None:
        self._feeding = False

    def on_feed_drained(self) -> None:
        self._pump_feed()
        self._maybe_promote()

    def _pump_feed(self) -> None:
        """Send committed log entries to the engine over its replication connection, until the connection's
        buffer is full or all are sent."""
        engine = self.engine
        if engine is None or not self._feeding or not self.may_feed():
            return
        if self._fed_index < self.raft.first_index - 1:
            # The log was compacted past the feed while the engine stalled for two snapshots. Rebuild it from
            # the newest.
            self._log.warning("engine_left_behind", fed_index=self._fed_index)
            self._replace_engine()
            return
        last_index = self.stream.index if self._feed_limit is None else self._feed_limit
        if (limit := self._host_feed_limit()) is not None:
            last_index = min(last_index, limit)
        while self._fed_index < last_index and not engine.feed_full_up():
            if not self._maybe_feed_chunk(engine, last_index):
                return

    def _maybe_feed_chunk(self, engine: Engine, last_index: Index) -> bool:
        """Send the next entries up to `last_index` to the engine. Returns False if the engine is too old for
        them. Each chunk has its own call, so that a large entry is freed before the next one is read."""
        effects: list[memoryview] = []
        for entry in self.raft.entries(Index(self._fed_index + 1), last_index, FEED_CHUNK_BYTES):
            check_passable(entry)
            if entry.kind is EntryKind.EFFECTS:
                major_minor = major_minor_in(entry.payload)
                if major_minor != self._major_minor and not self._check_engine_version(major_minor):
                    return False
                effects.append(self._next_effects(entry.payload))
                self.fed_effects_index = entry.index
            self._fed_index = entry.index
        if effects and len(effects[0]) > FEED_COPY_BYTES:
            engine.feed(effects[0][:-FEED_COPY_BYTES])
            effects[0] = effects[0][-FEED_COPY_BYTES:]
        if effects:
            engine.feed(b"".join(effects))
        return True

    def _next_effects(self, payload: bytes) -> memoryview:
        """Return the part of a log entry's replication data that has not been sent to the engine yet, and
        count it as sent."""
        start = int.from_bytes(payload[8:16], "little")
        skip = self._fed_offset - start  # > 0 when the engine resumed in the middle of an entry
        assert skip >= 0, "the feed would leave a gap"
        data = memoryview(payload)[HEADER_BYTES + skip :]
        self._fed_offset = Offset(self._fed_offset + len(data))
        return data

    # -- pausing the stream for a fork (snapshot/fork_job.py) ------------------------------------------

    def pause_feed(self) -> None:
        """Feed a replica's engine only the entries that are committed now, until `end_pause`."""
        self._feed_limit = self.stream.index

    def pause_entries(self) -> None:
        """Propose no effects that a primary's engine writes from now on, until `end_pause`. The engine keeps
        executing commands."""
        if self._paused_boundaries is None:
            self._paused_boundaries = []
        self.raft.reclaim_log()

    def end_entry_at(self, offset: Offset, on_spanned: Callable[[], None]) -> None:
        """Propose the effects up to `offset`, where a command ends, and none after it until `end_pause`. No
        entry ends at `offset` if later effects were proposed already. Neither does one if a numbered command
        may span `offset`; `on_spanned` is then called in a later turn."""
        self.pause_entries()
        self._wanted_end, self._on_spanned = offset, on_spanned
        self.on_boundary(offset, is_awaited=False)

    def end_pause(self) -> None:
        """Resume feeding the engine or proposing its effects. Idempotent."""
        if self._feed_limit is not None:
            self._feed_limit = None
            self._host.call_later(0, self.on_feed_drained)  # the caller may be in a change of state
        self._release_lanes()
        paused, self._paused_boundaries = self._paused_boundaries, None
        for boundary in paused or ():
            self._allow_entry_end(boundary)
        if paused:
            self.on_boundary(paused[-1], is_awaited=True)

    def _release_lanes(self) -> None:
        """Let the lanes send the commands that were held for a fork."""
        self.ledger.set_hold(Hold.NONE)
        if self.serving is Serving.PRIMARY:
            self._on_cut_wanted()

    # -- the engine's offset ---------------------------------------------------------------------------

    def has_applied(self, index: Index) -> bool:
        """Return whether a replica's engine was fed the log up to `index`, and has applied all its feed."""
        return self._fed_index >= index and self.applied_offset >= self._fed_offset

    def poll_offset(self) -> None:
        """Ask the engine how far it has applied the replication stream. The answer arrives later in
        `on_offset`. This may be called in any state, for example for a status request."""
        # A booting engine does not answer, and only one request may be outstanding.
        if self._feeding and not self._polling and self.engine is not None:
            self._polling = True
            self.engine.ask_offset()

    def on_offset(self, offset: Offset) -> None:
        if self.serving in (Serving.PRIMARY, Serving.BOOTING, Serving.DEMOTING):
            self._polling = False
            return
        if self._feeding:
            self.applied_offset = offset
            if self.filled_from is not None and offset >= self.filled_from.offset:
                self.last_loaded = self.filled_from
        self._maybe_finish_rebuild()
        self._maybe_promote()  # `_polling` is still set, so the next poll comes from the timer below
        self._polling = False
        rebuilding = self.serving is Serving.REBUILDING and self._rebuild_index is not None
        if rebuilding or (self.serving is Serving.PROMOTING and not self._promote_sent):
            self._host.call_later(OFFSET_POLL_US, self.poll_offset)

    def _maybe_finish_rebuild(self) -> None:
        if self.serving is not Serving.REBUILDING or not self._feeding:
            return
        raft = self.raft
        if self._rebuild_index is None:
            if raft.leader is None or raft.term_at(raft.commit_index) != raft.term:
                return
            self._rebuild_index = max(raft.leader_commit_index, raft.commit_index)
        if self._rebuild_offset is None and self.stream.index >= self._rebuild_index:
            self._rebuild_offset = self.stream.offset
        if self._rebuild_offset is not None and self.applied_offset >= self._rebuild_offset:
            self.filled_from = None
            self._enter(Serving.REPLICA)

    # -- from the engine -------------------------------------------------------------------------------

    def on_booted(self, version: str, command_table: object) -> None:
        self.engine_version = version
        self.command_table = command_table
        self._major_minor = major_minor_of(version)
        self._label_stream()

    def mark_modules_in_stream(self) -> None:
        """Mark all later entries of this node as possibly holding the commands of modules."""
        if not self._has_modules:
            self._has_modules = True
            self.raft.reclaim_log()  # the C extension has a copy of the label
            self._label_stream()

    def _label_stream(self) -> None:
        label = selecting(self._major_minor) if self._has_databases else self._major_minor
        self.batcher.major_minor = with_modules(label) if self._has_modules else label

    def on_effects(self, data: bytes) -> None:
        if self.serving is Serving.PRIMARY and self._leader_term is not None:
            self.gate.on_effects(data)
            self.batcher.on_effects(data, self._leader_term)

    def hand_off_stream(self, is_clean: Callable[[bytes, Offset], bool]) -> StreamEnd | None:
        """Give the unproposed replication data to the C extension, so that the extension can take over the
        Raft log.

        Returns that data for the caller to pass on. Returns None if the takeover is impossible now: this node
        is not primary, is draining commands, has queued replies, or has too much unproposed data.

        Python stops tracking uncommitted keys until `resume_stream` is called. Meanwhile, reads ask the
        callback `is_clean(key, offset)`, which must return whether all changes to `key` before `offset` are
        committed.
        """
        if not self._allows_handoff or len(self.gate) or not self.batcher.can_hand_off:
            return None
        self.gate.is_clean = is_clean
        return self.batcher.hand_off()

    @property
    def _allows_handoff(self) -> bool:
        """Whether the C extension may replicate the engine's effects. Code that makes this false must
        first take the log back from C."""
        is_held = self.draining_to is not None or self._paused_boundaries is not None
        return self.serving is Serving.PRIMARY and not is_held

    def resume_stream(self, end: StreamEnd) -> None:
        """Resume proposing log entries in Python after the C extension has stopped managing the Raft log.
        `end` holds the replication data that is not proposed yet. Also rebuilds the record of which keys have
        uncommitted changes."""
        raft = self.raft
        uncommitted = raft.entries(Index(self.stream.index + 1), raft.last_index, 1 << 62)
        uncommitted = [entry for entry in uncommitted if entry.kind is EntryKind.EFFECTS]
        ends = [(entry.index, entry.term, decode_header(entry.payload)[2]) for entry in uncommitted]
        self.batcher.resume(end, ends)
        self.gate.forget_effects()
        for entry in uncommitted:
            self.gate.on_effects(entry.payload[HEADER_BYTES:])
        self.gate.on_effects(end.effects)
        if self.ledger.cut < self.batcher.tapped:
            self._on_cut_wanted()

    def on_boundary(self, offset: Offset, *, is_awaited: bool) -> None:
        """Record that a complete command ends at `offset` of the replication stream, so that a log entry may
        end there.

        `is_awaited` is True if client replies are waiting for this offset to commit. While the C extension
        manages the Raft log, it finds the ends of commands itself. It is then notified only of awaited
        offsets, so that it wakes Python when they commit.
        """
        if self.serving is not Serving.PRIMARY or self._leader_term is None:
            return
        cut = self.ledger.on_boundary(offset)
        if cut < offset:
            self._on_cut_wanted()
        self._use_cut(cut)
        if self.batcher.is_handed_off and is_awaited and offset > self.gate.committed:
            self._host.on_native_boundary(offset)

    def on_cut(self) -> None:
        """Let an entry end at the ledger's newest cut."""
        self._use_cut(self.ledger.cut)

    def _use_cut(self, cut: Offset) -> None:
        wanted = self._wanted_end
        if wanted is not None and cut >= wanted:
            self._wanted_end = None
            self._release_lanes()
            if self.ledger.may_span(wanted):
                assert self._on_spanned is not None
                self._host.call_later(0, self._on_spanned)
            else:
                for end in [*(one for one in self._paused_boundaries or () if one < wanted), wanted]:
                    self._allow_entry_end(end)
        if self._paused_boundaries is None:
            self._allow_entry_end(cut)
        else:
            self._paused_boundaries.append(cut)

    def _allow_entry_end(self, offset: Offset) -> None:
        is_leading = self.serving is Serving.PRIMARY and not self.batcher.is_handed_off
        if is_leading and self._leader_term is not None:
            self.batcher.on_boundary(offset, self._leader_term)

    def _scan_effects(self) -> None:
        if self.serving is Serving.PRIMARY and self._leader_term is not None:
            self.batcher.scan(self._leader_term)
            self._check_oversized()

    def _check_oversized(self) -> None:
        """Restart the engine if a script, a transaction or an expiry wrote too much data for one log entry. A
        restart is the only way to undo those writes.

        The restart waits until all earlier entries have committed, so that their clients get replies. If the
        cause may be an expiry, this node keeps its leadership and deletes the expired data in small entries.
        """
        if self.batcher.oversized and not self.batcher.inflight:
            self._log.error("effects_too_large", bytes=self.batcher.tapped - self.batcher.proposed)
            cause = describe_oversized(self.batcher.entry_bytes_max())
            self.lost_because = f"{cause}: it was undone, and so may this write have been"
            self.undone_error = Err(f"{cause}. It was undone, and this command had no effect").resp()
            self.undone_from, undone = self.batcher.proposed, self.batcher.take_oversized()
            if self.batcher.may_be_expiry:
                assert self.engine is not None
                self.restart_engine(backs_off=False)
                self._cleanup = ExpiryCleanup(self.engine, undone, self._on_cleanup_step)
            else:
                self._replace_engine()
            self.undone_from = None

    def _propose(self, payload: bytes) -> Index | None:
        """Propose a Raft entry with replicated commands and return its index. Returns None if this node no
        longer leads in the same term, is transferring leadership, or may not write now."""
        if not self._may_propose:
            return None
        self._propose_records(decode_header(payload)[2])
        index = self.raft.propose(EntryKind.EFFECTS, payload)
        self._host.touch()
        return index

    @property
    def _may_propose(self) -> bool:
        raft = self.raft
        leads = raft.is_leader and raft.term == self._leader_term and raft.transferring_to is None
        return leads and self._may_write()

    def _propose_records(self, end: Offset) -> None:
        """Propose the completion records that must precede an entry that ends at the offset `end`."""
        if self.ledger.unlogged_bytes and (records := self.ledger.take_records(end)):
            for part in split_records(records, may_split=self._may_split_records()):
                self.raft.propose(EntryKind.RECORD, Envelope(TAG, part).encode())

    def propose_idle_records(self) -> None:
        """Propose the completion records of commands without effects, which no entry has followed."""
        self.raft.reclaim_log()
        if self.serving is Serving.PRIMARY and self._may_propose:
            self._propose_records(self.batcher.proposed)
            self._host.touch()

    def on_tap_lost(self) -> None:
        """Restart the engine because the connection that carries its replication stream was lost. The engine
        may hold writes that never reached the Raft log."""
        self._log.warning("tap_lost")
        self._replace_engine()

    def on_died(self, reason: str) -> None:
        self._log.warning("engine_died", reason=reason)
        self._replace_engine()

    def _check_engine_version(self, major_minor: bytes) -> bool:
        """Check that the local engine can apply replication data of engine version `major_minor`, and stop it
        if not.

        Returns True if the engine is compatible. Otherwise also marks the engine as outdated and returns
        False.
        """
        if can_apply(self._major_minor, major_minor):
            return True
        self._log.error("engine_too_old", engine=self.engine_version, stream=major_minor_text(major_minor))
        self.stop_engine(
            f"is too old: it is {self.engine_version}, and {major_minor_text(major_minor)} wrote the log"
        )
        return False

    def stop_engine(self, reason: str) -> None:
        """Take the engine out of service until the node restarts or `resume_engine` is called, because it
        cannot apply the log."""
        self.outdated = reason
        if self.engine is not None:
            self._end_engine()

    def resume_engine(self) -> None:
        """Start the engine that `stop_engine` has taken out of service."""
        self.outdated = ""
        self.start()

    def restart_engine(self, *, backs_off: bool = True) -> None:
        assert self.engine is not None
        self._end_engine()
        self.is_backing_off = backs_off
        self._host.call_later(REBOOT_BACKOFF_US if backs_off else ENGINE_RESTART_DELAY_US, self.start)

    def _replace_engine(self) -> None:
        """Restart a failed engine, and transfer leadership if this node leads. The shard's only engine
        restarts without a backoff, because the shard is down meanwhile, unless it is in a crash loop."""
        now_us = self._clock.now_us()
        is_only_engine = self.leader_transfer.journals.issuperset(self.raft.peers)
        self.restart_engine(backs_off=not is_only_engine or now_us < self._crash_loop_until_us)
        self._crash_loop_until_us = now_us + CRASH_LOOP_US
        if self._leader_term is not None:
            self._hand_over(None)

    def _end_engine(self) -> None:
        assert self.engine is not None
        self.raft.reclaim_log()
        if self.serving is Serving.PRIMARY:
            self._left_index = self.raft.last_index
        self._end_cleanup()
        self.engine.kill()
        self._feeding = self._promote_sent = self._polling = False
        self._transferring = False
        self.draining_to = None
        self._demoted_at = None
        self._own_tail.clear()
        self.gate.abandon()
        self._enter(Serving.BOOTING)
        self.leader_transfer.next_us = self._clock.now_us() + RETRY_US
