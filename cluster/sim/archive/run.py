"""Archives the logs of a simulated cluster under the run's faults and those of the store, and checks that.

Besides the rules of checker.py:

5. **A promise is kept**: a time that was listed as restorable stays so (promises.py).
6. **Liveness**: once everything is healed, the archive reaches the last write.
"""

import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import cast

from azimuth.cluster.archive.catalog import Catalog
from azimuth.cluster.archive.layout import ClusterInfo
from azimuth.cluster.archive.marks import MARK_SCRIPT, MarkFormat
from azimuth.cluster.archive.metadata import FixedKey
from azimuth.cluster.archive.plan import NotRestorable, plan_restore, restorable_ranges
from azimuth.cluster.archive.session import ArchiveSetup
from azimuth.cluster.archive.writer import ArchivePolicy, ShardWriter
from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.sim.archive.checker import RestoreChecker
from azimuth.cluster.sim.archive.history import Execution, ShardHistory
from azimuth.cluster.sim.archive.promises import PromiseChecker
from azimuth.cluster.sim.archive.store import FailingStore, SimWorker
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.invariants.interception import intercept
from azimuth.cluster.sim.kernel.clock import WALL_START_US
from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.machine.process import Machine, SimProcess
from azimuth.cluster.sim.model.replies import Reply
from azimuth.cluster.sim.model.scripts import SCRIPTS, Call
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import NodeId, ShardId
from azimuth.cluster.wal.encryption import KEY_BYTES, FileKeys

ARCHIVE = "archive"  # the kind of the violations
SHARE = 0.15  # of the runs with snapshots
STEP_MS = 50
PROMISES_US = 700_000
CATCH_UP_US = 60_000_000
SAMPLES = 4
MARGIN_MS_MIN = 1_000  # the time between two marks
FOREVER_MS = 1 << 40


def draw_archive(config: SimConfig) -> SimConfig:
    """Return `config`, with archiving turned on for some seeds."""
    archives = bool(config.snapshot_bytes) and random.Random(f"archive {config.seed}").random() < SHARE
    return replace(config, archive=True) if archives else config


def _write_mark(call: Call, keys: Sequence[bytes], args: Sequence[bytes]) -> Reply:
    seconds, micros = cast(list[bytes], call([b"TIME"]))
    return call([b"SPUBLISH", args[0], b"%b %b%b" % (seconds, micros, args[1])])


SCRIPTS[MARK_SCRIPT] = _write_mark


