"""The change feed in short runs with many slot moves. tests/mutants/sim_feed.py shows that they can fail."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.sim.archive.run import FOREVER_MS
from azimuth.cluster.sim.changes.run import with_feed
from azimuth.cluster.sim.faults.swarm import draw_config
from azimuth.cluster.sim.kernel.config import PlannedCommand, PlannedFault, SimConfig, WorkloadConfig
from azimuth.cluster.sim.key_slots import tag_slot
from azimuth.cluster.sim.operators.draw import draw_operators
from azimuth.cluster.sim.simulation import Simulation
from tests.sim.regressions.stage import MS, SECOND, Stage

pytestmark = pytest.mark.ci

DURATION_US = 3_000_000


def moves_config(seed, **settings):
    rng = random.Random(seed)
    moves = (
        PlannedFault(at_us, "move_slots", rng.random(), 200_000, rng.random())
        for at_us in range(100_000, DURATION_US, 200_000)
    )
    config = SimConfig(
        seed,
        shards=rng.choice((2, 3)),
        replicas=1,
        raft=RaftConfig(tick_ms=20),
        workloads=(WorkloadConfig("register", 1, 30.0, 2),),
        duration_us=DURATION_US,
        faults=tuple(moves),
        resting_keys=12,
        move_clients=True,
    )
    return with_feed(replace(config, **settings))


def added_shard_config(seed):
    kinds = ("shard add", "slots rebalance")
    commands = tuple(PlannedCommand(0, kind, seed) for kind in kinds)
    config = draw_operators(SimConfig(seed))
    quiet = {"faults": (), "loses_a_shard": False, "reverts_a_shard": False, "outdated_node_percent": 0}
    small = {"shards": 1, "replicas": 1, "resting_keys": 12, "limits": (), "snapshot_bytes": 20_000}
    return with_feed(replace(config, commands=commands, node_files="current", **quiet, **small))


def marks_of(configs):
    """Run `configs`, which must pass, and return the sums of their marks."""
    marks = Counter()
    for config in configs:
        outcome = Simulation(config).run()
        assert not outcome.violations, (config.seed, outcome.violations)
        marks.update(outcome.marks)
    return marks


def test_feed_has_each_change_once_while_slots_move():
    marks = marks_of(map(moves_config, range(2)))
    assert marks["feed_changes_checked"] > 100 and not marks["feed_gone"]
    assert marks["feed_expiries_in_moves"] and marks["feed_reader_killed"]


def test_feed_follows_slots_to_an_added_shard():
    marks = marks_of([added_shard_config(0)])
    assert marks["reached:decision_committed"] and marks["feed_changes_checked"] and not marks["feed_gone"]


class FeedStage(Stage):
    """A cluster whose feed is read without faults."""

    def __init__(self, **settings):
        super().__init__(replicas=1, feed=True, raft=RaftConfig(tick_ms=20), **settings)
        self.feed, self.consumer = self.sim.feed, self.sim.feed.consumers[0]
        self.feed.setting.has_faults = False

    def start_feed(self):
        self.feed.start()
        self.until(lambda: self.consumer.checkpoints, "the feed has begun")

    def write(self, first_owner):
        slot = tag_slot(self.sim, first_owner)
        wire = self.wire(self.sim.primary_of(self.sim.owner(slot)))
        wire.send("SET", f"{{{self.sim.tags[first_owner]}}}key", "x" * 100)
        self.until(lambda: wire.raw == b"+OK\r\n", "the write is acknowledged")

    def move(self, source, target):
        primary, slot = self.sim.primary_of(source), tag_slot(self.sim, source)
        primary.process.guarded(lambda: primary.node.move_slots([slot], target))
        self.until(lambda: self.sim.owner(slot) == target, "the slot is given")
        self.go(600 * MS)  # for the gossip


def test_gossip_about_a_move_does_not_let_its_target_overtake_its_source():
    stage = FeedStage(shards=3)

    def script():
        stage.start_feed()
        stage.consumer.stall("0001", stage.sim.world.now + 2 * SECOND)
        stage.write("0001")
        stage.move("0001", "0002")
        stage.write("0001")
        stage.move("0003", "0002")
        stage.feed.finish()

    assert stage.play(script) == []
    assert [change.shard for change in stage.consumer.changes] == ["0001", "0002"]


@pytest.mark.parametrize("archive", [True, False])
def test_reader_that_returns_after_a_compaction_continues_from_the_archive_or_fails(archive):
    stage = FeedStage(shards=1, snapshot_bytes=400, archive=archive)
    if archive:
        stage.sim.archive.retention_ms, stage.sim.archive.has_faults = FOREVER_MS, False

    def script():
        stage.start_feed()
        stage.consumer.stop()
        for _ in range(40):
            stage.write("0001")
            stage.go(50 * MS)
        stage.consumer.start()
        stage.feed.finish()

    assert stage.play(script) == []
    assert (len(stage.consumer.changes), stage.consumer.times_gone) == ((40, 0) if archive else (0, 1))
    assert bool(stage.sim.trace.marks["feed_archive_reads"]) == archive


def test_some_random_runs_read_the_feed_with_and_without_an_archive_and_beside_operators():
    runs = [config for config in map(draw_config, range(50)) if config.feed]
    assert {(it.archive, bool(it.commands)) for it in runs} >= {(False, False), (True, False), (False, True)}
