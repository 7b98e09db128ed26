"""A node with snapshots, whose leader is the test."""

import random
from collections.abc import Callable, Sequence
from copy import deepcopy

from azimuth.cluster.az.topology import Topology, plan_topology
from azimuth.cluster.engine.protocol import EngineEvents
from azimuth.cluster.node import Node, NodeSettings, SnapshotSetup
from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.raft.messages import AppendEntries, Entry, HardState
from azimuth.cluster.raft.storage import SnapshotMark
from azimuth.cluster.shard.messages import PeerMessage
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.snapshot import store
from azimuth.cluster.shard.snapshot.manager import ShardSnapshots, SnapshotPolicy
from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.types import Az, Index, NodeId, Term
from tests.shard.snapshot.fakes import Marks
from tests.shard.snapshot.harness import CLUSTER, Files, effects_log, new_disk, point_of
from tests.support.memory_storage import MemoryStorage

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

    def __init__(self, forks=None, check_copy=None, has_engine=True, restarts=None) -> None:
        """Create the node, with a copy of the log and the files of the follower `restarts` if given."""
        self.world, self.disk = new_disk()
        self._files = Files(self.world, self.disk)
        self.storage = MemoryStorage() if restarts is None else deepcopy(restarts.storage)
        for name in () if restarts is None else restarts.disk.list():
            file = restarts.disk.open(name)
            self.disk.create(name, file.size()).write(0, file.read(0, file.size()))
        self.log = Marks()
        self.engines: list[StallingEngine] = []  # the node's engine, then the snapshot engines
        self.told = self.storage.last_index  # number of entries sent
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
            make_engine=self.make_snapshot_engine if has_engine else None,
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
