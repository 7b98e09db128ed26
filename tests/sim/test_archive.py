"""The log archive and the log of flushes on simulated nodes: under random faults, and in scripted cases."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from azimuth.cluster.archive.plan import plan_restore, restorable_ranges
from azimuth.cluster.archive.replay import ReplayReader
from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.sim.archive.run import FOREVER_MS
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.faults.restore import Loading
from azimuth.cluster.sim.kernel.trace import NodeLog
from azimuth.cluster.sim.key_slots import tag_slot
from azimuth.cluster.sim.model.replay import replayed
from azimuth.cluster.sim.simulation import Simulation
from tests.sim.regressions.stage import MS, SECOND, Stage
from tests.support.seeds import seeds

pytestmark = pytest.mark.nightly

NATIVE = pytest.mark.parametrize("native", [False, True])


@pytest.mark.parametrize("seed", seeds(1, 20))
def test_restored_data_are_the_committed_history_under_all_faults(seed: int) -> None:
    config = swarm.draw_base_config(seed, draws_routers=False)
    outcome = Simulation(replace(config, archive=True, snapshot_bytes=config.snapshot_bytes or 1_000)).run()
    assert outcome.violations == []
    assert outcome.marks["archive_restored"]
    assert not outcome.marks.get("archive_history_lost")


def test_the_random_sweep_includes_archiving() -> None:
    assert 10 < sum(swarm.draw_client_config(seed).archive for seed in range(200)) < 40


class ArchiveStage(Stage):
    """A scripted cluster that archives everything to a store without faults of its own."""

    def __init__(self, **settings) -> None:
        super().__init__("register", **{"archive": True, "snapshot_bytes": 100_000, **settings})
        self.archive = self.sim.archive
        self.archive.store.failure_percent, self.archive.retention_ms = 0.0, FOREVER_MS
        self.archive.has_faults = False

    def run(self, script: Callable[[], None]) -> None:
        def checked() -> None:
            self.go(SECOND)
            script()
            self.archive.finish(self.sim.go)

        assert self.play(checked) == []

    def send(self, *words: str, shard: str = "0001") -> bytes:
        wire = self.wire(self.sim.primary_of(shard))
        wire.send(*words)
        self.until(lambda: bool(wire.raw), f"{words[0]} is answered")
        return wire.take()

    def write(self, count: int) -> None:
        for number in range(count):
            assert self.send("SET", "filler", f"{number:0100}") == b"+OK\r\n"

    def ranges(self) -> list[tuple[int, int]]:
        self.go(2 * SECOND)
        return restorable_ranges(self.archive.catalog(), 100)

    def keys_at(self, time_ms: int) -> list[bytes]:
        """Restore one shard at `time_ms`, run the checker on that, and return the keys."""
        catalog = self.archive.catalog()
        plan = plan_restore(catalog, time_ms)
        assert list(self.archive.checker().check(catalog, plan)) == []
        reader = ReplayReader(catalog, plan.replays[0], None, "")
        return [row[0] for row in replayed(b"".join(reader.base_file()), b"".join(reader.effects()))]


@NATIVE
def test_last_write_before_a_power_cut_of_all_nodes_is_restored_at_a_time_in_the_outage(native: bool) -> None:
    stage = ArchiveStage(native=native)

    def script() -> None:
        stage.go(3 * SECOND)
        stage.send("SET", "before", "1")
        start = stage.sim.faults.kill(stage.sim.machines_in_order, lose_unsynced=True)
        stage.go(1_100 * MS)
        in_outage = stage.archive.true_ms()
        stage.go(20 * SECOND)
        start()
        stage.primary()
        stage.send("SET", "after", "1")
        assert len(stage.ranges()) == 1
        assert stage.keys_at(in_outage) == [b"before"]

    stage.run(script)


def test_marks_do_not_take_the_log_from_the_native_path(monkeypatch: pytest.MonkeyPatch) -> None:
    stage, events = ArchiveStage(native=True), []
    stage.archive.policy = replace(stage.archive.policy, base_age_ms=FOREVER_MS)

    def script() -> None:
        for machine in stage.others():
            stage.node(machine).inner.snapshots._not_before_us = 1 << 62  # a snapshot does take the log
        stage.go(2 * SECOND)
        offset = stage.replica(stage.primary()).commit_offset
        monkeypatch.setattr(NodeLog, "debug", lambda log, event, **fields: events.append(event))
        stage.go(5 * SECOND)
        assert stage.replica(stage.primary()).commit_offset > offset
        assert stage.raft(stage.primary()).reclaim is not None
        assert "log_lent" not in events

    if not stage.sim.config.uses_native_path:
        pytest.skip("needs the C extension")
    stage.run(script)


def test_next_primary_continues_the_archive_after_a_short_outage_of_the_store() -> None:
    stage = ArchiveStage(snapshot_bytes=1_000)

    def script() -> None:
        stage.archive.interrupt_store(2 * SECOND)
        for _ in range(5):  # enough for every member to take snapshots beyond the archive
            stage.write(3)
            stage.go(100 * MS)
        old = stage.primary()
        assert "cannot archive the log (the store is unavailable)" in stage.node(old).inner.archiver.problem()
        stage.sim.faults.kill([old], lose_unsynced=False)
        stage.go(2 * SECOND)
        assert len(stage.ranges()) == 1
        assert not stage.sim.trace.marks["archive_gap"]
        assert not stage.node(stage.primary()).inner.archiver.problem()

    stage.run(script)


def test_a_long_outage_of_the_store_bounds_the_log_and_leaves_a_stated_gap() -> None:
    stage = ArchiveStage(snapshot_bytes=1_000)

    def script() -> None:
        stage.go(SECOND)
        stage.archive.store.outages += 1
        for _ in range(40):
            stage.write(5)
            stage.go(100 * MS)
        raft = stage.raft(stage.primary())
        assert raft.last_index - raft.first_index < 60
        assert stage.node(stage.primary()).inner.archiver.lag_ms() > 4_000
        stage.archive.store.outages -= 1
        assert len(stage.ranges()) == 2
        assert stage.sim.trace.marks["archive_gap"] == 1

    stage.run(script)


def test_an_idle_shard_defers_its_flushes_without_lag_and_archives_the_next_write() -> None:
    stage = ArchiveStage()
    stage.archive.policy = replace(stage.archive.policy, idle_flush_ms_max=60_000, base_age_ms=FOREVER_MS)

    def script() -> None:
        stage.go(20 * SECOND)
        archiver = stage.node(stage.primary()).inner.archiver
        stage.until(lambda: stage.archive.true_ms() - archiver.marker.archived.time_ms > 4_000, "it defers")
        assert archiver.lag_ms() < 2_000
        stage.write(1)
        assert stage.keys_at(stage.ranges()[-1][1]) == [b"filler"]

    stage.run(script)


def test_a_bulk_load_is_not_disturbed_by_marks_and_is_restored() -> None:
    stage = ArchiveStage(chunk_bytes=50)

    def script() -> None:
        stage.write(2)
        stage.go(500 * MS)
        before = stage.archive.true_ms()
        loading = Loading(stage.sim, stage.primary())
        stage.go(2 * SECOND)  # marks follow the offset that the loader has seen
        loading.go_on(600 * MS)
        stage.until(lambda: stage.sim.trace.marks["began_anew"] == 3, "the file is loaded")
        stage.primary()
        assert stage.keys_at(before) == [b"filler"]
        assert stage.keys_at(stage.ranges()[-1][1]) == [b"filler", loading.key]

    stage.run(script)


def test_a_bulk_load_is_refused_if_a_client_has_written_between_marks() -> None:
    stage = ArchiveStage()

    def script() -> None:
        stage.go(500 * MS)
        loading = Loading(stage.sim, stage.primary())
        assert loading.steps
        stage.write(1)
        stage.go(1_500 * MS)
        loading.step()
        assert not loading.steps

    stage.run(script)


@pytest.mark.parametrize("skew_ms", [-700, 700])
def test_a_moving_slot_has_one_owner_at_every_time_although_clocks_differ(skew_ms: int) -> None:
    stage = ArchiveStage(shards=2)

    def script() -> None:
        sim, slot = stage.sim, tag_slot(stage.sim, "0001")
        sim.faults.jump_wall([it for it in sim.machines_in_order if it.shard == "0002"], skew_ms * MS)
        stage.send("SET", f"{{{sim.tags['0001']}}}moved", "1")
        stage.go(2 * SECOND)
        sim.planned.move([SlotRange(slot, slot)], "0002")
        ((first, last),), catalog, checker = stage.ranges(), stage.archive.catalog(), stage.archive.checker()
        plans = [plan_restore(catalog, time_ms) for time_ms in range(first, last, 100)]
        assert [text for plan in plans for text in checker.check(catalog, plan)] == []
        assert max(len(plan.replays) for plan in plans) == (3 if skew_ms > 0 else 2)

    stage.run(script)


@NATIVE
@pytest.mark.parametrize("delay_ms", [0, 480, 970])
def test_the_event_of_a_flush_names_times_that_restore_the_data_before(
    native: bool, delay_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage, events = ArchiveStage(native=native), []
    monkeypatch.setattr(NodeLog, "info", lambda log, event, **fields: events.append((event, fields)))

    def script() -> None:
        stage.send("SET", "key", "*1\r\n$8\r\nFLUSHALL\r\n")
        stage.go(2 * SECOND + delay_ms * MS)
        stage.send("FlushAll")
        last_ms = stage.ranges()[-1][1]
        (flush,) = [fields for event, fields in events if event == "flushed"]
        assert (flush["command"], flush["user"], flush["address"]) == ("FLUSHALL", "default", "script")
        assert (
            stage.keys_at(flush["before_ms"]) == stage.keys_at(flush["began_ms"] // 1000 * 1000) == [b"key"]
        )
        assert stage.keys_at(last_ms) == []

    stage.run(script)


def test_the_checker_reports_wrong_data_a_wrong_time_and_a_wrong_owner() -> None:
    stage = ArchiveStage(shards=2)

    def script() -> None:
        stage.go(SECOND)
        before_ms = stage.archive.true_ms() - 100
        stage.send("SET", f"{{{stage.sim.tags['0001']}}}key", "1")
        last_ms, catalog, checker = stage.ranges()[-1][1], stage.archive.catalog(), stage.archive.checker()
        early, late = plan_restore(catalog, before_ms), plan_restore(catalog, last_ms)
        a, b = late.replays

        def verdict(plan) -> str:
            return next(checker.check(catalog, plan))

        assert "it lacks a write" in verdict(late._replace(replays=early.replays))
        assert "it includes a write" in verdict(early._replace(replays=late.replays))
        assert "did not own it" in verdict(
            late._replace(replays=[a._replace(slots=b.slots), b._replace(slots=a.slots)])
        )
        assert "slot" in verdict(late._replace(replays=[a]))
        checker._histories["0001"].entries = stage.archive.history("0002").entries
        assert "differ from the committed data" in verdict(late)

    stage.run(script)
