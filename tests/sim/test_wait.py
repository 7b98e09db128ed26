"""WAIT in the simulator: it counts the replicas that have applied the writes, and WAITAOF those that have
logged them."""

from dataclasses import replace

import pytest

from azimuth.cluster.raft.messages import AppendEntries
from azimuth.cluster.sim import waiting_client
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.kernel.config import SimConfig, WorkloadConfig
from azimuth.cluster.sim.simulation import Simulation
from azimuth.cluster.sim.waiting_client import check_role, check_wait
from tests.sim.regressions.stage import MS, SECOND, Stage
from tests.support.seeds import seeds

pytestmark = pytest.mark.nightly

BOTH_PATHS = pytest.mark.parametrize("native", [True, False], ids=["native", "python"])


def ask(stage, machine, *words):
    """Send a command on a new connection, and return its reply at the instant the node sends it."""
    wire = stage.wire(machine)
    wire.send(*words)
    assert stage.until(lambda: wire.raw != b"", "a reply")
    return wire.raw


@pytest.mark.parametrize("seed", seeds(1, 20))
def test_no_counted_replica_is_stale_under_all_faults(seed, monkeypatch):
    counts = []
    monkeypatch.setattr(
        waiting_client, "check_wait", lambda *args: counts.append(args[-1]) or check_wait(*args)
    )
    config = replace(
        swarm.draw_base_config(seed, draws_routers=False), replica_readers=1, engine_lag_us=20 * MS
    )
    assert Simulation(config).run().violations == []
    assert any(counts) or seed >= 1, "the quick seed must count a replica"


def test_wait_and_role_cover_the_writes_that_the_native_path_has_acknowledged(monkeypatch):
    offsets = []
    monkeypatch.setattr(
        waiting_client, "check_role", lambda *args: offsets.append(args[1]) or check_role(*args)
    )
    writes = (WorkloadConfig("counter", 2, 200.0, 2),)
    config = SimConfig(1, native=True, shards=1, workloads=writes, duration_us=SECOND, replica_readers=1)
    assert Simulation(config).run().violations == []
    assert any(offsets)


@BOTH_PATHS
def test_wait_returns_after_slow_engines_have_applied_the_write_and_waitaof_before(native):
    stage = Stage("register", native=native, engine_lag_us=50 * MS)

    def script():
        primary = stage.primary()
        stage.go(SECOND)
        for _ in range(5):
            stage.acked(stage.set())
            offset = stage.sim.safety.shards[primary.shard].effects_bytes
            assert ask(stage, primary, "WAITAOF", "1", "2", "0") == b"*2\r\n:1\r\n:2\r\n"
            assert check_wait(stage.sim, primary, offset, 1) is not None
            assert ask(stage, primary, "WAIT", "0", "0") == b":0\r\n"
            assert ask(stage, primary, "WAIT", "2", "0") == b":2\r\n"
            assert check_wait(stage.sim, primary, offset, 2) is None

    assert stage.play(script) == []


@BOTH_PATHS
def test_wait_needs_no_tick_and_no_heartbeat_interval(native):
    stage = Stage("register", native=native, delay_max_us=200)

    def script():
        primary = stage.primary()
        stage.go(SECOND)
        for _ in range(30):
            stage.acked(stage.set())
            began_us = stage.sim.world.now
            assert ask(stage, primary, "WAIT", "2", "0") == b":2\r\n"
            assert stage.sim.world.now - began_us < 5 * MS  # of simulated time

    assert stage.play(script) == []


def test_wait_that_does_not_block_counts_the_responsive_replicas_of_an_idle_shard():
    stage = Stage("register")

    def script():
        primary = stage.primary()
        stage.acked(stage.set())
        stage.go(SECOND)
        assert ask(stage, primary, "WAIT", "0", "0") == b":2\r\n"
        stage.kill(stage.others(primary)[0])
        stage.go(SECOND)
        assert ask(stage, primary, "WAIT", "0", "0") == b":1\r\n"

    assert stage.play(script) == []


def test_journal_only_member_counts_only_after_the_replica():
    stage = Stage("register", replicas=1, engine_lag_us=50 * MS)

    def script():
        primary = stage.primary()
        assert sorted(machine.spec.journal_only for machine in stage.others(primary)) == [False, True]
        stage.acked(stage.set())
        assert ask(stage, primary, "WAIT", "1", "10") == b":0\r\n"
        assert ask(stage, primary, "WAIT", "2", "0") == b":2\r\n"

    assert stage.play(script) == []


def test_replica_that_has_not_learned_the_commit_is_not_counted():
    stage = Stage("register")

    def script():
        primary = stage.primary()
        stage.settle()
        node = stage.node(stage.others(primary)[0])
        receive, known = node.on_message, node.raft.commit_index

        def hide_commit(sender, message):
            is_append = isinstance(message, AppendEntries)
            receive(sender, message._replace(commit_index=known) if is_append else message)

        node.on_message = hide_commit
        stage.acked(stage.set())
        assert ask(stage, primary, "WAIT", "2", "300") == b":1\r\n"
        node.on_message = receive

    assert stage.play(script) == []
