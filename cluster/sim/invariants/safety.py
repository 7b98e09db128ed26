"""The safety invariants. `Safety` checks them from outside the nodes, and remembers more than any node does.

Checked after every event of a node, in the order of the Raft paper's figure 3.2 and then ours:

1. **Election safety**: a term has one leader, and a quorum voted for it; a vote is durable before it leaves,
   and never changes.
2. **Log matching**: entries of equal index and term are equal, and so are their predecessors.
3. **Leader completeness**: a new leader has everything that was committed in earlier terms. Hence what is
   committed is on so many disks that no member without it could win a vote held now (figure 8 of the paper).
4. **State-machine safety**: what is committed at an index is committed there for ever, on every node.
5. **Durability**: what is committed is on the disks of a quorum from then on; what a leader believes to be on
   a member's disk is there; what a node was told is durable is there after any crash (`on_recovered`), and
   what recovery cut off is gone, so that no later one can take it for the log.
6. **Commit is monotone**: in one life commit_index never falls and never passes the end of the log.
7. **Leases are disjoint**: no lease is valid beside a newer leader, nor before its holder knows what is
   committed, nor once it has told another to campaign. A member that has promised to wait for a leader
   supports no other candidate.
8. **No reply before commit, no read of uncommitted data**: when a reply leaves a node, every value it shows
   or acknowledges is in an entry that is committed (values are unique, so they can be looked up).
9. **A demoted engine serves nothing**: a node that is neither primary nor replica has no lane to its engine.
10. **One primary that can answer**: two nodes of a shard never both serve with a valid lease. No node answers
    a command that came when a newer leader had been elected.
11. **A replica is not behind its own start**: when it begins to serve, it has been told what is committed by
    a leader no older than the newest that it knew of when its engine began to be filled.
12. **A snapshot in reserve**: the log that is kept continues two snapshots, since one of them may rot; or
    one, where the disk has no room for another.
13. **All or nothing**: a committed entry holds whole commands and whole transactions.
14. **Once**: an engine that is fed never holds more than was committed.
15. to 17. are about slots that move: slot_owners.py.
18. **A definite error is definite**: no committed entry holds a value of an operation that failed. This is
    checked at the end, and also finds a write that was overwritten before any client read it.

The raft core's own invariants are checked whenever an index, the term or the role has moved, and now and then
otherwise; its window of entries now and then.
"""

import re
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from azimuth.cluster.errors import WalCorrupt
from azimuth.cluster.front.session.host import Route
from azimuth.cluster.raft import Quorum, RaftNode, Role, invariants
from azimuth.cluster.raft.messages import Entry, EntryKind, HardState, Membership, TimeoutNow, VoteResponse
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.snapshot.bulk_load import decode_load
from azimuth.cluster.shard.snapshot.store import KEPT
from azimuth.cluster.shard.snapshot.transfer import GIVE_UP_US
from azimuth.cluster.shard.stream import HEADER_BYTES
from azimuth.cluster.sim.invariants.slot_owners import SlotOwners
from azimuth.cluster.sim.kernel.environment import Environment
from azimuth.cluster.sim.machine.process import Machine, SimProcess, Watcher
from azimuth.cluster.sim.model.parser import cut_whole
from azimuth.cluster.sim.workloads.history import Op, Violation
from azimuth.cluster.types import Index, NodeId, Offset, ShardId, Term
from azimuth.cluster.wal.writer import Written

NO_TERM, NO_INDEX = Term(0), Index(0)
NO_STATE = HardState(NO_TERM, None)
VALUE = re.compile(rb"v[0-9]+(?![0-9])")
UNCOMMITTED_REPLY = "uncommitted_reply"
UNPROVEN_REPLY = "unproven_reply"
EXECUTED_FAILURE = "executed_failure"
TWO_OWNERS = "two_owners"
ROLES_CHECK_EVERY = 16  # events in which no index moved
WINDOW_CHECK_EVERY = 512


