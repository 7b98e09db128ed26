"""Runs that reach rare paths of a write: a refused ROLE, a reply that is too large to record, and a damaged
batch of several records. tests/mutants/sim_rare_paths.py has the bugs that each must find."""

import random

import pytest

from azimuth.cluster import native
from azimuth.cluster.scenario.workloads.history import Result
from azimuth.cluster.scenario.workloads.values import size_of
from azimuth.cluster.shard.ledger import RECORDED_REPLY_BYTES_MAX
from azimuth.cluster.sim.faults import profiles, value_sizes
from azimuth.cluster.sim.faults.swarm import draw_base_config
from azimuth.cluster.sim.kernel.config import SimConfig, WorkloadConfig
from azimuth.cluster.sim.simulation import Simulation
from azimuth.cluster.wal.format import MARK
from tests.shard.snapshot.harness import new_disk
from tests.sim.regressions.stage import SECOND, Stage

pytestmark = pytest.mark.nightly

paths = pytest.mark.parametrize(
    "is_native",
    [False, True][: 1 + bool(native.core)],
    ids=lambda is_native: "native" if is_native else "python",
)


@paths
def test_write_waits_for_its_commit_if_the_engine_refuses_role(is_native):
    workloads = tuple(WorkloadConfig(kind, 2, 50.0, keys=1) for kind in ("list", "transaction"))
    config = SimConfig(1, shards=1, native=is_native, duration_us=SECOND, workloads=workloads)
    outcome = Simulation(profiles.add_long_scripts(random.Random(1), config)).run()
    assert outcome.violations == []
    assert outcome.marks["long_script"] >= 2
    assert {Result.OK, Result.FAIL} <= {op.result for op in outcome.history}


@paths
def test_forwarded_write_with_a_large_reply_gets_a_record(is_native):
    config = SimConfig(
        1, shards=1, native=is_native, plain=True, avoids_primary=True, duration_us=SECOND, workloads=()
    )
    outcome = Simulation(value_sizes.add_large_replies(random.Random(1), config)).run()
    assert outcome.violations == []
    assert any(
        op.command == "SETGET" and size_of(op.reply) > RECORDED_REPLY_BYTES_MAX for op in outcome.history
    )


def test_log_with_a_flipped_bit_in_its_first_batch_is_set_aside():
    stage = Stage("list", snapshot_bytes=1 << 20)

    def script():
        for _ in range(5):
            stage.acked(stage.rpush())
        stage.settle()
        damaged = stage.others(stage.primary())[0]
        stage.kill(damaged)
        file = damaged.disk.names[damaged.log_paths()[0]]
        first_record = file.durable.index(MARK, 1)  # behind the segment's header; its batch has more records
        file.rot(first_record + len(MARK), 0)
        damaged.disk.damages = damaged.disk.flips = 1
        stage.start(damaged)
        stage.until(lambda: stage.sim.trace.marks["log_set_aside"] == 1, "the damaged log is used")
        stage.acked(stage.rpush(stage.primary()))

    assert stage.play(script) == []


def test_flipped_bit_in_a_snapshot_does_not_excuse_an_undetected_one_in_the_log():
    _, disk = new_disk()
    for name in ("wal/1", "snapshots/1"):
        disk.create(name, 4).write(0, b"data")
        disk.rot_file(name)
        assert disk.has_one_flip_in_log
    disk.rot_file("wal/1")
    assert not disk.has_one_flip_in_log


def test_several_seeds_have_long_scripts_and_large_replies_on_the_native_path():
    configs = [
        config
        for config in map(draw_base_config, range(500))
        if config.native and config.read_mode == "lease"
    ]
    assert sum(config.plot == "long scripts" for config in configs) >= 3
    forwarding = [config for config in configs if config.plot == "forwarded writes"]
    assert sum(config.workloads[-1].kind == "chain" for config in forwarding) >= 3
