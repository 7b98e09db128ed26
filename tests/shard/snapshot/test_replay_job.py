"""Tests of the replay job: it produces a correct snapshot or none, and leaves no files behind after a
failure."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import pytest

from azimuth.cluster.engine.protocol import EngineEvents
from azimuth.cluster.raft.messages import Entry
from azimuth.cluster.shard.snapshot import store
from azimuth.cluster.shard.snapshot.job import STALL_US, JobServices, Origin, Phase, Target
from azimuth.cluster.shard.snapshot.manifest import Snapshot, StreamPoint
from azimuth.cluster.shard.snapshot.replay_job import ReplayJob
from azimuth.cluster.sim.kernel.scheduler import World
from azimuth.cluster.sim.model.engine import ModelEngine, _State
from azimuth.cluster.types import Index, Offset
from tests.shard.snapshot.fakes import Marks
from tests.shard.snapshot.harness import (
    CLUSTER,
    SHARD,
    Files,
    effects_log,
    effects_of,
    files_of,
    new_disk,
    point_of,
    settle,
)

ENTRIES = effects_log(300)
WORKING = [phase for phase in Phase if phase not in (Phase.FORK, Phase.OVER)]
Done = tuple[Snapshot | None, str]


def is_running(engine: ModelEngine) -> bool:
    return engine._state is not _State.STOPPED


class Clock:
    def __init__(self, world: World) -> None:
        self._world = world

    def now_us(self) -> int:
        return self._world.now


class Bench:
    def __init__(self, entries: Sequence[Entry] = ENTRIES, seed: int = 1) -> None:
        self.world, self.disk = new_disk(seed)
        self.files = Files(self.world, self.disk)
        self.entries = entries
        self.engines: list[ModelEngine] = []
        self.engine_kind: type[ModelEngine] = ModelEngine
        self.done: list[Done] = []
        self.log = Marks()
        self.slice_bytes: list[int] = []

    def engine(self, events: EngineEvents) -> ModelEngine:
        engine = self.engine_kind(
            events=events,
            clock=Clock(self.world),
            defer=lambda act: self.world.after(20, act),
            files=self.files,
        )
        self.engines.append(engine)
        return engine

    def read(self, low: Index, high: Index, bytes_max: int) -> list[Entry]:
        self.slice_bytes.append(bytes_max)
        return list(self.entries[low - 1 : min(high, low + 30)])

    def job(self, base: Snapshot | None = None, target: int | StreamPoint = 300) -> ReplayJob:
        services = JobServices(
            files=self.files,
            call_later=self.world.after,
            wall_ms=lambda: 1_700_000_000_000,
            access=lambda: "",
            has_free_space=lambda size: True,
            log=self.log,
            on_done=lambda snapshot, reason: self.done.append((snapshot, reason)),
        )
        point = target if isinstance(target, StreamPoint) else point_of(self.entries, target)
        end = Target(point, Origin(CLUSTER, SHARD, ("0-16383",)))
        return ReplayJob(services, make_engine=self.engine, base=base, target=end, read=self.read)

    def run(self, job: ReplayJob, until: Callable[[], bool] | None = None) -> None:
        job.start()
        self.go_on(until)

    def go_on(self, until: Callable[[], bool] | None = None) -> None:
        ended = self.world.run_until(self.world.now + 10_000_000, until or (lambda: bool(self.done)))
        assert ended, "it does not come to an end"

    def made(self, base: Snapshot | None = None, target: int = 300) -> Snapshot:
        self.run(self.job(base, target))
        snapshot, reason = self.done.pop()
        assert snapshot is not None, reason
        return snapshot

    def assert_idle(self) -> None:
        """Assert that no timer, file operation or engine is active any more."""
        self.world.run_until(self.world.now + 5_000_000)
        before = (self.files.calls, list(self.disk.list()), list(self.done))
        self.world.run_until(self.world.now + 2 * STALL_US)
        assert before == (self.files.calls, list(self.disk.list()), list(self.done))
        assert not any(is_running(engine) for engine in self.engines)


def digest_of(entries: Sequence[Entry]) -> str:
    """Return the digest of an engine that is fed all `entries`."""
    digests: list[str] = []
    bench = Bench()

    class Events:
        def on_feed_requested(self, offset: Offset | None) -> None:
            engine.feed_full(Offset(0), None)
            engine.feed(effects_of(entries))
            engine.ask_digest(lambda offset, digest: digests.append(digest))

        def __getattr__(self, name: str) -> Any:
            return lambda *arguments: None

    engine = bench.engine(Events())
    engine.boot()
    bench.world.run_until(bench.world.now + 1_000_000)
    return digests[0]


def test_manifest_matches_the_log_and_data_matches_a_full_replay() -> None:
    bench = Bench()
    snapshot = bench.made(target=300)
    point = point_of(ENTRIES, 300)
    assert snapshot.point == point
    assert (snapshot.cluster_id, snapshot.shard, snapshot.slots) == (CLUSTER, SHARD, ("0-16383",))
    assert (snapshot.engine_version, snapshot.created_ms) == ("model 9.1", 1_700_000_000_000)
    assert snapshot.digest == digest_of(ENTRIES)
    assert store.load(bench.disk) == [snapshot]
    store.verify(bench.disk, snapshot)
    bench.assert_idle()
    assert bench.disk.list() == files_of(snapshot)
    bench.disk.on_power_cut()
    assert store.load(bench.disk) == [snapshot]


def test_incremental_snapshot_equals_one_from_the_whole_log() -> None:
    bench = Bench()
    base = bench.made(target=120)
    bench.entries = [*[Entry(one.index, one.term, one.kind, b"") for one in ENTRIES[:120]], *ENTRIES[120:]]
    job = bench.job(base, point_of(ENTRIES, 300))
    bench.run(job)
    snapshot, _ = bench.done.pop()
    whole = Bench().made(target=300)
    assert snapshot is not None
    assert (snapshot.digest, snapshot.sha256, snapshot.point) == (whole.digest, whole.sha256, whole.point)
    assert job.done_bytes == job.total_bytes == whole.offset - base.offset
    assert store.load(bench.disk) == [base, snapshot]


def test_snapshot_after_only_no_ops_has_the_same_data() -> None:
    bench = Bench(effects_log(42)[:41])  # entry 41 is a no-op
    base = bench.made(target=40)
    snapshot = bench.made(base, 41)
    assert (snapshot.index, snapshot.offset, snapshot.digest) == (41, base.offset, base.digest)


def failed(bench: Bench, *kept: Snapshot) -> str:
    """Assert that the job failed and left only the snapshots in `kept`, and return the reason."""
    assert len(bench.done) == 1
    snapshot, reason = bench.done[0]
    assert snapshot is None
    bench.assert_idle()
    assert len(bench.done) == 1
    assert [name for name in bench.disk.list() if not name.endswith(".bad")] == files_of(*kept)
    assert store.load(bench.disk) == list(kept)
    return reason


def test_a_log_that_does_not_continue_the_base_makes_no_snapshot() -> None:
    bench = Bench()
    base = bench.made(target=120)
    bench.entries = effects_log(300, keys=7)
    bench.run(bench.job(base))
    assert failed(bench, base).startswith("the log does not continue the last snapshot: entry 122 continues")


def test_stream_checksum_mismatch_fails_the_job() -> None:
    bench = Bench()
    point = point_of(ENTRIES, 300)
    bench.run(bench.job(target=StreamPoint(point.index, point.term, point.offset, point.crc ^ 1)))
    assert failed(bench) == "what was fed is not the committed stream"


@pytest.mark.parametrize("phase", [one for one in WORKING if one is not Phase.PUBLISH])
def test_an_engine_that_dies_in_any_phase_ends_the_job(phase: Phase) -> None:
    bench = Bench()
    base = bench.made(target=120)
    job = bench.job(base)
    bench.run(job, lambda: job.phase is phase)
    while not is_running(bench.engines[-1]):  # the engine is being restarted
        bench.go_on(lambda: True)
    assert job.phase is phase
    bench.engines[-1].crash("oom")
    bench.go_on()
    assert failed(bench, base) == "the engine died: oom"
    assert (bench.log.errors == ["snapshot_quarantined"]) == (phase is Phase.REHEARSE)
    assert job.failed_in is phase


@pytest.mark.parametrize("phase", WORKING)
def test_aborted_job_stops_and_the_next_job_removes_its_files(phase: Phase) -> None:
    bench = Bench()
    base = bench.made(target=120)
    job = bench.job(base)
    bench.run(job, lambda: job.phase is phase)
    job.abort()
    bench.assert_idle()
    assert bench.done == []
    assert bench.disk.list() in (files_of(base), [*files_of(base), store.temporary_name(300)])
    snapshot = bench.made(base, 290)
    assert bench.disk.list() == files_of(base, snapshot)


@pytest.mark.parametrize("phase", WORKING)
def test_broken_feed_fails_the_job_or_leaves_a_correct_snapshot(phase: Phase) -> None:
    bench = Bench()
    job = bench.job()
    bench.run(job, lambda: job.phase is phase)
    bench.engines[-1].break_feed()
    bench.go_on()
    snapshot, _ = bench.done[0]
    if snapshot is None:
        assert failed(bench) == "the engine lost its feed"
    else:
        assert snapshot.digest == digest_of(ENTRIES)


def test_dump_damaged_before_verification_is_quarantined_and_reported() -> None:
    bench = Bench()
    base = bench.made(target=120)
    for _ in range(3):
        job = bench.job(base)
        bench.run(job, lambda job=job: job.phase is Phase.REHEARSE)  # type: ignore[misc]  # bound now
        bench.disk.names[store.temporary_name(300)].rot(500, 3)
        bench.go_on()
        assert "damaged" in failed(bench, base)
        bench.done.clear()
    assert bench.log.errors == ["snapshot_quarantined"] * 3
    assert [name for name in bench.disk.list() if name.endswith(".bad")] == ["snapshot-000000000300.tmp.bad"]


class Forgetful(ModelEngine):
    """An engine whose dump is a valid file but lacks a key."""

    def _dump(self, name: str) -> str:
        kept = self._db.data.pop(b"key1")
        try:
            return super()._dump(name)
        finally:
            self._db.data[b"key1"] = kept


def test_valid_dump_with_wrong_data_fails_verification() -> None:
    bench = Bench()
    bench.engine_kind = Forgetful
    for target in (290, 300):
        bench.run(bench.job(target=target))
        assert failed(bench) == "its data differ after reloading it"
        bench.done.clear()
    assert bench.log.errors == ["snapshot_quarantined"] * 2
    assert bench.disk.list() == ["snapshot-000000000300.tmp.bad"]  # the newest only


def test_on_a_full_disk_nothing_is_left_and_the_next_job_succeeds() -> None:
    bench = Bench()
    base = bench.made(target=120)
    bench.disk.full = True
    bench.run(bench.job(base))
    assert failed(bench, base).startswith("the engine could not write it: ")
    bench.done.clear()
    job = bench.job(base)
    bench.disk.full = False
    bench.run(job, lambda: job.phase is Phase.REHEARSE)
    bench.disk.full = True  # no space for the manifest
    bench.go_on()
    assert failed(bench, base).startswith("it could not be published: ")
    bench.done.clear()
    bench.disk.full = False
    assert bench.made(base, 299).index == 299


def test_failed_sync_fails_the_job_and_publishes_nothing() -> None:
    reasons = set()
    for at in (Phase.DUMP, Phase.REHEARSE):
        for failures in range(1, 5):
            bench = Bench(seed=failures)
            job = bench.job()
            bench.run(job, partial(lambda job, at: job.phase is at, job, at))
            if at is Phase.REHEARSE:
                bench.disk.fail_syncs_at = failures
            else:
                bench.disk.fail_syncs = 1
            bench.go_on()
            bench.world.run_until(bench.world.now + 1_000_000)
            bench.disk.on_power_cut()
            bench.disk.begin()
            bench.disk.fail_syncs_at = 0
            found = store.load(bench.disk)
            for snapshot in found:
                store.verify(bench.disk, snapshot)
            made = bench.done[0][0]
            assert found == ([] if made is None else [made])
            reasons.add(bench.done[0][1].partition(":")[0])
    assert {"it could not be made durable", "it could not be published"} <= reasons


def test_unresponsive_engine_fails_the_job_after_a_timeout() -> None:
    bench = Bench()

    class Silent(ModelEngine):
        def ask_digest(self, on_digest: Callable[[Offset, str], None]) -> None: ...

    bench.engine_kind = Silent
    job = bench.job()
    bench.run(job, lambda: job.phase is Phase.DIGEST)
    bench.world.run_until(bench.world.now + 3 * STALL_US)
    assert failed(bench) == "it made no progress for 30 s"


def test_leftovers_of_an_earlier_job_are_gone_before_the_engine_writes() -> None:
    bench = Bench()
    for name in ("snapshot-000000000007.tmp", "snapshot-000000000008.rdb"):
        bench.disk.put(name, b"x")
    settle(bench.world, bench.disk)
    assert bench.disk.list() != []
    assert bench.disk.list() and files_of(bench.made()) == bench.disk.list()