@dataclass(slots=True)
class _View:
    """What was last seen of one life of one node."""

    term: Term = NO_TERM
    role: Role = Role.FOLLOWER
    commit_index: Index = NO_INDEX
    serving: Serving | None = None
    filled_since: Term = NO_TERM  # its term when its engine began to be filled


@dataclass(slots=True)
class _Disk:
    """What a node was told is durable: the term of each entry, and term and vote."""

    terms: list[int] = field(default_factory=list)  # of entry i at i - 1
    hard_state: HardState = NO_STATE
    before_last: int = 0  # as many entries are there, surely, without the last batch
    writing_from: int = 1 << 62  # a batch under way may replace entries from here on


@dataclass(slots=True)
class _Shard:
    quorum: Quorum  # by which the newest entry was committed
    nodes: list[NodeId]  # past, present and future voters
    leaders: dict[int, NodeId] = field(default_factory=dict)
    loads: set[int] = field(default_factory=set)  # indexes of committed LOAD entries
    term_max: int = 0  # highest term that had a leader
    elected_us: dict[int, int] = field(
        default_factory=dict
    )  # term -> true time at which its leader was elected
    handed_over: set[int] = field(default_factory=set)  # terms whose leader told another to campaign
    entries: dict[tuple[int, int], tuple[int, int]] = field(default_factory=dict)  # (term before, crc)
    committed: list[int] = field(default_factory=list)  # term of entry i at i - 1
    committed_in: list[int] = field(default_factory=list)  # the term in which it was
    votes: dict[tuple[NodeId, int], NodeId] = field(default_factory=dict)  # (voter, term)
    effects_bytes: int = 0  # of all committed entries
    values: set[bytes] = field(default_factory=set)  # all unique values in committed entries
    arguments: set[bytes] = field(default_factory=set)  # of committed commands, each up to its first colon