class SimArchive:
    """The archive of one run. It must be created before the machines boot."""

    name = "azimuth"  # as the machines' subject, it makes their nodes

    def __init__(self, sim: SimCluster) -> None:
        self._sim = sim
        rng = self._rng = random.Random(f"archive store {sim.config.seed}")
        self.store = FailingStore(rng)
        self.store.failure_percent = rng.choice((0.0, 0.0, 3.0))
        self.keys = FileKeys(rng.randbytes(KEY_BYTES), rng.randbytes) if sim.config.encrypted else None
        self.retention_ms = rng.choice((1_500, FOREVER_MS))
        moves = any(fault.kind in ("move_slots", "empty_shard") for fault in sim.config.faults)
        self.policy = ArchivePolicy(
            flush_us=rng.choice((100_000, 700_000)), retry_us=50_000, retry_us_max=200_000,
            idle_flush_ms_max=0, prune_us=500_000, prune_retry_us=200_000,
            batch_bytes=rng.choice((300, 8_000)), segment_bytes=3_000,
            small_segment_bytes=rng.choice((0, 1_500)),
            part_bytes=rng.choice((400, 8_000)), base_age_ms=rng.choice((1_000, FOREVER_MS)),
            base_log_bytes=rng.choice((3_000, 1 << 30)), margin_ms=FOREVER_MS if moves else 0, deletes_max=5,
        )  # fmt: skip
        if sim.config.varies_archive:
            idle_ms = random.Random(f"idle archive {sim.config.seed}").choice((0, 3_000))
            self.policy = replace(self.policy, idle_flush_ms_max=idle_ms, margin_ms=0)
        self._delay_us_max = rng.choice((1_000, 20_000))
        self.has_faults = True  # the store is sometimes slow or unavailable
        self._cluster = ClusterInfo(sim.topology.cluster_id, sim.topology.name, sim.config.plain)
        self._executed: dict[tuple[NodeId, int], list[Execution]] = {}  # by node and term
        self._latest_clock_ms = self._skew_ms = 0
        self._promises = PromiseChecker(STEP_MS)
        skew_us = rng.choice((1, 40_000))  # within what the checker of sessions assumes

        def prepare(machine: Machine) -> None:
            machine.subject = self
            self._set_clock(machine.id, self.true_ms() * 1000 + rng.randrange(skew_us))

        sim.on_machine_added.add(prepare)
        for machine in sim.machines.values():
            prepare(machine)
        for _ in range(rng.choice((0, 0, 2))):
            start_us = rng.randrange(sim.config.duration_us)
            sim.world.after(start_us, partial(self._maybe_interrupt_store, rng.choice((300_000, 3_000_000))))
        sim.world.after(PROMISES_US, self._check_promises_regularly)

    def true_ms(self) -> int:
        return (WALL_START_US + self._sim.world.now) // 1000

    def _set_clock(self, node: NodeId, wall_us: int) -> None:
        clock = self._sim.machines[node].clock
        clock.jump_wall(wall_us - clock.wall_us())

    def _maybe_interrupt_store(self, duration_us: int) -> None:
        if self.has_faults:
            self.interrupt_store(duration_us)

    def interrupt_store(self, duration_us: int) -> None:
        """Make the store unavailable for `duration_us`."""

        def end() -> None:
            self.store.outages -= 1

        self._sim.trace.fault("the archive's store is unavailable")
        self.store.outages += 1
        self._sim.world.after(duration_us, end)

    # -- nodes --

    def make_node(self, process: SimProcess) -> AzimuthNode:
        node = AzimuthNode(process)
        setup = ArchiveSetup(partial(self._open_worker, process), self.retention_ms, self.policy)
        node.inner.archiver.configure(setup)
        if (engine := node.engine) is not None:
            engine.on_executed.add(partial(self._on_executed, process, node))
        return node

    def _open_worker(self, process: SimProcess) -> SimWorker:
        def delay_us() -> int:
            self._latest_clock_ms = max(self._latest_clock_ms, process.wall_ms())
            is_slow = self.has_faults and self._rng.random() < 0.02
            return self._rng.randrange(1_000_000 if is_slow else self._delay_us_max)

        writer = ShardWriter(self.store, self._cluster, process.spec.shard, FixedKey(self.keys), self.policy)
        if self._sim.config.varies_archive:
            intercept(
                writer, "prune", lambda prune, cutoff_ms, shards: prune(cutoff_ms - self._margin_ms(), shards)
            )
        return SimWorker(process, writer, delay_us)

    def _margin_ms(self) -> int:
        """Return how long data are kept beyond the retention period. The product's hour exceeds any move, but
        also any run. So this margin just exceeds the longest move so far."""
        longest_ms = self._sim.owners.longest_move_us() // 1000
        return longest_ms and longest_ms + 2 * self._skew_ms + MARGIN_MS_MIN

    def _on_executed(self, process: SimProcess, node: AzimuthNode, end: int, effects: bytes) -> None:
        executed = self._executed.setdefault((process.id, node.raft.term), [])
        while executed and executed[-1].end > end - len(effects):  # undone by a restart of the engine
            executed.pop()
        executed.append(Execution(end, effects, process.wall_ms(), self.true_ms()))
        self._latest_clock_ms = max(self._latest_clock_ms, process.wall_ms())
        self._skew_ms = max(self._skew_ms, abs(process.wall_ms() - self.true_ms()) + 1)

    # -- checks --

    def catalog(self) -> Catalog:
        return Catalog(self.store, self._cluster.cluster_id)

    def _violate(self, time_ms: int, texts: Iterable[str]) -> None:
        for text in texts:
            self._sim.violate(Violation(ARCHIVE, "", f"the restore to {time_ms}: {text}"))

    def _check_promises_regularly(self) -> None:
        if self.has_faults:
            self._check_promises()
            self._sim.world.after(PROMISES_US, self._check_promises_regularly)

    def _check_promises(self) -> list[tuple[int, int]]:
        """Check rule 5, and return the ranges that can be restored now."""
        catalog = self.catalog()
        ranges = restorable_ranges(catalog, STEP_MS)
        for first, last in self._promises.check(catalog, ranges, self._latest_clock_ms - self.retention_ms):
            self._violate(last, [f"the times from {first} could be restored, and now only {ranges}"])
        return ranges

    def finish(self, go: Callable[[int], object]) -> None:
        """Heal the store and the clocks, wait for the archive and check restores. `go(us)` advances time."""
        sim = self._sim
        self._check_restores(self._check_promises())
        self.has_faults, self.store.failure_percent = False, 0.0
        ahead_ms = (
            max(self._latest_clock_ms, *(it.clock.wall_us() // 1000 for it in sim.machines.values())) + 1
        )
        for node in sim.machines:
            self._set_clock(node, ahead_ms * 1000)
        assert sim.safety is not None
        committed = {shard: history.effects_bytes for shard, history in sim.safety.shards.items()}
        deadline_us = sim.world.now + CATCH_UP_US
        while sim.world.now < deadline_us:
            go(PROMISES_US)
            if (ranges := self._check_promises()) and ranges[-1][1] > ahead_ms:
                plan = plan_restore(self.catalog(), ranges[-1][1])
                if all(replay.offset >= committed[replay.shard] for replay in plan.replays):
                    self._check_restores([(plan.time_ms, plan.time_ms)], samples=0)
                    return
        self._violate(ahead_ms, ["the archive does not reach it although everything is healed"])

    def checker(self) -> RestoreChecker:
        """Return a checker that knows everything that has been committed so far."""
        assert self._sim.safety is not None
        histories = {shard: self.history(shard) for shard in self._sim.safety.shards}  # also removed ones
        return RestoreChecker(histories, self.keys, self._skew_ms, self._sim.trace.marks)

    def history(self, shard: ShardId) -> ShardHistory:
        sim, marks = self._sim, MarkFormat(self._cluster.cluster_id)
        assert sim.safety is not None
        seen = sim.safety.shards[shard]
        history = ShardHistory(shard, sim.owners.first_owner, seen.log)
        history.add_executions(
            lambda term: self._executed.get((seen.leaders[term], term), ()),
            lambda effects: any(marks.candidates(effects)),
        )
        return history

    def _check_restores(self, ranges: Sequence[tuple[int, int]], samples: int = SAMPLES) -> None:
        """Restore the end of `ranges`, random times in them, and times at which slots were moving."""
        catalog, checker, rng = self.catalog(), self.checker(), self._rng
        times = [last for _, last in ranges[-1:]]
        times += (
            [rng.randrange(a, b + 1, STEP_MS) for a, b in rng.choices(ranges, k=samples)] if ranges else []
        )
        moving = self._times_of_moves() if samples else []
        for time_ms in [*times, *rng.sample(moving, min(len(moving), 2 * samples))]:
            try:
                plan = plan_restore(catalog, time_ms)
                self._sim.trace.marks["archive_restored"] += 1
                self._violate(time_ms, checker.check(catalog, plan))
                if time_ms in times[:2]:
                    folder = rng.choice(plan.replays).base.folder
                    self._violate(
                        time_ms, checker.check_without(catalog, plan, rng.choice(self.store.names(folder)))
                    )
            except SnapshotInvalid as error:
                if time_ms in times or not isinstance(error, NotRestorable):
                    self._violate(time_ms, [f"it is listed as restorable, but {error}"])

    def _times_of_moves(self) -> list[int]:
        """Return the times of the marks before and after each change of a slot record."""
        catalog, times = self.catalog(), set[int]()
        for generation in (each for generations in catalog.shards.values() for each in generations):
            for segment in generation.segments:
                for span in catalog.header(segment).timeline.spans:
                    pairs = pairwise(span)
                    times.update(
                        it.time_ms for a, b in pairs if a.slots_version != b.slots_version for it in (a, b)
                    )
        return sorted(times)
