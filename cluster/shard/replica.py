"""One shard's replica on one node: a Raft member joined to an engine.

It owns the answer to "may this node serve?", which is more than "is it the Raft leader?":

* **replica**: the engine is fed committed effects only.
* **promoting**: elected. The no-op of the new term commits, everything in the log is applied to the own
  engine, then the engine is promoted and the tap opened at exactly the committed offset.
* **primary**: the engine executes, the tap's effects are cut into entries, replies wait in the gate.
* **demoting**: leadership is lost. Lanes are closed, each waiting write is in doubt. The engine says at which
  offset it stands; if the committed log turns out to contain exactly what it executed, it is fed on from
  there. Otherwise it holds effects that never happened: it is emptied and rebuilt from the log. Nothing is
  served meanwhile.
* **rebuilding**: the engine is being fed the log and has not reached what is known to be committed. Known
  means: a leader has committed an entry of its own term, and has told how far. Before that a restarted node,
  or a whole cluster, knows of no commit at all, and an empty engine would look up to date.
* **journal**: no engine here (a member that only remembers). If it must lead, because it alone has the
  newest log, it brings a member with an engine up to date and hands over.

Rules that are kept here:
1. The engine is fed committed bytes only, each once, in order.
2. Commands reach the engine only in `PRIMARY` (or, read-only, in `REPLICA`).
3. Nothing is proposed but what the tap delivered in this very term of service.
4. An engine that executed anything uncommitted is never fed on; the decision is by (index, term), not by
   offset.
5. An engine is fed nothing that a newer one wrote (engine_version.py): it is taken out of service until the
   node starts with another.

A rebuild begins with the newest snapshot, or with nothing while there is none (`start_from`).

The file is long because Raft, the engine and the operator can each end any of these states: all of it has to
be seen together.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import assert_never

from azimuth.cluster.engine.protocol import Engine
from azimuth.cluster.errors import NotLeader
from azimuth.cluster.raft import RaftNode
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.batcher import ENTRY_BYTES_MAX, EffectBatcher, StreamEnd
from azimuth.cluster.shard.engine_version import (
    UNKNOWN,
    can_apply,
    major_minor_of,
    major_minor_text,
    selecting,
)
from azimuth.cluster.shard.gate import ReplyGate
from azimuth.cluster.shard.leader_transfer import RETRY_US, LeaderTransfer
from azimuth.cluster.shard.replica_host import TRANSITIONS, ReplicaHost, Serving
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX, Snapshot
from azimuth.cluster.shard.stream import (
    HEADER_BYTES,
    CommittedStream,
    check_passable,
    decode_header,
    major_minor_in,
)
from azimuth.cluster.shard.uncommitted import KeysOf
from azimuth.cluster.types import Clock, Index, Log, NodeId, Offset, Term

FEED_CHUNK_BYTES = 1 << 20
OFFSET_POLL_US = 1_000
ENTRY_HOLD_US = 1_500
SCAN_PAUSE_US = 100
REBOOT_BACKOFF_US = 500_000
DRAIN_LIMIT_US = 2_000_000
DRAIN_POLL_US = 500
STUCK_US = 1_000_000  # an engine that has applied nothing for so long, though it should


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
        journals: frozenset[NodeId] = frozenset(),
        start: Snapshot | None = None,
        has_databases: bool = False,
    ) -> None:
        """`keys_of`: see `UncommittedKeys`. `journals`: members without an engine. `start`: everything up to
        there is in this snapshot, and Raft hands out what follows. `has_databases`: clients may select others
        than 0."""
        self.raft = raft
        self.engine = engine
        self.stream = CommittedStream(None if start is None else start.point)
        self._snapshot = start
        self.filled_from: Snapshot | None = None  # what the engine was given, until it serves
        self.leader_transfer = LeaderTransfer(raft, journals, host.is_loading, clock, log)
        self.gate = ReplyGate(clock, raft, keys_of, use_lease=use_lease)
        self.batcher = EffectBatcher(
            self._propose,
            hold=self._hold_entry,
            hand_off=lambda: host.maybe_hand_off(),
            request_scan=lambda: host.call_later(SCAN_PAUSE_US, self._scan_effects),
        )
        self.serving = Serving.BOOTING if engine is not None else Serving.JOURNAL
        self.serving_since_us = clock.now_us()
        self.engine_version = ""
        self.lost_because = ""  # why our clients are about to lose their connections, if it is one of them
        self.undone_from: Offset | None = None  # set while lanes close: no effect from there on was proposed
        self.outdated = ""  # rule 5, and why: there is no engine any more
        self.command_table: object = None
        self.applied_offset = Offset(0)  # what the engine is known to hold
        self.draining_to: NodeId | None = None  # the node that is to serve next; it may be this one
        self._when_drained: Callable[[], bool] = lambda: False
        self._major_minor = UNKNOWN  # of the engine
        self._has_databases = has_databases
        self._host = host
        self._clock = clock
        self._log = log
        self._feeding = False  # the feed is open and in step with `_fed_index`
        self._fed_index = Index(0)  # last committed entry handed to the feed
        self._rebuild_index: Index | None = None  # known committed when the feed began; None: not known yet
        self._rebuild_offset: Offset | None = None  # serve when this much is applied; None: not known yet
        self._polling = False
        self._promote_sent = False
        self._drain_deadline_us = 0
        self._moved_offset = Offset(0)  # how far the engine was last seen to come
        self._moved_us = 0  # and when
        self._leader_term: Term | None = None  # the term we lead, None while we don't
        # Effects that this engine executed as primary and that were not committed when it stepped down:
        # (index, term, end).
        self._own_tail: list[tuple[Index, Term, Offset]] = []
        self._left_index = Index(0)  # the end of the log when an engine of this term ended as primary
        self._stepped_down_at = Offset(0)  # committed when it stepped down: up to here its effects are clean
        self._demoted_at: Offset | None = None  # where the demoted engine stands, until its fate is decided
        self._fed_offset = Offset(0)  # end of what was handed to the feed
        self._transferring = False

    # -- life ------------------------------------------------------------------------------------------

    def start(self) -> None:
        if self.engine is not None:
            self.engine.boot()

    def stop(self) -> None:
        if self.engine is not None:
            self.engine.kill()

    @property
    def commit_offset(self) -> Offset:
        return self.stream.offset

    @property
    def loads(self) -> bool:
        """The engine starts, or is being filled."""
        return self.serving in (Serving.BOOTING, Serving.REBUILDING)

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
        """Newly committed entries, in order. StreamDiverged stops the node."""
        for entry in entries:
            match entry.kind:
                case EntryKind.EFFECTS:
                    self.stream.extend(entry.index, entry.payload)
                    if self.serving is Serving.PRIMARY:
                        self._host.on_own_effects(entry.payload)
                case EntryKind.NOOP | EntryKind.MEMBERSHIP | EntryKind.CONTROL | EntryKind.SLOTS:
                    self.stream.skip(entry.index)
                case EntryKind.PIECE:
                    self.stream.skip(entry.index, is_piece=True)
                case EntryKind.LOAD:
                    raise AssertionError("the node begins anew there")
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
        if self._leader_term is not None and (self.engine is None or self.outdated):
            # It is known which member answers, and no engine will come.
            self.leader_transfer.next_us = self._clock.now_us()

    @property
    def waiting_bytes(self) -> int:
        """Of replies that wait for a commit, and of effects that have none yet."""
        if self.serving is not Serving.PRIMARY:
            return 0
        return self.gate.parked_bytes + self.batcher.tapped - self.stream.offset

    @property
    def awaits_progress(self) -> bool:
        """`on_progress` may have an effect."""
        return len(self.gate) > 0 or self.draining_to is not None

    def on_progress(self) -> None:
        """A follower answered or time passed: leadership may be proven now."""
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
                )  # refused during a transfer that came to nothing
                self._check_oversized()
            else:
                self._maybe_hand_over()
        if self.draining_to is not None:
            gave_up = self._transferring and self.raft.is_leader and self.raft.transferring_to is None
            late = not self._transferring and self._clock.now_us() > self._drain_deadline_us
            if gave_up or late:  # a successor that has been told may be elected: let Raft give up first
                self._log.warning("drain_gave_up", parked=len(self.gate))
                self._end_drain()

    def on_elected(self, term: Term) -> None:
        self._leader_term = term
        self._left_index = Index(0)
        self._moved_us = self._clock.now_us()
        self.leader_transfer.on_elected()
        if self.serving is Serving.REPLICA:
            self._enter(Serving.PROMOTING)
        self._maybe_promote()

    def on_step_down(self) -> None:
        """Leadership is gone. Each waiting write is in doubt; the engine may not execute for any client."""
        self._leader_term = None
        self.draining_to = None
        if self.serving is Serving.PRIMARY or (self.serving is Serving.PROMOTING and self._promote_sent):
            self._demote()
        elif self.serving is Serving.PROMOTING:
            self._enter(Serving.REPLICA)
            self._pump_feed()

    # -- taking over -----------------------------------------------------------------------------------

    def _maybe_promote(self) -> None:
        """Elected, and everything that other engines left in the log committed and applied, our own last one
        included: promote the engine, once. What it then answers waits at the gate for the no-op of this
        term."""
        if self._leader_term is None or self.engine is None:
            return
        if self.serving is Serving.REPLICA:
            self._enter(Serving.PROMOTING)
        if self.serving is not Serving.PROMOTING or self._promote_sent:
            return
        raft = self.raft
        if not raft.inherited_committed or raft.commit_index < self._left_index:
            return
        if self._has_databases and raft.term_at(raft.commit_index) != self._leader_term:
            # A promoted engine forgets which database the stream has selected, and relies on the next primary
            # to say so. Before our no-op is committed, more effects of the last one may follow instead.
            return
        if self.stream.index != raft.commit_index or self._fed_index != self.stream.index:
            return
        if self.applied_offset == self.stream.offset:
            self._promote_sent = True
            self.engine.promote()
        else:
            self.poll_offset()

    def on_promoted(self, offset: Offset) -> None:
        assert self._promote_sent, "an engine promoted itself"
        if self._demoted_at is not None or self.serving is not Serving.PROMOTING:
            return  # leadership was lost meanwhile; the demotion is under way
        assert offset == self.stream.offset, f"promoted at {offset}, committed {self.stream.offset}"
        assert self._leader_term is not None
        self._feeding = False
        self.leader_transfer.on_served()
        self._own_tail.clear()
        self.batcher.reset(offset, self.stream.crc)
        self.gate.reset(offset)
        self._enter(Serving.PRIMARY)

    def _maybe_hand_over(self) -> None:
        """Leading without an engine that can serve: let a member lead that can, if there is one."""
        now_us = self._clock.now_us()
        may_yet_serve = self.serving is Serving.PROMOTING and not self._is_stuck(now_us)
        if may_yet_serve or now_us < self.leader_transfer.next_us:
            return
        self.leader_transfer.next_us = now_us + RETRY_US
        if self.raft.term_at(self.raft.commit_index) == self._leader_term:
            self._hand_over(None)  # else disks are slow; they would be for others, too

    def _is_stuck(self, now_us: int) -> bool:
        """A client's script keeps it busy, say. It may take half a minute until it is given up."""
        if self.applied_offset != self._moved_offset:
            self._moved_offset, self._moved_us = self.applied_offset, now_us
        return now_us - self._moved_us >= STUCK_US

    def _hand_over(self, to: NodeId | None) -> bool:
        will_serve = self.engine is not None and not self.outdated
        if not self.leader_transfer.hand_over(to, will_serve=will_serve, loads=self.loads):
            return False
        self._host.touch()
        return True

    # -- a planned failover ----------------------------------------------------------------------------

    def drain_and_transfer(self, to: NodeId) -> None:
        """Planned failover: hold new commands back, let everything executed commit, then hand over.

        Raises ValueError with a clear text when this node is not a serving primary."""
        if self.serving is not Serving.PRIMARY:
            raise ValueError("this node is not the shard's primary")
        if self.draining_to is not None:
            raise ValueError("a failover is under way already")
        self._log.info("failover_started", to=to)
        self.drain(to, partial(self._hand_over, to))

    def drain(self, to: NodeId, then: Callable[[], bool]) -> None:
        """Of a primary that does not drain yet. `then` is called once no command is under way, if that is
        soon. It says whether a transfer has begun."""
        self.raft.reclaim_log()
        self.draining_to, self._when_drained = to, then
        self._drain_deadline_us = self._clock.now_us() + DRAIN_LIMIT_US
        self._host.on_serving_changed(self.serving)
        self._follow_drain()

    def extend_drain(self) -> None:
        """Restart the timeout of the drain, which is making progress."""
        self._drain_deadline_us = self._clock.now_us() + DRAIN_LIMIT_US

    def _follow_drain(self) -> None:
        """Writes stand still, and no event tells when the last reply has left: a tick would be late."""
        self._end_hold()
        self._maybe_finish_drain()
        if self.draining_to is not None and not self._transferring:
            self._host.call_later(DRAIN_POLL_US, self._follow_drain)

    def _maybe_finish_drain(self) -> None:
        if self.draining_to is None or len(self.gate) or not self.batcher.idle or self._host.lanes_busy():
            return
        if self.raft.commit_index != self.raft.last_index or self._transferring:
            return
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
        # Before on_promoted nothing was executed for anyone, and the cutter still holds an older service.
        self._own_tail = list(self.batcher.inflight) if self.serving is Serving.PRIMARY else []
        self._stepped_down_at = self.stream.offset
        self._promote_sent = False
        self._feeding = False
        self._demoted_at = None
        self.gate.abandon()
        self._enter(Serving.DEMOTING)
        self.engine.demote()

    def _decide_demotion(self) -> None:
        """Is what the engine executed exactly a prefix of the committed stream? (rule 4)"""
        offset = self._demoted_at
        assert offset is not None and self.engine is not None
        covering = next((entry for entry in self._own_tail if entry[2] >= offset), None)
        if offset <= self._stepped_down_at:
            clean = True
        elif covering is None or covering[2] != offset:
            clean = False  # it executed effects that were never even proposed
        elif covering[0] < self.raft.first_index:
            clean = False  # it is no longer known
        elif self.stream.index < covering[0]:
            if self.raft.last_index >= covering[0] and self.raft.term_at(covering[0]) == covering[1]:
                return  # the entry is still in our log: its fate is not known yet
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
            return  # it is on its way to primary: REPLICAOF NO ONE follows on another connection
        if self.serving is Serving.DEMOTING and offset is not None:
            self._demoted_at = offset
            self._decide_demotion()
        elif (
            offset is None
            or self.serving in (Serving.BOOTING, Serving.DEMOTING)
            or offset > self.stream.offset
        ):
            # A fresh engine, or one that holds what we cannot vouch for.
            self._restart_feed()
        else:
            self._continue_feed(offset)

    def start_from(self, snapshot: Snapshot | None) -> None:
        """From now on an engine that has to be filled anew begins with this, which covers what was
        committed. None: with the beginning of the log, which is there."""
        assert snapshot is None or snapshot.index <= self.stream.index, "a snapshot of what is not committed"
        self._snapshot = snapshot

    def _restart_feed(self) -> None:
        assert self.engine is not None
        snapshot = self.filled_from = self._snapshot
        if snapshot is not None and not self._understands(major_minor_of(snapshot.engine_version)):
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
        if index is None:  # before what the log still holds
            self._restart_feed()
            return
        self.engine.feed_continue(offset)
        self._resume_feed_after(index, offset)

    def _resume_feed_after(self, index: Index, offset: Offset) -> None:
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
        """Feed committed entries until the engine's buffer is full or all are fed."""
        engine = self.engine
        if engine is None or not self._feeding:
            return
        if self._fed_index < self.raft.first_index - 1:
            # It took nothing for as long as two snapshots took. The newest has what the log has not any more.
            self._log.warning("engine_left_behind", fed_index=self._fed_index)
            self._replace_engine()
            return
        while self._fed_index < self.stream.index and not engine.feed_full_up():
            entries = self.raft.entries(Index(self._fed_index + 1), self.stream.index, FEED_CHUNK_BYTES)
            effects: list[bytes] = []
            for entry in entries:
                check_passable(entry)
                if entry.kind is EntryKind.EFFECTS:
                    major_minor = major_minor_in(entry.payload)
                    if major_minor != self._major_minor and not self._understands(major_minor):
                        return
                    effects.append(self._next_effects(entry.payload))
                self._fed_index = entry.index
            if effects:
                engine.feed(b"".join(effects))

    def _next_effects(self, payload: bytes) -> bytes:
        """What an entry adds to all that was fed."""
        start = int.from_bytes(payload[8:16], "little")
        skip = self._fed_offset - start  # > 0 when the engine resumed in the middle of an entry
        assert skip >= 0, "the feed would leave a gap"
        data = payload[HEADER_BYTES + skip :]
        self._fed_offset = Offset(self._fed_offset + len(data))
        return data

    # -- the engine's offset ---------------------------------------------------------------------------

    def poll_offset(self) -> None:
        """Learn how far the engine is; also for a status request, at any time."""
        # An engine that is still booting answers nothing, and one question at a time waits for its answer.
        if self._feeding and not self._polling and self.engine is not None:
            self._polling = True
            self.engine.ask_offset()

    def on_offset(self, offset: Offset) -> None:
        if self.serving in (Serving.PRIMARY, Serving.BOOTING, Serving.DEMOTING):
            self._polling = False
            return
        if self._feeding:
            self.applied_offset = offset
        self._maybe_finish_rebuild()
        self._maybe_promote()  # still polling for it: the next question is asked a moment later, see below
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
        self.batcher.major_minor = selecting(self._major_minor) if self._has_databases else self._major_minor

    def on_effects(self, data: bytes) -> None:
        if self.serving is Serving.PRIMARY and self._leader_term is not None:
            self.gate.on_effects(data)
            self.batcher.on_effects(data, self._leader_term)

    def hand_off_stream(self, is_clean: Callable[[bytes, Offset], bool]) -> StreamEnd | None:
        """Of a primary that nothing special is asked of; until `resume_stream`. `is_clean`: the borrower that
        has the effects tells, as `UncommittedKeys` does."""
        if self.serving is not Serving.PRIMARY or self.draining_to is not None or len(self.gate):
            return None
        if not self.batcher.can_hand_off:
            return None
        self.gate.is_clean = is_clean
        return self.batcher.hand_off()

    def resume_stream(self, end: StreamEnd) -> None:
        raft = self.raft
        uncommitted = raft.entries(Index(self.stream.index + 1), raft.last_index, 1 << 62)
        ends = [(entry.index, entry.term, decode_header(entry.payload)[2]) for entry in uncommitted]
        self.batcher.resume(end, ends)
        self.gate.forget_effects()
        for entry in uncommitted:
            self.gate.on_effects(entry.payload[HEADER_BYTES:])
        self.gate.on_effects(end.effects)

    def on_boundary(self, offset: Offset, *, is_awaited: bool) -> None:
        """A lane learned that whole commands end at `offset`. `is_awaited`: replies wait for them. The part
        that has borrowed the log knows the offset, but not that."""
        if self.serving is Serving.PRIMARY and self._leader_term is not None:
            if self.batcher.is_handed_off:
                if is_awaited and offset > self.gate.committed:
                    self._host.on_native_boundary(offset)
                return
            self.batcher.on_boundary(offset, self._leader_term)

    def _scan_effects(self) -> None:
        if self.serving is Serving.PRIMARY and self._leader_term is not None:
            self.batcher.scan(self._leader_term)
            self._check_oversized()

    def _check_oversized(self) -> None:
        """Replace the engine if a script or transaction wrote more than one entry can carry.

        That is the only way to undo it. Earlier entries commit first, so that their clients get replies.
        """
        if self.batcher.oversized and not self.batcher.inflight:
            self._log.error("effects_too_large", bytes=self.batcher.tapped - self.batcher.proposed)
            megabytes = ENTRY_BYTES_MAX >> 20
            self.lost_because = (
                f"A script or transaction changed more than {megabytes} MB at once, more than the log can "
                "carry: it was undone, and so may this write have been"
            )
            self.undone_from = self.batcher.proposed
            self._replace_engine()
            self.undone_from = None

    def _propose(self, payload: bytes) -> Index | None:
        """None when this term of service is over, or a transfer is under way, and Raft says so first (rule
        3)."""
        if not self.raft.is_leader or self.raft.term != self._leader_term:
            return None
        try:
            index = self.raft.propose(EntryKind.EFFECTS, payload)
        except NotLeader:
            return None
        self._host.touch()
        return index

    def _hold_entry(self) -> None:
        self._host.call_later(ENTRY_HOLD_US, self._end_hold)

    def _end_hold(self) -> None:
        if self.serving is Serving.PRIMARY and self._leader_term is not None:
            self.batcher.flush(self._leader_term)

    def on_tap_lost(self) -> None:
        """Effects may be missing: this engine is not primary any more, and dirty."""
        self._log.warning("tap_lost")
        self._replace_engine()

    def on_died(self, reason: str) -> None:
        self._log.warning("engine_died", reason=reason)
        self._replace_engine()

    def _understands(self, major_minor: bytes) -> bool:
        """Rule 5. If not, the engine is gone afterwards."""
        if can_apply(self._major_minor, major_minor):
            return True
        self._log.error("engine_too_old", engine=self.engine_version, stream=major_minor_text(major_minor))
        self.outdated = (
            f"is too old: it is {self.engine_version}, and {major_minor_text(major_minor)} wrote the log"
        )
        self._end_engine()
        return False

    def restart_engine(self) -> None:
        assert self.engine is not None
        self._end_engine()
        self._host.call_later(REBOOT_BACKOFF_US, self.engine.boot)

    def _replace_engine(self) -> None:
        self.restart_engine()
        if self._leader_term is not None:
            self._hand_over(None)

    def _end_engine(self) -> None:
        assert self.engine is not None
        self.raft.reclaim_log()
        if self.serving is Serving.PRIMARY:
            self._left_index = self.raft.last_index
        self.engine.kill()
        self._feeding = self._promote_sent = self._polling = False
        self._transferring = False
        self.draining_to = None
        self._demoted_at = None
        self._own_tail.clear()
        self.gate.abandon()
        self._enter(Serving.BOOTING)
        self.leader_transfer.next_us = self._clock.now_us() + RETRY_US
