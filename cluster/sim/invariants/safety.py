"""The safety invariants. `Safety` checks them from outside the nodes, and remembers more than any node does.

They are checked after every event of a node. Quorums, leases and positions are recomputed from the disks, the
log entries (quorums.py) and the messages (acknowledgements.py). The first four are from figure 3.2 of the
Raft thesis.

1. **Election safety**: a term has one leader, and a quorum voted for it. A vote is durable before it is sent,
   and never changes.
2. **Log matching**: entries with the same index and term are equal, and so are their predecessors.
3. **Leader completeness**: a new leader has every entry committed in earlier terms. So a committed entry must
   be on enough disks that no member without it could win an election now (figure 8 of the paper).
4. **State machine safety**: the entry committed at an index never changes, on any node.
5. **Durability**: a committed entry stays on the disks of a quorum, whose acknowledgements had reached the
   leader. A member has on disk what it acknowledges, and what its leader believes it has. Data reported as
   durable is synced, with its file's name, and survives any crash (`on_recovered`). Data truncated by
   recovery is erased, so that no later recovery mistakes it for the log.
6. **Monotonic commit**: within one incarnation, commit_index never decreases or passes the end of the log.
7. **Disjoint leases**: a lease ends at most `lease_ms` after the sending of a round that a quorum has
   answered. It is not valid once a newer leader exists, before its holder knows the commit index, or after
   its holder has sent TimeoutNow. A member that has recently answered a leader supports no other candidate
   (leader stickiness).
8. **No reply before commit**: every value that a reply returns or acknowledges is in a committed entry when
   the reply is sent. Values are unique, so they can be looked up.
9. **A demoted engine serves nothing**: a node that is neither primary nor replica has no lane to its engine.
10. **One answering primary**: two nodes of a shard never both serve with a valid lease. No node answers a
    command that arrived after a newer leader was elected, or without a recent response from a quorum.
11. **A rebuilt replica is not stale**: before it serves, it has learned the commit index from a leader at
    least as new as the term in which its rebuild began.
12. **A spare snapshot**: the retained log continues two snapshots, because one may be corrupted. One is
    enough if the disk has no space for another.
13. **Atomic entries**: a committed entry holds whole commands and whole transactions.
14. **Applied once**: a replica's engine never applies more than was committed. A node's committed offset is
    the size of the effects in the committed entries.
15. Invariants 15 to 17 concern slot moves and are in slot_owners.py.
18. **Definite errors**: no committed entry holds a value of an operation that failed. This is checked at the
    end, and also finds a write that was overwritten before any client read it.
19. Invariant 19 concerns snapshots from a fork and is in forked_snapshots.py.
20. Invariants 20 and 21 concern forwarded commands and are in settlement.py and completion_records.py.
22. **A lost log is never forgotten**: a node that has lost or replaced its log starts as recovering, until it
    has recovered. It replaces a log only after a fault has damaged its disk, and returns to an earlier log
    only if it has not used the later one.
23. Invariant 23 concerns the commands of clients that have gone, and is in abandoned_commands.py.
24. Invariant 24 concerns changes of the voters, and is in quorums.py.
25. Invariant 25 concerns reading the WAL, and is in stored_log.py.
26. Invariant 26 concerns reads that do not wait for a commit, and is in early_reads.py.
27. Invariant 27 concerns the order of different clients' commands, and is in arrival_order.py.
28. Invariants 28 and 29 concern the keys and jobs of slot moves, and are in resting_keys.py, slot_copies.py
    and slot_jobs.py.
30. Invariants 30 to 38 concern operators' commands; see operations.py.

The Raft core's own invariants are checked whenever an index, the term or the role changes, and periodically
otherwise. Its window of entries is only checked periodically.
"""

