"""Tests of snapshot retention, log compaction and engine rebuilds, on a follower that the test drives as its
leader.

The rules are in `cluster/shard/snapshot/manager.py`. Jobs, transfers and the file store have their own tests.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest

from azimuth.cluster.az.topology import Topology, plan_topology
from azimuth.cluster.engine.protocol import EngineEvents
from azimuth.cluster.errors import WalCorrupt
from azimuth.cluster.node import Node, NodeSettings, SnapshotSetup
from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.raft.messages import AppendEntries, Entry, EntryKind, HardState
from azimuth.cluster.raft.storage import MemoryStorage, SnapshotMark
from azimuth.cluster.shard import ledger
from azimuth.cluster.shard.envelope import Envelope
from azimuth.cluster.shard.messages import PeerMessage
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.snapshot import store
from azimuth.cluster.shard.snapshot.manager import ShardSnapshots, SnapshotPolicy
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX, Snapshot, snapshot_name
from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.types import Az, Index, NodeId, Term
from tests.shard.snapshot.fakes import Marks
from tests.shard.snapshot.harness import CLUSTER, Files, effects_log, files_of, new_disk, point_of

LEADER, FOLLOWER = NodeId("0001-001"), NodeId("0001-002")
ENTRIES = effects_log(2000)
LOG_BYTES = 3000  # about fifty entries
RESERVE_BYTES = 5000


class StallingEngine(ModelEngine):
    """An engine that accepts no feed while it is `busy`, as during a long script."""

    busy = False

    def feed_full_up(self) -> bool:
        self._feed_was_full |= self.busy
        return self.busy or super().feed_full_up()

    def go_on(self) -> None:
        self.busy = False
        self.later(self._report_drained)


class Follower:
    """`Host` and `SnapshotShell` of one node, whose leader is the test."""

    def __init__(self, forks=None, check_copy=None) -> None:
        self.world, self.disk = new_disk()
        self._files = Files(self.world, self.disk)
        self.storage = MemoryStorage()
        self.log = Marks()
        self.engines: list[StallingEngine] = []  # the node's engine, then the snapshot engines
        self.told = 0  # number of entries sent
        self.holds_marks = False
        self._marks: list[Callable[[], None]] = []  # callbacks of marks that are not durable yet
        self.node = Node(
            node_id=FOLLOWER,
            topology=plan_topology(
                cluster_id=CLUSTER,
                name="test",
                shards=1,
                replicas=2,
                azs=[Az("a"), Az("b"), Az("c")],
                host="127.0.0.1",
                base_port=7000,
            ),
            settings=NodeSettings(raft=RaftConfig(cache_bytes_max=500)),
            storage=self.storage,
            make_engine=self.make_snapshot_engine,
            host=self,
            rng=random.Random(1),
            log=self.log,
            snapshot_setup=SnapshotSetup(
                self,
                SnapshotPolicy(
                    log_bytes=LOG_BYTES, size_fraction=0, retry_us=100_000, reserve_bytes=RESERVE_BYTES
                ),
                store.open_store(self.disk, self.storage, CLUSTER, "0001"),
                forks=forks,
                check_copy=check_copy,
            ),
        )
        self.node.start()
        self._tick()

    # -- Host and SnapshotShell

    def now_us(self) -> int:
        return self.world.now

    def wall_ms(self) -> int:
        return self.world.now // 1000

    def free_bytes(self) -> int:
        return self.disk.free_bytes

    def send(self, to: NodeId, message: PeerMessage) -> None: ...
    def end_quiescence(self) -> None: ...
    def on_topology(self, topology: Topology) -> None: ...

    def persist(
        self, hard_state: HardState | None, entries: Sequence[Entry], on_durable: Callable[[], None]
    ) -> None:
        self.storage.append(hard_state, entries)
        self.call_soon(on_durable)

    def call_soon(self, callback: Callable[[], None]) -> None:
        self.world.after(10, callback)

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None:
        self.world.after(delay_us, callback)

    @property
    def files(self) -> Files:
        return self._files

    def make_snapshot_engine(self, events: EngineEvents) -> StallingEngine:
        engine = StallingEngine(
            events=events, clock=self, defer=lambda act: self.world.after(20, act), files=self._files
        )
        self.engines.append(engine)
        return engine

    def mark_snapshot(self, mark: SnapshotMark, on_durable: Callable[[], None]) -> None:
        def durable() -> None:
            self.storage.mark_snapshot(mark)
            on_durable()

        self._marks.append(durable)
        if not self.holds_marks:
            self.release_marks()

    def release_marks(self) -> None:
        self.holds_marks = False
        marks, self._marks = self._marks, []
        for durable in marks:
            self.call_soon(durable)

    def compact(self, up_to: Index) -> None:
        self.storage.compact(up_to)

    def on_snapshot_installed(self) -> None: ...
    def on_recovery_finished(self) -> None: ...

    def _tick(self) -> None:
        self.node.on_tick()
        self.world.after(10_000, self._tick)

    # -- the leader

    def tell(self, up_to: int) -> None:
        """Replicate and commit all entries up to index `up_to`."""
        while True:
            entries = tuple(ENTRIES[self.told : min(up_to, self.told + 20)])
            term = Term(1 if self.told else 0)
            self.node.on_peer_messages(
                LEADER,
                [AppendEntries(Term(1), Index(self.told), term, entries, Index(self.told + len(entries)), 1)],
            )
            self.told += len(entries)
            if self.told == up_to:
                return
            self.run_for(1_000)

    def run_for(self, duration_us: int) -> None:
        self.world.run_until(self.world.now + duration_us)

    def until(self, holds: Callable[[], bool]) -> None:
        for _ in range(2_000):
            if holds():
                return
            self.run_for(10_000)
            self.tell(self.told)  # a heartbeat
        raise AssertionError("it never came to that")

    def snapshot(self, entries: int = 60) -> int:
        """Send enough entries to trigger a snapshot, wait for it, and return its index."""
        made = self.snapshots.made
        self.tell(self.told + entries)
        self.until(lambda: self.snapshots.made > made and self.snapshots.job is None)
        self.run_for(10_000)
        return self.snapshots.kept[-1].index

    @property
    def snapshots(self) -> ShardSnapshots:
        assert self.node.snapshots is not None
        return self.node.snapshots

    def in_step(self) -> bool:
        replica = self.node.replica
        replica.poll_offset()
        at = point_of(ENTRIES, self.told).offset
        return replica.serving is Serving.REPLICA and replica.applied_offset == at


def rot(follower: Follower, *snapshots: Snapshot) -> None:
    for snapshot in snapshots:
        follower.disk.names[snapshot.name + DATA_SUFFIX].rot(snapshot.size // 2, 1)


def test_two_snapshots_are_kept_and_the_log_starts_after_the_older() -> None:
    follower = Follower()
    made = [follower.snapshot() for _ in range(2)]
    assert follower.storage.first_index == made[0] + 1
    for _ in range(4):
        made.append(follower.snapshot())
        assert [one.index for one in follower.snapshots.kept] == made[-2:]
        assert follower.storage.first_index == made[-2] + 1
        assert follower.disk.list() == files_of(*follower.snapshots.kept)


def test_log_of_recorded_replies_is_compacted_although_the_data_do_not_change(monkeypatch) -> None:
    record = Envelope(ledger.TAG, b"x" * LOG_BYTES).encode()
    records = [Entry(Index(index), Term(1), EntryKind.RECORD, record) for index in range(6, 12)]
    offset = point_of(ENTRIES, 5).offset
    monkeypatch.setitem(globals(), "ENTRIES", [*ENTRIES[:5], *records])
    follower = Follower()
    follower.tell(5)
    made = [follower.snapshot(entries=2) for _ in range(3)]
    assert follower.storage.first_index == made[1] + 1
    follower.engines[0].crash("out of memory")
    follower.run_for(1_000_000)
    follower.until(lambda: follower.node.replica.serving is Serving.REPLICA)
    assert follower.node.replica.applied_offset == offset


def test_nothing_is_pruned_before_the_snapshot_mark_is_durable() -> None:
    follower = Follower()
    made = [follower.snapshot() for _ in range(2)]
    follower.holds_marks = True
    made.append(follower.snapshot())
    follower.run_for(1_000_000)
    assert [one.index for one in follower.snapshots.kept] == made
    assert follower.storage.first_index == made[0] + 1
    follower.release_marks()
    follower.until(lambda: follower.storage.first_index == made[1] + 1)
    assert [one.index for one in follower.snapshots.kept] == made[1:]


def test_engine_is_rebuilt_from_the_older_snapshot_if_the_newest_is_damaged() -> None:
    """This must also work without new writes, when no further snapshot job would detect the damage."""
    follower = Follower()
    older, newest = follower.snapshot(), follower.snapshot()
    rot(follower, follower.snapshots.kept[-1])
    follower.engines[0].crash("out of memory")
    follower.until(lambda: follower.snapshots.kept[-1].index == older)
    follower.until(follower.in_step)
    assert "snapshot_quarantined" in follower.log.errors
    assert snapshot_name(newest) + ".json.bad" in follower.disk.list()


def test_engine_is_rebuilt_from_a_complete_log_if_no_snapshot_is_left() -> None:
    follower = Follower()
    follower.snapshot()
    assert follower.storage.first_index == 1
    rot(follower, *follower.snapshots.kept)
    follower.engines[0].crash("out of memory")
    follower.until(lambda: not follower.snapshots.kept)
    follower.until(follower.in_step)
    follower.snapshot()


def test_a_log_that_continues_no_snapshot_is_reported() -> None:
    follower = Follower()
    follower.snapshot(), follower.snapshot()
    rot(follower, *follower.snapshots.kept)
    follower.tell(follower.told + 100)
    follower.until(lambda: not follower.snapshots.kept)
    failures = follower.snapshots.failures
    follower.until(lambda: follower.snapshots.failures > failures + 1)
    assert "snapshot_failed" in follower.log.errors


def test_node_stops_if_nothing_is_left_to_rebuild_its_engine_from() -> None:
    """The node then restarts as a member that lost its disk."""
    follower = Follower()
    follower.snapshot(), follower.snapshot()
    rot(follower, *follower.snapshots.kept)
    follower.engines[0].crash("out of memory")
    with pytest.raises(WalCorrupt, match="no snapshot that is left"):
        follower.run_for(10_000_000)
    assert not follower.snapshots.kept


def loading() -> Follower:
    """Return a follower with one snapshot whose engine is being rebuilt and accepts no feed."""
    follower = Follower()
    follower.snapshot()
    follower.engines[0].busy = True
    follower.engines[0].crash("out of memory")
    follower.until(lambda: follower.node.replica.is_loading)
    return follower


def test_due_snapshot_is_deferred_while_the_engine_loads() -> None:
    follower = loading()
    follower.tell(follower.told + 60)
    follower.run_for(5_000_000)
    assert (follower.snapshots.made, follower.snapshots.job) == (1, None)
    follower.engines[0].go_on()
    follower.until(lambda: follower.snapshots.made == 2)


@pytest.mark.parametrize("short", [False, True], ids=["the log is twice as long", "room is short"])
def test_snapshot_is_not_deferred_if_the_log_doubles_or_disk_space_is_low(short: bool) -> None:
    follower = loading()
    if short:
        room = RESERVE_BYTES + follower.snapshots.kept[-1].size + LOG_BYTES - 1
        follower.disk.capacity_bytes = follower.disk.bytes_used + room
    follower.tell(follower.told + (60 if short else 120))
    follower.until(lambda: follower.snapshots.made == 2)
    assert follower.node.replica.is_loading


def test_snapshot_does_not_start_without_space_beside_the_log_reserve() -> None:
    """The job is retried as soon as there is space, because the log would use it up before the normal
    retry."""
    follower = Follower()
    follower.snapshots._policy = replace(follower.snapshots._policy, retry_us=30_000_000)
    follower.snapshot()
    newest = follower.snapshots.kept[-1]
    follower.disk.capacity_bytes = follower.disk.bytes_used + RESERVE_BYTES + newest.size - 1
    follower.tell(follower.told + 200)
    follower.run_for(5_000_000)
    assert follower.snapshots.kept == [newest]
    assert follower.snapshots.failures == 1
    assert follower.disk.list() == files_of(newest)
    follower.disk.capacity_bytes *= 2
    follower.run_for(2_000_000)
    assert follower.snapshots.made == 2


def test_only_one_snapshot_is_kept_while_disk_space_is_low() -> None:
    follower = Follower()
    made = [follower.snapshot() for _ in range(2)]
    assert follower.storage.first_index == made[0] + 1
    newest = follower.snapshots.kept[-1]
    follower.disk.capacity_bytes = follower.disk.bytes_used + RESERVE_BYTES + newest.size - 1
    follower.tell(follower.told + 200)
    follower.until(lambda: follower.storage.first_index == made[1] + 1)
    follower.until(lambda: follower.snapshots.made == 3)  # pruning freed enough space


def test_running_job_releases_disk_space_that_the_log_needs() -> None:
    follower = Follower()
    follower.snapshot()
    newest = follower.snapshots.kept[-1]
    follower.tell(follower.told + 200)
    follower.until(lambda: any(name.endswith(".tmp") for name in follower.disk.list()))
    follower.disk.capacity_bytes = follower.disk.bytes_used + RESERVE_BYTES - 1
    follower.run_for(90_000)
    assert follower.snapshots.has_free_space()
    assert follower.disk.list() == files_of(newest)


def test_engine_that_stalls_during_compaction_is_rebuilt_from_a_snapshot() -> None:
    follower = Follower()
    follower.tell(100)
    follower.until(follower.in_step)
    engine = follower.engines[0]
    engine.busy = True
    for _ in range(4):
        follower.snapshot(120)  # enough entries even while the engine is being replaced
    assert follower.storage.first_index > 101
    engine.go_on()
    follower.until(follower.in_step)