class Safety(Watcher):
    """For the `azimuth` subject. AssertionError if anything is broken; the simulation makes a violation of
    it."""

    def __init__(self, sim: Environment, machines: dict[NodeId, Machine], owners: SlotOwners) -> None:
        self._machines = machines
        self._owners = owners
        self._sim = sim
        self._views: dict[NodeId, _View] = {}
        nodes = sim.all_specs
        self._disks: dict[NodeId, _Disk] = {node.id: _Disk() for node in nodes}
        self.shards: dict[ShardId, _Shard] = {}
        for shard in sim.topology.shards:
            voters = frozenset(node.id for node in shard.nodes)
            members = [node.id for node in nodes if node.shard == shard.id]
            self.shards[shard.id] = _Shard(Quorum(Membership(voters=voters)), members)

    # -- disks -----------------------------------------------------------------------------------------

    def on_recovered(self, process: SimProcess) -> None:
        """A life began: its log must hold what earlier lives were told is durable (5)."""
        self._views[process.id] = _View()
        wal = process.wal
        assert wal is not None
        disk = self._disks[process.id]
        told = disk.hard_state
        now = wal.hard_state
        kept = min(len(disk.terms), disk.writing_from - 1)
        forgotten = now.term < told.term or (now.term == told.term and told.vote not in (None, now.vote))
        if process.machine.disk.damaged and (wal.last_index < kept or forgotten):
            # Rot in the last batch that nothing follows looks like a torn tail: one log cannot tell (see the
            # journal's chapter). Within the budget: such a node is taken out for good. But one bit, anywhere
            # before the last batch, is to be noticed by the log itself.
            one_bit = process.machine.disk.flips == process.machine.disk.damages == 1
            is_reset = wal.last_index == wal.first_index - 1
            assert not one_bit or is_reset or wal.last_index >= disk.before_last, (
                f"{process.id}: a bit had flipped in its log, and all behind that was cut off"
            )
            raise WalCorrupt("the last batch was destroyed after it had been synced")
        covered = 0 if wal.snapshot is None else wal.snapshot.index
        assert not forgotten, f"durable term and vote were {told}, after recovery they are {now}"
        shard = self.shards[process.spec.shard]
        if wal.last_index < kept:
            # A snapshot was installed, but not yet acknowledged. What it took away was never committed.
            assert wal.last_index == covered == wal.first_index - 1, (
                f"{kept} entries were durable, {wal.last_index} are left"
            )
            for index in range(covered + 1, min(kept, len(shard.committed)) + 1):
                assert disk.terms[index - 1] != shard.committed[index - 1], f"committed entry {index} is gone"
            kept = wal.last_index
        for index in range(covered + 1, kept + 1):
            assert wal.term(Index(index)) == disk.terms[index - 1], f"durable entry {index} has changed"
        file, end = wal.journal.file, wal.journal.position
        assert process.machine.disk.damaged or not file.read(end, file.size()).strip(b"\0"), (
            f"{process.id}: a part of a torn batch is still behind the end of its log (5)"
        )

    def on_opened(self, process: SimProcess) -> None:
        """Recovery has synced what it found: that is durable now, whether or not it was acknowledged."""
        disk, wal = self._disks[process.id], process.wal
        assert wal is not None
        base = wal.first_index - 1
        before = disk.terms[:base]
        if base and (len(before) < base or before[-1] != wal.term(Index(base))):
            before = self._covered(process, SnapshotMark(Index(base), wal.term(Index(base))))
        disk.terms = before + [wal.term(Index(index)) for index in range(base + 1, wal.last_index + 1)]
        disk.hard_state = wal.hard_state
        disk.before_last = 0  # not known
        disk.writing_from = 1 << 62

    def _covered(self, process: SimProcess, mark: SnapshotMark) -> list[int]:
        """What a snapshot stands for: only what was committed is ever in one (4)."""
        committed = self.shards[process.spec.shard].committed
        assert mark.index <= len(committed), f"{process.id}: a snapshot of entry {mark.index}, not committed"
        assert mark.index == 0 or committed[mark.index - 1] == mark.term, (
            f"{process.id}: a snapshot up to another entry {mark.index} than was committed"
        )
        return committed[: mark.index]

    def on_mark(self, process: SimProcess, mark: SnapshotMark) -> None:
        """The log is told that a snapshot covers everything up to there."""
        self._covered(process, mark)

    def on_compact(self, process: SimProcess, up_to: Index) -> None:
        """The log is to forget everything up to there (12)."""
        snapshots = process.node.inner.snapshots  # type: ignore[union-attr]
        continued = [one.index for one in snapshots.kept if one.index >= up_to]
        # Short of room one is enough, and what was just removed is free by now.
        needs = 4 * snapshots.kept[-1].size + 3 * self._sim.config.segment_bytes
        least = KEPT if process.free_bytes() >= needs else 1
        assert len(continued) >= least, f"{process.id}: a log cut at {up_to} continues snapshots {continued}"

    def on_lost(self, node: NodeId) -> None:
        """Its log is gone, with what it was told is durable; not what it voted."""
        self._disks[node] = _Disk()

    def on_persist(self, process: SimProcess, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """The core hands entries out to be written (2)."""
        if not entries:
            return
        node = self._raft(process)
        shard = self.shards[process.spec.shard]
        before = node.term_at(Index(entries[0].index - 1))
        for entry in entries:
            known = (before, zlib.crc32(entry.payload) ^ entry.kind)
            assert shard.entries.setdefault((entry.index, entry.term), known) == known, (
                f"two entries {entry.index} of term {entry.term}"
            )
            before = entry.term
        disk = self._disks[process.id]
        disk.writing_from = min(disk.writing_from, entries[0].index)

    def on_written(self, process: SimProcess, written: Written) -> None:
        """A node is told that a batch is durable (1, 5)."""
        disk = self._disks[process.id]
        if written.hard_state is not None:
            old, new = disk.hard_state, written.hard_state
            if old.term == new.term:
                # One that lost its memory counts its vote as the leader's.
                assert old.vote in (None, new.vote) or process.machine.recovering, (
                    f"{process.id}: two votes in term {new.term}"
                )
            disk.hard_state = new
            self._check_vote(process, new)
        shard = self.shards[process.spec.shard]
        if written.is_reset:
            assert written.snapshot is not None
            disk.terms = self._covered(process, written.snapshot)
        if written.entries:
            disk.before_last = written.entries[0].index - 1
        elif written.bytes_written:  # otherwise the last batch is still the last
            disk.before_last = 0 if written.is_reset else len(disk.terms)
        for entry in written.entries:
            if entry.index <= len(disk.terms):
                replaced = disk.terms[entry.index - 1]
                del disk.terms[entry.index - 1 :]
                disk.terms.append(entry.term)
                if replaced != entry.term:
                    for index in range(entry.index, len(shard.committed) + 1):
                        self._check_durable(shard, index)
            else:
                assert entry.index == len(disk.terms) + 1, "a gap in the durable log"
                disk.terms.append(entry.term)
        disk.writing_from = 1 << 62
        wal = process.wal
        if wal is not None:
            pending = wal.pending_from()
            if pending is not None:
                disk.writing_from = pending

    def _check_vote(self, process: SimProcess, state: HardState) -> None:
        """A vote is for ever (1), whatever becomes of the disk that held it."""
        if state.vote is None:
            return
        shard = self.shards[process.spec.shard]
        vote = shard.votes.setdefault((process.id, state.term), state.vote)
        as_leader = process.machine.recovering and shard.leaders.get(state.term) == state.vote
        assert vote == state.vote or as_leader, (
            f"{process.id} voted for {vote} and {state.vote} in term {state.term}"
        )

    def on_vote_sent(self, process: SimProcess, to: NodeId, message: VoteResponse) -> None:
        """The candidate counts this vote, whatever happens to the voter (1)."""
        if message.granted and message.pre_vote:
            self._check_leader_stickiness(process, to)
        elif message.granted:
            known = self._disks[process.id].hard_state
            assert (known.term, known.vote) == (message.term, to) or known.term > message.term, (
                f"{process.id} gives {to} a vote in term {message.term}, and its disk says {known}"
            )
            self.shards[process.spec.shard].votes.setdefault((process.id, message.term), to)

    def _check_leader_stickiness(self, process: SimProcess, to: NodeId) -> None:
        """A pre-vote was given a turn ago. A promise to a leader that is older than that is broken (7)."""
        raft = self._raft(process)
        clock = raft.clock
        kept_us = clock.stickiness_us - (clock.stickiness_ticked_us - clock.ticked_us)
        assert not 2 * clock.tick_us < kept_us < clock.stickiness_us, (
            f"{process.id} helps {to} to campaign {kept_us // 1000} ms after it heard from a leader"
        )

    def on_handed_over(self, process: SimProcess, message: TimeoutNow) -> None:
        """An election past all promises may follow at any time: this term has no lease any more (7)."""
        self.shards[process.spec.shard].handed_over.add(message.term)

    def _check_durable(self, shard: _Shard, index: int) -> None:
        term = shard.committed[index - 1]
        has = {}
        for voter in shard.nodes:
            terms = self._disks[voter].terms
            # What a lost disk had still counts: its member does not vote before it has it again.
            lost = self._machines[voter].recovering
            has[voter] = int(
                lost or self._machines[voter].gone or (len(terms) >= index and terms[index - 1] == term)
            )
        assert shard.quorum.value(has) == 1, f"entry {index} is committed but not durable on a quorum"

    def _check_outlives(self, shard: _Shard, index: int) -> None:
        """A member that lacks a committed entry must have an older log than all members that have it (3)."""
        term = shard.committed[index - 1]
        newest = {}
        for voter in shard.nodes:
            terms = self._disks[voter].terms
            newest[voter] = (terms[-1], len(terms)) if terms else (0, 0)
        for voter in sorted(shard.quorum.voters):
            terms, own = self._disks[voter].terms, newest[voter]
            if own < (term, index) or (len(terms) >= index and terms[index - 1] == term):
                continue
            votes = {other: int(newest[other] <= own) for other in shard.nodes}
            assert shard.quorum.value(votes) == 0, (
                f"entry {index} is committed, and {voter} could win without it"
            )

    # -- nodes -----------------------------------------------------------------------------------------

    def _raft(self, process: SimProcess) -> RaftNode:
        node: RaftNode = process.node.raft  # type: ignore[union-attr]  # only azimuth nodes are watched
        return node

    def observer(self, process: SimProcess) -> Callable[[], None]:
        """What looks at this process after every event. Cheap when nothing has changed: it is the hottest
        function of a run."""
        raft = self._raft(process)
        log = raft.log
        replica = process.node.replica  # type: ignore[union-attr]
        view = self._views[process.id]
        view.term = self._disks[process.id].hard_state.term  # a restart forgets what was not durable
        shard = self.shards[process.spec.shard]
        if raft.commit_index in shard.loads:  # it began anew there, and is handed what follows again
            view.commit_index = min(view.commit_index, raft.commit_index)
        last_index, stable_index, commit_index = NO_INDEX, NO_INDEX, NO_INDEX
        events = 0

        def observe() -> None:
            nonlocal last_index, stable_index, commit_index, events
            events += 1
            if (
                log.last_index != last_index
                or log.stable_index != stable_index
                or log.commit_index != commit_index
                or raft.term != view.term
                or raft.role is not view.role
                or not events % ROLES_CHECK_EVERY
            ):
                invariants.check_roles(raft, raft._leadership)
                if raft.term != view.term or raft.role is not view.role:
                    self._on_role(process, raft, view)
                if not events % WINDOW_CHECK_EVERY:
                    raft.check_invariants()
                last_index, stable_index = log.last_index, log.stable_index
                commit_index = log.commit_index
                if commit_index != view.commit_index:
                    self._on_commit(process, raft, view)
                if raft.role is Role.LEADER:
                    self._check_leader(process, raft, shard)
            if raft.term < shard.term_max and raft.role is Role.LEADER:
                assert not raft.lease_valid(process.now_us()), (
                    f"{process.id}: a lease beside a newer leader (7)"
                )
            if replica.serving is not view.serving:
                self._on_serving(process, replica.serving, view)

        return observe

    def _on_role(self, process: SimProcess, raft: RaftNode, view: _View) -> None:
        assert raft.term >= view.term, f"{process.id}: the term went back"
        if raft.role is Role.LEADER and (view.role is not Role.LEADER or view.term != raft.term):
            self._on_leader(process, raft)
        view.term, view.role = raft.term, raft.role

    def _on_leader(self, process: SimProcess, raft: RaftNode) -> None:
        shard = self.shards[process.spec.shard]
        known = shard.leaders.setdefault(raft.term, process.id)
        assert known == process.id, f"term {raft.term} has two leaders, {known} and {process.id} (1)"
        votes = {voter: int(shard.votes.get((voter, raft.term)) == process.id) for voter in shard.nodes}
        assert raft.quorum.value(votes) == 1, (
            f"{process.id} leads term {raft.term} without a quorum's votes (1)"
        )
        shard.elected_us.setdefault(raft.term, self._sim.world.now)
        shard.term_max = max(shard.term_max, raft.term)
        for index in range(len(shard.committed), 0, -1):
            if shard.committed_in[index - 1] < raft.term:
                assert index <= raft.last_index, f"{process.id} leads without committed entry {index} (3)"
                if index < raft.first_index - 1:
                    break  # in a snapshot: `_covered` has seen to that
                assert raft.term_at(Index(index)) == shard.committed[index - 1], (
                    f"{process.id} leads with another entry {index} than was committed (3)"
                )
                break  # by log matching (2) everything before it is equal
        for voter in shard.nodes:
            other = self._machines[voter].process
            if other is not None and other is not process and other.node is not None:
                leader = self._raft(other)
                if leader.term < raft.term and leader.role is Role.LEADER:
                    assert not leader.lease_valid(other.now_us()), (
                        f"{process.id} leads term {raft.term}, {other.id} has a lease of {leader.term} (7)"
                    )

    def _check_leader(self, process: SimProcess, raft: RaftNode, shard: _Shard) -> None:
        """What it believes of the others is true (5), and while its lease must not count it does not (7)."""
        leadership = raft._leadership
        assert leadership is not None, "it leads"
        for peer, progress in leadership.progress.items():
            index, disk = progress.match_index, self._disks[peer]
            # One that follows a newer leader may have cut its log since.
            if index >= raft.first_index and disk.hard_state.term <= raft.term:
                assert self._machines[peer].recovering or (
                    index <= len(disk.terms) and disk.terms[index - 1] == raft.term_at(index)
                ), f"{process.id} believes that {peer} has its entry {index} (5)"
        if raft.commit_index < leadership.noop_index or raft.term in shard.handed_over:
            assert not raft.lease_valid(process.now_us()), f"{process.id}: a lease that proves nothing (7)"

    def _on_commit(self, process: SimProcess, raft: RaftNode, view: _View) -> None:
        commit_index = raft.commit_index
        assert commit_index > view.commit_index, f"{process.id}: commit_index went back (6)"
        assert commit_index <= raft.last_index, f"{process.id}: committed past the end (6)"
        shard = self.shards[process.spec.shard]
        committed = shard.committed
        first = max(view.commit_index + 1, raft.first_index)
        assert first <= len(committed) + 1, f"{process.id}: a snapshot of what was not committed (4)"
        newest = 0  # of those not known to be committed
        for index in range(first, commit_index + 1):
            term = raft.term_at(Index(index))
            if index > len(committed):
                entry = raft.entries(Index(index), Index(index), 1)[0]  # may find that the disk is rotten
                committed.append(term)
                shard.committed_in.append(raft.term)
                if raft.is_leader:
                    shard.quorum = raft.quorum
                self._check_durable(shard, index)
                if entry.kind is EntryKind.EFFECTS:
                    assert _is_whole(entry.payload[HEADER_BYTES:]), (
                        f"entry {index} ends inside a command (13)"
                    )
                    shard.effects_bytes += len(entry.payload) - HEADER_BYTES
                    shard.values.update(VALUE.findall(entry.payload))
                    for argv, _ in cut_whole(entry.payload[HEADER_BYTES:]) or ():
                        shard.arguments.update(word.partition(b":")[0] for word in argv[2:])
                elif entry.kind is EntryKind.LOAD:
                    shard.loads.add(index)
                    shard.effects_bytes += decode_load(entry.payload)[1].size
                elif entry.kind is EntryKind.SLOTS:
                    self._owners.on_committed(process.spec.shard, entry.payload)
                newest = index
            else:
                assert committed[index - 1] == term, f"two entries committed at {index} (4)"
        if newest:
            self._check_outlives(shard, newest)
        view.commit_index = commit_index

    def _on_serving(self, process: SimProcess, serving: Serving, view: _View) -> None:
        raft = self._raft(process)
        if serving is Serving.REBUILDING:
            view.filled_since = raft.term
        elif serving is Serving.REPLICA and view.serving is Serving.REBUILDING:
            known = raft.term_at(process.node.replica.stream.index)  # type: ignore[union-attr]
            assert known >= view.filled_since, (
                f"{process.id} serves what term {known} committed, and knew of term {view.filled_since} (11)"
            )
        view.serving = serving
        node = process.node.inner  # type: ignore[union-attr]
        lanes = node.clients.lanes.open_routes()
        if serving is not Serving.PRIMARY:
            assert Route.PRIMARY not in lanes, f"{process.id}: {serving.value} with a primary's lanes (9)"
        if serving not in (Serving.PRIMARY, Serving.REPLICA, Serving.PROMOTING):
            assert not lanes, f"{process.id}: {serving.value} with lanes to its engine (9)"
        # One that wakes up may believe to be primary for a moment: without a lease it says nothing.
        if serving is Serving.PRIMARY and raft.lease_valid(process.now_us()):
            for voter in self.shards[process.spec.shard].nodes:
                other = self._machines[voter].process
                if other is None or other is process or other.node is None:
                    continue
                if other.node.replica.serving is Serving.PRIMARY:  # type: ignore[attr-defined]
                    assert not self._raft(other).lease_valid(other.now_us()), (
                        f"{process.id} and {other.id} are both primary with a lease (10)"
                    )

    def on_applied(self, process: SimProcess, offset: Offset) -> None:
        """An engine has applied some of what it was fed (14)."""
        committed = self.shards[process.spec.shard].effects_bytes
        assert offset <= committed, (
            f"{process.id}: an engine stands at {offset}, {committed} are committed (14)"
        )

    # -- replies ---------------------------------------------------------------------------------------

    def on_reply(
        self, process: SimProcess, came_us: int, values: Sequence[str], number: int, key: str = ""
    ) -> Violation | None:
        """A primary's reply that shows or acknowledges these values leaves now; the command came at `came_us`
        (8, 10), and was about `key`, if it was about one (15)."""
        node, shard = process.id, self.shards[process.spec.shard]
        if key and not self._owners.may_answer(process.spec.shard, key, came_us):
            return Violation(
                TWO_OWNERS, key, f"{node} answers for a slot that its shard does not own", (number,)
            )
        term = self._raft(process).term
        if term < shard.term_max:
            newer_us = min(when for newer, when in shard.elected_us.items() if newer > term)
            if newer_us < came_us:
                text = (
                    f"{node}, leader of term {term}, answers a command that arrived after a newer "
                    "leader was elected"
                )
                return Violation(UNPROVEN_REPLY, "", text, (number,))
        return self.on_shown(process.spec.shard, node, values, (number,))

    def on_shown(
        self, shard: ShardId, node: NodeId, values: Sequence[str], ops: tuple[int, ...]
    ) -> Violation | None:
        """A reply of a primary or a replica shows these values (8)."""
        known = self.shards[shard].values
        for value in values:
            if value.encode() not in known:
                text = f"{node} revealed {value} before it was committed"
                return Violation(UNCOMMITTED_REPLY, value, text, ops)
        return None

    # -- in the end ------------------------------------------------------------------------------------

    def check_not_executed(self, op: Op, values: Sequence[str]) -> list[Violation]:
        """Returns a violation for each value of a failed operation that was committed (18)."""
        return [
            Violation(
                EXECUTED_FAILURE, op.key, f"{op.command} failed, and {value} is committed", (op.number,)
            )
            for value in values
            if any(value.encode() in shard.arguments for shard in self.shards.values())
        ]

    def needless_transfers(self, machines: Sequence[Machine]) -> str | None:
        """A follower leaves a snapshot that it is fetching for another leader's, or after a long silence. If
        it did so for each newer one, no transfer over a slow link would ever end."""
        reasons = sum((each.clock.now_us() - each.clock.start_us) // GIVE_UP_US for each in machines)
        for shard in self.shards.values():
            reasons += (len(shard.leaders) - 1) * (len(shard.nodes) - 1)
        left = self._sim.trace.marks["snapshot_transfer_replaced"]
        if left <= reasons:
            return None
        return f"{left} transfers of snapshots were given up for newer ones, {reasons} had a reason"


def _is_whole(effects: bytes) -> bool:
    commands = cut_whole(effects)  # which the replicas' engines will want to know as well
    if commands is None:
        return False
    names = [argv[0] for argv, _ in commands]
    return names.count(b"MULTI") == names.count(b"EXEC")