import re
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from azimuth.cluster.access.acl import decode as decode_access
from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.front.session.host import Route
from azimuth.cluster.node import Node
from azimuth.cluster.node.data_directory.files import WAL_NAME
from azimuth.cluster.raft import RaftNode, Role, invariants
from azimuth.cluster.raft.membership import decode_membership
from azimuth.cluster.raft.messages import (
    AppendEntries,
    AppendResponse,
    Entry,
    EntryKind,
    HardState,
    Membership,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.scenario.workloads.history import Op, Violation
from azimuth.cluster.shard.messages import SnapshotOffer
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.gossip import Gossip, Publication
from azimuth.cluster.shard.snapshot.manifest import decode_load
from azimuth.cluster.shard.snapshot.store import KEPT
from azimuth.cluster.shard.snapshot.transfer import GIVE_UP_US
from azimuth.cluster.shard.stream import HEADER_BYTES
from azimuth.cluster.sim.invariants.acknowledgements import Acknowledgements
from azimuth.cluster.sim.invariants.entry_records import EntryRecords
from azimuth.cluster.sim.invariants.forked_snapshots import ForkedSnapshots
from azimuth.cluster.sim.invariants.loss_reports import LossReports
from azimuth.cluster.sim.invariants.quorums import Memberships, is_majority, is_quorum
from azimuth.cluster.sim.invariants.settlement import SettlementCheck
from azimuth.cluster.sim.invariants.slot_jobs import SlotJobs
from azimuth.cluster.sim.invariants.slot_owners import SlotOwners
from azimuth.cluster.sim.invariants.stored_log import StoredLogCheck
from azimuth.cluster.sim.kernel.disk import SimFile
from azimuth.cluster.sim.kernel.environment import Environment
from azimuth.cluster.sim.kernel.phases import ELECTION_WON
from azimuth.cluster.sim.machine.process import LinkObserver, Machine, SimProcess, UndetectableDamage, Watcher
from azimuth.cluster.sim.model.parser import cut_whole
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import Index, NodeId, Offset, ShardId, Subscribers, Term
from azimuth.cluster.wal.format import segment_name
from azimuth.cluster.wal.writer import Written

NO_TERM, NO_INDEX = Term(0), Index(0)
NO_STATE = HardState(NO_TERM, None)
VALUE = re.compile(rb"v[0-9]+(?![0-9])")
UNCOMMITTED_REPLY = "uncommitted_reply"
UNPROVEN_REPLY = "unproven_reply"
EXECUTED_FAILURE = "executed_failure"
TWO_OWNERS = "two_owners"
ROLES_CHECK_EVERY = 16  # interval in events while no index changes
WINDOW_CHECK_EVERY = 512


@dataclass(slots=True)
class _View:
    """The Raft and serving state that the checker last saw in one node process."""

    term: Term = NO_TERM
    role: Role = Role.FOLLOWER
    commit_index: Index = NO_INDEX
    serving: Serving | None = None
    filled_since: Term = NO_TERM  # the node's term when its engine rebuild began


@dataclass(slots=True)
class _Disk:
    """The checker's record of what is durable on one node's disk: the term of each log entry, the current
    term and the vote."""

    terms: list[int] = field(default_factory=list)  # entry i is at index i - 1
    hard_state: HardState = NO_STATE
    before_last: int = 0  # number of entries certainly present without the last batch
    records: EntryRecords = field(default_factory=EntryRecords)
    writing_from: int = 1 << 62  # a batch in progress may replace entries from this index on
    directory: SimFile | None = None  # identifies the log; None until the node has opened it
    is_opened: bool = False  # a start with this log has become durable
    is_recovering: bool = False  # the node has lost an earlier log, and has not finished its recovery
    lacks_end: bool = False  # a fault has taken the end of this log, and the node has not recovered
    # The disk's `damages`, `flips` and `snapshot_flips` from before this log
    earlier_faults: tuple[int, int, int] = (0, 0, 0)

    @property
    def has_forgotten(self) -> bool:
        """Whether the node may have lost votes and acknowledgements, and has not recovered yet."""
        return self.is_recovering or self.lacks_end


@dataclass(slots=True)
class _Shard:
    memberships: Memberships
    nodes: list[NodeId]  # past and present members
    leaders: dict[int, NodeId] = field(default_factory=dict)
    loads: set[int] = field(default_factory=set)  # indexes of committed LOAD entries
    compacted: int = 0  # highest index that a member has removed from its log
    term_max: int = 0  # highest term that had a leader
    elected_us: dict[int, int] = field(
        default_factory=dict
    )  # term -> true time at which its leader was elected
    handed_over: set[int] = field(default_factory=set)  # terms whose leader sent TimeoutNow
    # (index, term) -> (previous term, checksum)
    entries: dict[tuple[int, int], tuple[int, int]] = field(default_factory=dict)
    uncommitted: dict[tuple[int, int], Entry] = field(default_factory=dict)  # written ones, by index and term
    committed: list[int] = field(default_factory=list)  # term of entry i at i - 1
    committed_in: list[int] = field(default_factory=list)  # term in which each entry was committed
    committed_us: list[int] = field(default_factory=list)  # true time at which each entry was committed
    votes: dict[tuple[NodeId, int], NodeId] = field(default_factory=dict)  # (voter, term) -> candidate
    log: list[Entry] = field(default_factory=list)  # the committed entries
    effects_bytes: int = 0  # of all committed entries
    offsets: list[int] = field(default_factory=lambda: [0])  # `effects_bytes` up to each committed index
    stream: bytearray = field(default_factory=bytearray)  # by offset; a restored file counts as zeros
    values: set[bytes] = field(default_factory=set)  # all unique values in committed entries
    arguments: set[bytes] = field(default_factory=set)  # of committed commands, each up to its first colon
    forked: ForkedSnapshots = field(default_factory=ForkedSnapshots)


class Safety(Watcher):
    """The checker of Azimuth's safety invariants, such as those of Raft, during a simulated run.

    A broken invariant raises AssertionError, which the simulation records as a violation.
    """

    def __init__(self, sim: Environment, machines: dict[NodeId, Machine], owners: SlotOwners) -> None:
        self._machines = machines
        self._owners = owners
        self._sim = sim
        has_forwarders = sim.config.plain or sim.config.router
        self.settlement = SettlementCheck(sim, machines, owners) if has_forwarders else None
        self.loss_reports = LossReports()
        self.users_version_max = 0  # in any shard's committed log
        self.slot_jobs = SlotJobs()
        self._interrupted_copies = Counter[NodeId]()  # offers that a node got while it copied a snapshot
        self._views: dict[NodeId, _View] = {}
        self._disks: dict[NodeId, _Disk] = defaultdict(_Disk)
        self.on_proposed = Subscribers[[ShardId, Entry]]()  # for each new entry without effects
        self.on_committed = Subscribers[[ShardId, Entry]]()
        self.on_node_created = Subscribers[[SimProcess, Node]]()
        self._replaced_logs: dict[SimFile, _Disk] = {}
        self.shards: dict[ShardId, _Shard] = {}
        for shard in sim.topology.shards:
            self.begin_log(shard)
        self._acknowledgements = Acknowledgements(sim.world, machines)
        sim.network.on_sent = self._on_sent
        sim.network.on_delivered = self._on_delivered

    def begin_log(self, shard: ShardSpec) -> None:
        """Expect the first log of `shard`, or a new one after the loss of all its disks."""
        nodes = [machine.id for machine in self._machines.values() if machine.shard == shard.id]
        self.shards[shard.id] = _Shard(Memberships(node.id for node in shard.nodes), nodes)
        for node in nodes:
            self._acknowledgements.forget(node)

    # -- disks -----------------------------------------------------------------------------------------

    def on_recovered(self, process: SimProcess) -> None:
        """Check that a restarted node's log holds everything that was reported as durable (invariant 5)."""
        self._views[process.id] = _View()
        wal = process.wal
        assert wal is not None
        disk = self._identify_log(process)
        expected = disk.hard_state
        now = wal.hard_state
        kept = min(len(disk.terms), disk.writing_from - 1)
        forgotten = now.term < expected.term or (
            now.term == expected.term and expected.vote not in (None, now.vote)
        )
        if process.machine.disk.damaged and (wal.last_index < kept or forgotten):
            # Damage to the last batch can look like a torn write. But the WAL itself must detect a single
            # flipped bit anywhere before the last batch, and any damage before an intact later batch.
            one_bit = process.machine.disk.has_one_flip_in_log
            # A snapshot that contradicts the log replaces it, perhaps before the checker has seen that write.
            mark = wal.snapshot
            is_reset = (
                mark is not None and mark.index > 0 and disk.terms[mark.index - 1 : mark.index] != [mark.term]
            )
            assert not one_bit or is_reset or wal.last_index >= disk.before_last, (
                f"{process.id}: a bit had flipped in its log, and all behind that was cut off"
            )
            proof = disk.records.find_proof_of_loss(range(wal.last_index + 1, kept + 1))
            assert is_reset or proof is None, (
                f"{process.id}: its log is cut before entry {proof}, which is intact in a later batch (5)"
            )
            self._check_cut_is_noticed(process, kept, has_lost_vote=forgotten)
            return
        covered = 0 if wal.snapshot is None else wal.snapshot.index
        assert not forgotten, f"durable term and vote were {expected}, after recovery they are {now}"
        shard = self.shards[process.spec.shard]
        if wal.last_index < kept:
            # A snapshot was installed but not yet acknowledged. The entries it discarded must be uncommitted.
            assert wal.last_index == covered == wal.first_index - 1, (
                f"{kept} entries were durable, {wal.last_index} are left"
            )
            for index in range(covered + 1, min(kept, len(shard.committed)) + 1):
                assert disk.terms[index - 1] != shard.committed[index - 1], f"committed entry {index} is gone"
            kept = wal.last_index
        for index in range(covered + 1, kept + 1):
            assert wal.term(Index(index)) == disk.terms[index - 1], f"durable entry {index} has changed"
        file, end = wal.writer.file, wal.writer.position
        assert process.machine.disk.damaged or not file.read(end, file.size()).strip(b"\0"), (
            f"{process.id}: a part of a torn batch is still behind the end of its log (5)"
        )

    def _check_cut_is_noticed(self, process: SimProcess, last_index: int, *, has_lost_vote: bool) -> None:
        """Check that a node has marked its log as incomplete, after damage has cut off durable records up to
        the entry `last_index`. Raises UndetectableDamage if these records have left no trace."""
        opened, disk = process.opened, self._disks[process.id]
        assert opened is not None
        found = opened.wal.writer.recovered
        assert opened.is_log_incomplete or not found.cut_bytes, f"{process.id} hides a cut of its log (22)"
        is_covered = found.cut_end is None or (found.cut_end.index >= last_index and not has_lost_vote)
        # A run without snapshots cannot recover, so its node must refuse to start.
        if not (opened.is_log_incomplete and is_covered and process.machine.keeps_snapshots):
            Excuse.VANISHED_BATCH.count(self._sim.trace.marks)
            raise UndetectableDamage
        del disk.terms[opened.wal.last_index :]
        disk.hard_state, disk.lacks_end = opened.wal.hard_state, True
        self._forget_lost_campaigns(process.id)

    def _identify_log(self, process: SimProcess) -> _Disk:
        """Return the record of the log that a node has just opened, and check invariant 22."""
        node, machine, opened = process.id, process.machine, process.opened
        assert opened is not None
        before, directory = self._disks[node], machine.data.inode(WAL_NAME)
        if before.directory not in (None, directory):
            assert before.directory is not None
            self._replaced_logs[before.directory] = before
            if (earlier := self._replaced_logs.pop(directory, None)) is not None:
                self._return_to_log(process, earlier)
            else:
                assert machine.disk.damaged or not before.is_opened, f"{node} discarded an intact log (22)"
                self.on_lost(node)
                medium = machine.disk
                self._disks[node].earlier_faults = medium.damages, medium.flips, medium.snapshot_flips
        disk = self._disks[node]
        assert opened.recovering or not disk.is_recovering, (
            f"{node} has lost its log, and starts as a voter (22)"
        )
        disk.directory, disk.is_recovering = directory, opened.recovering
        return disk

    def _return_to_log(self, process: SimProcess, earlier: _Disk) -> None:
        """Check that a node which has opened its `earlier` log again has not used the one that replaced it,
        and restore the earlier record."""
        later, wal = self._disks[process.id], process.wal
        assert wal is not None
        term = max(wal.hard_state.term, wal.term(wal.last_index))
        is_used = later.hard_state.vote or later.hard_state.term > term or len(later.terms) > wal.last_index
        assert not (later.is_opened and is_used), f"{process.id} returns to an outdated log (22)"
        earlier.is_opened = False
        earlier.is_recovering &= not wal.writer.recovered.has_voted  # recovery ends with a stored vote
        self._disks[process.id] = earlier
        process.machine.disk.damages += 1  # the fault for which the log was replaced

    def durable_index(self, node: NodeId) -> int:
        """Return the index of the last log entry that is durable on the disk of `node`."""
        return len(self._disks[node].terms)

    def has_answered_leader(self, node: NodeId, term: int, since_us: int) -> bool:
        """Return whether `node` may vote, and has answered the leader of `term` since the time `since_us`."""
        leader = self.shards[self._machines[node].shard].leaders[term]
        has_answered = self._acknowledgements.is_confirmed(leader, term, frozenset({node}), true_us=since_us)
        return has_answered and not self._disks[node].has_forgotten

    def has_voted_for_loser(self, machine: Machine) -> bool:
        """Return whether another candidate than the machine's durable vote has won its current term."""
        state = self._disks[machine.id].hard_state
        return state.vote is not None and self.shards[machine.shard].leaders.get(state.term) not in (
            None,
            state.vote,
        )

    def on_recovery_finished(self, process: SimProcess) -> None:
        self._disks[process.id].is_recovering = False

    def on_log_marked(self, process: SimProcess, is_incomplete: bool) -> None:
        self._disks[process.id].lacks_end &= is_incomplete

    def on_opened(self, process: SimProcess) -> None:
        """Record the whole log of a restarted node as durable, because WAL recovery has synced it.

        This includes entries whose writes were never acknowledged.
        """
        disk, wal = self._disks[process.id], process.wal
        assert wal is not None
        base = wal.first_index - 1
        before = disk.terms[:base]
        if base and (len(before) < base or before[-1] != wal.term(Index(base))):
            before = self._covered(process, SnapshotMark(Index(base), wal.term(Index(base))))
        disk.terms = before + [wal.term(Index(index)) for index in range(base + 1, wal.last_index + 1)]
        disk.hard_state = wal.hard_state
        damages, flips, snapshot_flips = disk.earlier_faults
        disk.earlier_faults, disk.is_opened = (0, 0, 0), True
        process.machine.disk.damages -= damages  # they can no longer affect the log
        process.machine.disk.flips -= flips
        process.machine.disk.snapshot_flips -= snapshot_flips
        disk.before_last, disk.records = 0, EntryRecords()  # not known
        disk.writing_from = 1 << 62
        StoredLogCheck(process, wal, self.shards[process.spec.shard].entries)

    def _covered(self, process: SimProcess, mark: SnapshotMark) -> list[int]:
        """Check that the snapshot described by `mark` covers only committed log entries, and return their
        terms."""
        committed = self.shards[process.spec.shard].committed
        assert mark.index <= len(committed), f"{process.id}: a snapshot of entry {mark.index}, not committed"
        assert mark.index == 0 or committed[mark.index - 1] == mark.term, (
            f"{process.id}: a snapshot up to another entry {mark.index} than was committed"
        )
        return committed[: mark.index]

    def on_mark(self, process: SimProcess, mark: SnapshotMark) -> None:
        """Check that a node's new snapshot covers only committed log entries.

        Called before the node writes the snapshot's index and term (`mark`) to its WAL.
        """
        self._covered(process, mark)
        shard = self.shards[process.spec.shard]
        snapshots = None if process.node is None else process.node.inner.snapshots  # type: ignore[attr-defined]
        for snapshot in () if snapshots is None else snapshots.kept:
            if snapshot.index == mark.index:
                shard.forked.check(process.id, snapshot, shard.log)

    def observe_link(self, process: SimProcess, leader: NodeId) -> LinkObserver:
        assert self.settlement is not None, "only routers and the nodes of a plain cluster forward commands"
        return self.settlement.observe_link(process, leader)

    def on_fork_written(self, process: SimProcess, data: bytes) -> None:
        self.shards[process.spec.shard].forked.on_written(data)

    def on_compact(self, process: SimProcess, up_to: Index) -> None:
        """Check that a node can still recover from two of its snapshots after compacting its log (invariant
        12).

        Compaction deletes the entries up to the index `up_to`, so only snapshots taken at or after that index
        remain usable. One usable snapshot is enough if the disk is short of space.
        """
        shard = self.shards[process.spec.shard]
        shard.compacted = max(shard.compacted, up_to)
        snapshots = process.node.inner.snapshots  # type: ignore[union-attr]
        continued = [one.index for one in snapshots.kept if one.index >= up_to]
        needs = 2 * snapshots.kept[-1].size + 3 * self._sim.config.segment_bytes
        # The node has measured the disk before it deleted its older snapshot.
        is_full = process.free_bytes() - process.machine.disk.just_deleted_bytes < needs
        marks = self._sim.trace.marks
        assert len(continued) >= KEPT or Excuse.ONE_SNAPSHOT.use_if(is_full and bool(continued), marks), (
            f"{process.id}: a log cut at {up_to} continues snapshots {continued}"
        )

    def on_lost(self, node: NodeId) -> None:
        """Clear the checker's record of a node's disk, because the node has lost its log.

        The checker still remembers the node's past votes, to detect a second vote in one term. It forgets
        those that the node gave itself in elections that it did not win: only the ended process counted them.
        """
        self._disks[node] = _Disk(is_recovering=True)
        self._forget_lost_campaigns(node)

    def on_old_disk(self, node: NodeId) -> None:
        """Record that a fault has given `node` an old copy of its disk."""
        self._disks[node] = _Disk(lacks_end=True)
        self._forget_lost_campaigns(node)

    def _forget_lost_campaigns(self, node: NodeId) -> None:
        shard = self.shards[self._machines[node].spec.shard]
        for (voter, term), candidate in list(shard.votes.items()):
            if voter == candidate == node and shard.leaders.get(term) != node:
                del shard.votes[voter, term]

    def remember_disk(self, node: NodeId) -> Callable[[], None]:
        """Return a function that restores the checker's record of the disk that `node` has now."""
        return partial(self._disks.__setitem__, node, self._disks[node])

    def on_first_disk_restored(self, node: NodeId) -> None:
        """Record that a fault has given `node` a copy of its first log, which shows no sign of a loss."""
        self._disks[node] = _Disk()

    def on_persist(self, process: SimProcess, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Check Raft's Log Matching property for the entries that a node is about to write (invariant 2).

        Entries with the same index and term must be identical on all nodes.
        """
        if entries:
            self._check_matching(process, entries, self._raft(process).term_at(Index(entries[0].index - 1)))

    def on_native_write(self, process: SimProcess, entries: Sequence[Entry]) -> None:
        """Check invariant 2 for entries that the C extension is about to write. It only continues a term."""
        self._check_matching(process, entries, self._raft(process).term)

    def _check_matching(self, process: SimProcess, entries: Sequence[Entry], before: int) -> None:
        """Check and record `entries`, which follow an entry of the term `before`."""
        shard = self.shards[process.spec.shard]
        for entry in entries:
            if entry.index > len(shard.committed):
                shard.uncommitted[entry.index, entry.term] = entry
            if entry.kind is EntryKind.MEMBERSHIP:
                shard.memberships.on_written(entry)
                if (entry.index, entry.term) not in shard.entries:
                    self._report_membership_phase(process, decode_membership(entry.payload))
            if entry.kind is not EntryKind.EFFECTS and (entry.index, entry.term) not in shard.entries:
                self.on_proposed.notify(process.spec.shard, entry)
            known = (before, zlib.crc32(entry.payload) ^ entry.kind)
            assert shard.entries.setdefault((entry.index, entry.term), known) == known, (
                f"two entries {entry.index} of term {entry.term}"
            )
            before = entry.term
        disk = self._disks[process.id]
        disk.writing_from = min(disk.writing_from, entries[0].index)

    def _report_membership_phase(self, process: SimProcess, proposed: Membership) -> None:
        """Report the phase of a change of voters whose entry `process` is the first to write."""
        shard = process.spec.shard
        if proposed.outgoing:
            self._sim.phases.reach("joint_proposed", shard, process.id)
        elif self.shards[shard].memberships.in_log(self._disks[process.id].terms).outgoing:
            self._sim.phases.reach("final_proposed", shard, process.id)

    def on_written(self, process: SimProcess, written: Written) -> None:
        """Update the checker's record of a node's disk after the WAL batch `written` has been synced.

        Also checks that the node has not voted twice in a term (invariant 1), and that committed entries are
        still durable (invariant 5).
        """
        disk = self._disks[process.id]
        self._check_synced(process, written)
        if written.hard_state is not None:
            old, new = disk.hard_state, written.hard_state
            if old.term == new.term:
                # A node that recovers from disk loss records a vote for the current leader.
                assert old.vote in (None, new.vote) or Excuse.SECOND_VOTE.use_if(
                    disk.has_forgotten, self._sim.trace.marks
                ), f"{process.id}: two votes in term {new.term}"
            disk.hard_state = new
            self._check_vote(process, new)
        shard = self.shards[process.spec.shard]
        if written.is_reset:
            assert written.snapshot is not None
            disk.terms = self._covered(process, written.snapshot)
        if written.entries:
            disk.before_last = written.entries[0].index - 1
            if (file := process.machine.disk.names.get(_segment_path(written))) is not None:
                disk.records.on_written(file, written)
        elif written.bytes_written:  # otherwise the last batch is still the last
            disk.before_last = 0 if written.is_reset else len(disk.terms)
        for entry in written.entries:
            if entry.index <= len(disk.terms):
                replaced = disk.terms[entry.index - 1]
                del disk.terms[entry.index - 1 :]
                disk.terms.append(entry.term)
                if replaced != entry.term:
                    for index in range(entry.index, len(shard.committed) + 1):
                        self._check_durable(shard, index, Membership(shard.memberships.voters))
            else:
                assert entry.index == len(disk.terms) + 1, "a gap in the durable log"
                disk.terms.append(entry.term)
        disk.writing_from = 1 << 62
        wal = process.wal
        if wal is not None:
            pending = wal.pending_from()
            if pending is not None:
                disk.writing_from = pending

    def _check_synced(self, process: SimProcess, written: Written) -> None:
        """Check that a power cut now would keep a batch that the WAL reports as durable (invariant 5)."""
        medium, path = process.machine.disk, _segment_path(written)
        if not written.bytes_written or medium.damaged or path not in medium.names:  # or compacted since
            return
        assert medium.is_name_synced(path), f"{process.id} relies on {path}, whose name is not synced (5)"
        assert not written.spans or medium.names[path].is_synced(written.spans[0][0], written.spans[-1][1]), (
            f"{process.id} counts entry {written.entries[-1].index} as durable, and it is not synced (5)"
        )

    def _check_vote(self, process: SimProcess, state: HardState) -> None:
        """Check that a node never changes its vote within a term, even after losing its disk (invariant
        1)."""
        if state.vote is None:
            return
        shard = self.shards[process.spec.shard]
        vote = shard.votes.setdefault((process.id, state.term), state.vote)
        as_leader = self._disks[process.id].has_forgotten and shard.leaders.get(state.term) == state.vote
        assert vote == state.vote or Excuse.SECOND_VOTE.use_if(as_leader, self._sim.trace.marks), (
            f"{process.id} voted for {vote} and {state.vote} in term {state.term}"
        )

    # -- messages --------------------------------------------------------------------------------------

    def _on_sent(self, sender: NodeId, to: NodeId, message: object) -> None:
        """Record and check a message that enters the network."""
        if type(message) is AppendEntries:
            self._acknowledgements.on_append_sent(sender, to, message)
        elif type(message) is AppendResponse:
            self._acknowledgements.on_response_sent(sender, to, message)
            self._check_acknowledgement(sender, message)
        elif type(message) is VoteResponse and message.granted:
            self._check_leader_stickiness(sender, to, message.term)
            if not message.pre_vote:
                self._check_vote_is_durable(sender, to, message.term)
        elif type(message) is RequestVote and not message.pre_vote:
            self._check_leader_stickiness(sender, sender, message.term)
        elif type(message) is TimeoutNow:
            # The followers vote at once in the election that follows, so no lease is safe in this term.
            self.shards[self._machines[sender].shard].handed_over.add(message.term)
        elif isinstance(message, Gossip | Publication):
            self.loss_reports.on_sent(self._machines[sender].process, to, message)

    def on_gossip(self, process: SimProcess, sender: NodeId, gossip: Gossip) -> None:
        self.loss_reports.on_received(process, sender, gossip, self.committed_offset(process))

    def _on_delivered(self, sender: NodeId, to: NodeId, message: object) -> None:
        if type(message) is AppendResponse:
            self._acknowledgements.on_response_delivered(sender, to, message)
        elif type(message) is SnapshotOffer and isinstance(node := self._machines[to].node, AzimuthNode):
            self._interrupted_copies[to] += (
                node.inner.snapshots is not None and node.inner.snapshots.is_copying
            )

    def _check_acknowledgement(self, follower: NodeId, message: AppendResponse) -> None:
        """Check that a follower has on disk the entry that it acknowledges (invariant 5)."""
        disk, index = self._disks[follower], message.match_index
        # A newer leader may have replaced the entry while the response waited.
        if message.success and index and disk.hard_state.term <= message.term:
            assert disk.terms[index - 1 : index] == [message.match_term], (
                f"{follower} acknowledges entry {index}, which is not on its disk (5)"
            )

    def _check_vote_is_durable(self, voter: NodeId, candidate: NodeId, term: int) -> None:
        """Check that a vote is on the voter's disk before it is sent (invariant 1)."""
        known = self._disks[voter].hard_state
        assert (known.term, known.vote) == (term, candidate) or known.term > term, (
            f"{voter} gives {candidate} a vote in term {term}, and its disk says {known}"
        )
        self.shards[self._machines[voter].shard].votes.setdefault((voter, term), candidate)

    def _check_leader_stickiness(self, voter: NodeId, candidate: NodeId, term: int) -> None:
        """Check that a node which supports a candidate for `term` has not recently answered a leader whose
        lease may rely on that answer (invariant 7).

        The minimum election timeout must have passed on the voter's clock. Without that clock's jumps, at
        least the time of a lease must have passed.
        """
        machine, config = self._machines[voter], self._sim.config.raft
        shard = self.shards[machine.shard]
        answered_term, sending = self._acknowledgements.last_answer.get(voter, (term, None))
        may_have_lease = answered_term == shard.term_max and answered_term not in shard.handed_over
        if sending is None or answered_term >= term or not may_have_lease:
            return
        passed_us = machine.clock.now_us() - sending.follower_us
        steady_us = passed_us - machine.clock.jumped_since(sending.true_us + 1)
        assert passed_us >= config.election_timeout_min_ms * 1000 and steady_us >= config.lease_ms * 1000, (
            f"{voter} helps {candidate} to campaign {steady_us // 1000} ms after a leader's message (7)"
        )

    # -- commits ---------------------------------------------------------------------------------------

    def _check_durable(self, shard: _Shard, index: int, membership: Membership) -> None:
        """Check that the committed entry `index` is on the disks of a quorum of `membership` (invariant
        5)."""
        held = [shard.committed[index - 1]]

        def has_entry(voter: NodeId) -> bool:
            return self._disks[voter].terms[index - 1 : index] == held

        def has_entry_or_lost_disk(voter: NodeId) -> bool:
            return has_entry(voter) or self._disks[voter].has_forgotten or self._machines[voter].gone

        assert is_quorum(membership, has_entry) or Excuse.LOST_DISK.use_if(
            is_quorum(membership, has_entry_or_lost_disk), self._sim.trace.marks
        ), f"entry {index} is committed but not durable on a quorum"

    def _check_acknowledged(self, leader: NodeId, term: int, index: int, membership: Membership) -> None:
        """Check that a leader which commits entry `index` has acknowledgements of it from a quorum of
        `membership`. Its own disk counts as one (invariant 5)."""

        def has_acknowledged(voter: NodeId) -> bool:
            if voter == leader:
                return len(self._disks[leader].terms) >= index
            return self._acknowledgements.match_index(leader, term, voter) >= index

        assert is_quorum(membership, has_acknowledged), (
            f"{leader} commits entry {index} without the acknowledgements of a quorum (5)"
        )

    def _check_outlives(self, shard: _Shard, index: int) -> None:
        """Check that no member lacking the committed entry `index` could win an election (invariant 3)."""
        term = shard.committed[index - 1]
        newest = {}
        for voter in shard.nodes:
            terms = self._disks[voter].terms
            newest[voter] = (terms[-1], len(terms)) if terms else (0, 0)
        voters = shard.memberships.voters
        for voter in sorted(voters):
            terms, own = self._disks[voter].terms, newest[voter]
            if own < (term, index) or (len(terms) >= index and terms[index - 1] == term):
                continue
            supporters = {other for other in voters if newest[other] <= own}
            assert not is_majority(voters, supporters.__contains__), (
                f"entry {index} is committed, and {voter} could win without it"
            )

    # -- nodes -----------------------------------------------------------------------------------------

    def _raft(self, process: SimProcess) -> RaftNode:
        node: RaftNode = process.node.raft  # type: ignore[union-attr]  # only Azimuth nodes are watched
        return node

    def on_created(self, process: SimProcess) -> None:
        if isinstance(process.node, AzimuthNode):
            self.on_node_created.notify(process, process.node.inner)

    def observer(self, process: SimProcess) -> Callable[[], None]:
        """Return a callback that checks the Raft invariants of `process` after every simulation event.

        The callback is the hottest code of a run, so it skips most checks when the node's state is unchanged.
        """
        raft = self._raft(process)
        log = raft.log
        self.slot_jobs.watch(process, self._owners.log_of(process.spec.shard))
        replica = process.node.replica  # type: ignore[union-attr]
        view = self._views[process.id]
        view.term = self._disks[process.id].hard_state.term  # a restart forgets what was not durable
        shard = self.shards[process.spec.shard]
        # It installed a snapshot there, and later entries are applied again
        if raft.commit_index in shard.loads:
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
                stream = replica.stream
                assert stream.offset == shard.offsets[stream.index], (
                    f"{process.id}: entry {stream.index} does not end at the offset {stream.offset} (14)"
                )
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
        membership = shard.memberships.in_log(self._disks[process.id].terms)
        assert is_quorum(membership, lambda voter: shard.votes.get((voter, raft.term)) == process.id), (
            f"{process.id} leads term {raft.term} without a quorum's votes (1)"
        )
        shard.elected_us.setdefault(raft.term, self._sim.world.now)
        self._sim.phases.reach(ELECTION_WON, process.spec.shard, process.id)
        shard.term_max = max(shard.term_max, raft.term)
        for index in range(len(shard.committed), 0, -1):
            if shard.committed_in[index - 1] < raft.term:
                assert index <= raft.last_index, f"{process.id} leads without committed entry {index} (3)"
                if index < raft.first_index - 1:
                    break  # in a snapshot, which `_covered` has checked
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
        """Check a leader's match indexes and its lease.

        Each follower must have acknowledged the entry at its match index, and have it on disk (invariant 5).
        """
        leadership = raft._leadership
        assert leadership is not None, "it leads"
        for peer, progress in leadership.progress.items():
            index, disk = progress.match_index, self._disks[peer]
            assert index <= self._acknowledgements.match_index(process.id, raft.term, peer), (
                f"{process.id} believes that {peer} has acknowledged entry {index} (5)"
            )
            # A peer that follows a newer leader may have truncated its log since.
            if index >= raft.first_index and disk.hard_state.term <= raft.term:
                has_entry = index <= len(disk.terms) and disk.terms[index - 1] == raft.term_at(index)
                assert has_entry or Excuse.LOST_DISK.use_if(disk.has_forgotten, self._sim.trace.marks), (
                    f"{process.id} believes that {peer} has its entry {index} (5)"
                )
        self._check_lease(process, raft.lease_until_us())

    def _check_lease(self, process: SimProcess, until_us: int) -> None:
        """Check that a node may hold a lease that ends at the time `until_us` on its clock (invariant 7)."""
        if until_us <= process.now_us():
            return
        shard, term = self.shards[process.spec.shard], self._raft(process).term
        has_committed = shard.committed and shard.committed[-1] >= term
        assert has_committed and term not in shard.handed_over, (
            f"{process.id}: a lease that proves nothing (7)"
        )
        since_us, voters = until_us - self._sim.config.raft.lease_ms * 1000, shard.memberships.voters_in(term)
        assert self._acknowledgements.is_confirmed(process.id, term, voters, leader_us=since_us), (
            f"{process.id}: a lease that is longer than the responses of a quorum allow (7)"
        )

    def _on_commit(self, process: SimProcess, raft: RaftNode, view: _View) -> None:
        commit_index = raft.commit_index
        assert commit_index > view.commit_index, f"{process.id}: commit_index went back (6)"
        assert commit_index <= raft.last_index, f"{process.id}: committed past the end (6)"
        shard = self.shards[process.spec.shard]
        committed = shard.committed
        first = max(view.commit_index + 1, raft.first_index)
        assert first <= len(committed) + 1, f"{process.id}: a snapshot of what was not committed (4)"
        newest = 0  # highest index that is newly known to be committed
        for index in range(first, commit_index + 1):
            term = raft.term_at(Index(index))
            if index > len(committed):
                entry = raft.entries(Index(index), Index(index), 1)[0]  # may detect a corrupt disk
                self._record_commit(process, raft, entry)
                newest = index
            else:
                assert committed[index - 1] == term, f"two entries committed at {index} (4)"
        if newest:
            assert not raft.is_leader or committed[-1] == raft.term, (
                f"{process.id} commits entry {newest} of an earlier term by counting its copies (3)"
            )
            self._check_outlives(shard, newest)
        view.commit_index = commit_index

    def on_native_commit(self, process: SimProcess, index: Index) -> None:
        """Check the commit index of the C extension, which Python may not fetch for a while."""
        raft, shard = self._raft(process), self.shards[process.spec.shard]
        first = len(shard.committed) + 1
        if index < first:
            return
        assert raft.is_leader, f"{process.id} commits entry {index} before its leader (4)"
        for each in range(first, index + 1):
            entry = shard.uncommitted.get((each, raft.term))
            assert entry is not None, f"entry {each} is committed, and no node has written it (5)"
            self._record_commit(process, raft, entry)
        self._check_outlives(shard, index)
        self._check_lease(process, raft.lease_until_us())

    def _record_commit(self, process: SimProcess, raft: RaftNode, entry: Entry) -> None:
        """Check and record the next entry that is committed in the shard of `process`."""
        shard, index = self.shards[process.spec.shard], entry.index
        shard.committed.append(entry.term)
        shard.uncommitted.pop((index, entry.term), None)
        shard.log.append(entry)
        shard.committed_in.append(raft.term)
        shard.committed_us.append(self._sim.world.now)
        if entry.kind is EntryKind.MEMBERSHIP:
            membership = shard.memberships.on_committed(entry, raft.term)
        else:
            membership = Membership(shard.memberships.voters)
        self._check_durable(shard, index, membership)
        if raft.is_leader:
            self._check_acknowledged(process.id, raft.term, index, membership)
        if entry.kind is EntryKind.EFFECTS:
            assert _is_whole(entry.payload[HEADER_BYTES:]), f"entry {index} ends inside a command (13)"
            shard.effects_bytes += len(entry.payload) - HEADER_BYTES
            shard.stream += entry.payload[HEADER_BYTES:]
            shard.values.update(VALUE.findall(entry.payload))
            for argv, _ in cut_whole(entry.payload[HEADER_BYTES:]) or ():
                shard.arguments.update(word.partition(b":")[0] for word in argv[2:])
            self.loss_reports.on_committed(process, entry.payload)
        elif entry.kind is EntryKind.CONTROL:
            self.users_version_max = max(self.users_version_max, decode_access(entry.payload).version)
        elif entry.kind is EntryKind.LOAD:
            shard.loads.add(index)
            shard.effects_bytes += decode_load(entry.payload)[1].size
            shard.stream += bytes(shard.effects_bytes - len(shard.stream))
        self._owners.on_committed(process.spec.shard, entry)
        shard.offsets.append(shard.effects_bytes)
        if entry.kind is not EntryKind.EFFECTS:
            self.on_committed.notify(process.spec.shard, entry)
        if self.settlement is not None:
            self.settlement.records.on_committed(process.spec.shard, entry)

    def _on_serving(self, process: SimProcess, serving: Serving, view: _View) -> None:
        raft = self._raft(process)
        if serving is Serving.REBUILDING:
            view.filled_since = raft.term
        elif serving is Serving.REPLICA and view.serving is Serving.REBUILDING:
            known = raft.term_at(process.node.replica.stream.index)  # type: ignore[union-attr]
            assert known >= view.filled_since, (
                f"{process.id} serves what term {known} committed, and knew of term {view.filled_since} (11)"
            )
        elif serving is Serving.PRIMARY and self.committed_offset(process):
            self.loss_reports.on_promoted(process)
        view.serving = serving
        node = process.node.inner  # type: ignore[union-attr]
        lanes = node.clients.lanes.open_routes()
        if serving is not Serving.PRIMARY:
            assert Route.PRIMARY not in lanes, f"{process.id}: {serving.value} with a primary's lanes (9)"
        if serving not in (Serving.PRIMARY, Serving.REPLICA, Serving.PROMOTING):
            assert not lanes, f"{process.id}: {serving.value} with lanes to its engine (9)"
        # A resumed node may briefly believe it is primary. Without a lease it cannot reply.
        if serving is Serving.PRIMARY and raft.lease_valid(process.now_us()):
            for voter in self.shards[process.spec.shard].nodes:
                other = self._machines[voter].process
                if other is None or other is process or other.node is None:
                    continue
                if other.node.replica.serving is Serving.PRIMARY:  # type: ignore[attr-defined]
                    assert not self._raft(other).lease_valid(other.now_us()), (
                        f"{process.id} and {other.id} are both primary with a lease (10)"
                    )

    def compacted_index(self, shard: ShardId) -> int:
        """Return the highest index that a member of `shard` has compacted, or replaced with a snapshot."""
        processes = (self._machines[node].process for node in self.shards[shard].nodes)
        starts = (self._raft(one).first_index for one in processes if one and one.node is not None)
        return max(self.shards[shard].compacted, max(starts, default=1) - 1)

    def committed_offset(self, process: SimProcess) -> int:
        return self.shards[process.spec.shard].effects_bytes

    def on_applied(self, process: SimProcess, offset: Offset) -> None:
        """Check that an engine has not applied more than was committed (invariant 14)."""
        committed = self.committed_offset(process)
        assert offset <= committed, (
            f"{process.id}: an engine stands at {offset}, {committed} are committed (14)"
        )

    # -- replies ---------------------------------------------------------------------------------------

    def on_reply(
        self, process: SimProcess, came_us: int, values: Sequence[str], number: int, key: str = ""
    ) -> Violation | None:
        """Check a reply that a primary is sending to a client, and return a violation or None (invariants 8,
        10, 15).

        `came_us` is the time at which the command arrived, and `number` identifies it in the history. The
        rules are:

        * The `values` that the reply returns or acknowledges are committed.
        * No newer leader was elected before `came_us`.
        * A quorum has answered a round that was sent after `came_us`, or at most a lease before it.
        * The shard owned the slot of `key` at some time since `came_us`.

        An empty `key` skips the last two rules, because any node may answer a command without keys.
        """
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
        if key and not self._has_confirmation(process, came_us):
            text = f"{node} answers a command without a lease or a quorum's confirmation"
            return Violation(UNPROVEN_REPLY, "", text, (number,))
        return self.on_shown(process.spec.shard, node, values, (number,))

    def _has_confirmation(self, process: SimProcess, came_us: int) -> bool:
        """Return whether a quorum has confirmed the leadership of `process` recently enough for a command
        that arrived at `came_us`. The node may have stepped down since it released the reply."""
        shard, config = self.shards[process.spec.shard], self._sim.config
        term = next((term for term in reversed(shard.leaders) if shard.leaders[term] == process.id), 0)
        # The timeout bounds a lease in true time, also if the clock's drift has changed since.
        lease_us = config.raft.election_timeout_min_ms * 1000 if config.read_mode == "lease" else 0
        lease_us = max(lease_us, process.clock.true_delay(lease_us))
        voters = shard.memberships.voters_in(term)
        return self._acknowledgements.is_confirmed(process.id, term, voters, true_us=came_us - lease_us)

    def on_shown(
        self, shard: ShardId | None, node: NodeId, values: Sequence[str], ops: tuple[int, ...]
    ) -> Violation | None:
        """Return a violation if a reply of any node reveals a value that is not committed (invariant 8).
        A `shard` of None stands for all shards."""
        shards = list(self.shards.values()) if shard is None else [self.shards[shard]]
        for value in values:
            if not any(value.encode() in one.values for one in shards):
                text = f"{node} revealed {value} before it was committed"
                return Violation(UNCOMMITTED_REPLY, value, text, ops)
        return None

    # -- at the end of a run --

    def check_not_executed(self, op: Op, values: Sequence[str]) -> list[Violation]:
        """Check that the definitely failed write `op` had no effect (invariant 18).

        `values` are the values that it tried to write. Returns a violation for each one that was committed.
        """
        return [
            Violation(
                EXECUTED_FAILURE, op.key, f"{op.command} failed, and {value} is committed", (op.number,)
            )
            for value in values
            if any(value.encode() in shard.arguments for shard in self.shards.values())
        ]

    def needless_transfers(self) -> str | None:
        """Check that no follower has restarted snapshot transfers too often, and return an error text or
        None.

        A follower may restart one for each change of its shard's leader, for each timeout, and if it was only
        copying a snapshot. The check catches a follower that restarts whenever a newer snapshot exists. Over
        a slow link, that follower would never finish a transfer.
        """
        noted = self._sim.trace.noted
        restarts = Counter(NodeId(node) for _, node, what, _ in noted if what == "snapshot_transfer_replaced")
        for node, count in sorted(restarts.items()):
            machine = self._machines[node]
            timeouts = (machine.clock.now_us() - machine.clock.start_us) // GIVE_UP_US
            reasons = timeouts + len(self.shards[machine.shard].leaders) - 1 + self._interrupted_copies[node]
            if count > reasons:
                return f"{count} transfers of snapshots to {node} were given up, {reasons} had a reason"
        return None


def _segment_path(written: Written) -> str:
    return f"{WAL_NAME}/{segment_name(written.segment)}"


def _is_whole(effects: bytes) -> bool:
    commands = cut_whole(effects)  # cached, and reused by the replicas' engines
    if commands is None:
        return False
    names = [argv[0] for argv, _ in commands]
    return names.count(b"MULTI") == names.count(b"EXEC")
