"""The list of excuses, and the limits of single excuses."""

import re
from collections import Counter
from contextlib import nullcontext

import pytest

from azimuth.cli.sim.coverage.lines import CLUSTER_DIRECTORY
from azimuth.cluster.scenario.checkers import check_history
from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.scenario.workloads.history import Op, Result
from azimuth.cluster.sim.invariants.abandoned_commands import ABANDONED
from azimuth.cluster.sim.invariants.deadlines import serve_deadline_us
from azimuth.cluster.sim.kernel.config import SimConfig, WorkloadConfig
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.sim.simulation import Broken, Simulation
from azimuth.cluster.sim.subjects import azimuth as subject
from azimuth.cluster.wal.recovery import Recovery
from tests.scenario.checkers.support import story
from tests.sim.forwarding_stage import connect_through_follower, plain_stage
from tests.sim.regressions.stage import MS, SECOND, Stage

THREE_MESSAGES = "2-3 PUBLISH a = 1\n4-5 PUBLISH b = 1\n6-7 PUBLISH c = 1"


def judge(history):
    """Return the kinds of the violations in `history`, and the excuses that it needs."""
    marks = Counter()
    return [violation.kind for violation in check_history(history, marks=marks)], marks


def test_every_excuse_is_used_by_a_check():
    files = [file for name in ("scenario", "sim") for file in (CLUSTER_DIRECTORY / name).rglob("*.py")]
    source = "".join(file.read_text(encoding="utf-8") for file in files)
    assert set(re.findall(r"\bExcuse\.([A-Z_]+)", source)) == set(Excuse.__members__)


@pytest.mark.parametrize(
    ("workload", "text", "excuses"),
    [
        ("queue", "0-1 PUSH a = 1\n2-3 TAKE ?\n4-5 REST = [] final", {"pop_in_doubt": 1}),
        ("queue", "0-1 PUSH a = 1\n2-3 TAKE ?\n4-5 REST = [a] final", {}),
        ("broadcast", f"0-9 LISTEN = [a c]\n{THREE_MESSAGES}", {"message_given_up": 1}),
        ("message", f"0-9 LISTEN = [b]\n{THREE_MESSAGES}", {}),
        ("broadcast", f"0-9 LISTEN = [a b c]\n{THREE_MESSAGES}", {}),
    ],
)
def test_excuse_is_counted_only_if_the_history_needs_it(workload, text, excuses):
    assert judge(story(workload, text)) == ([], excuses)


@pytest.mark.parametrize(
    ("read_ms", "reply", "uses"), [(980, "a", 0), (980, None, 1), (1_020, "a", 1), (1_020, None, 0)]
)
def test_expiry_that_is_a_little_early_or_late_needs_an_excuse(read_ms, reply, uses):
    write = Op(0, 0, "session", "SET", "k", ["a", 1_000], 0, 1, Result.OK)
    read = Op(1, 1, "session", "GET", "k", None, read_ms * 1000, read_ms * 1000 + 1, Result.OK, reply)
    assert judge([write, read]) == ([], Counter(expiry_clock_skew=uses))


def test_former_leader_may_not_pass_an_abandoned_write_on():
    sim = Simulation(SimConfig(seed=1, shards=1, plain=True))
    (follower, former, leader), write = sim.machines, [b"SET", b"k", b"v1"]
    abandoned = sim.settlement.abandoned
    abandoned.on_client_gone(follower, pack(write), sim.world.now)
    sim.go(SECOND)
    abandoned.on_forwarded(former, leader, write)
    assert [violation.kind for violation in sim.violations] == [ABANDONED]


@pytest.mark.parametrize("is_own_shard", [False, True])
def test_snapshot_transfer_extends_only_the_deadline_of_its_own_shard(is_own_shard, monkeypatch):
    sim = Simulation(SimConfig(seed=1, shards=2, workloads=(WorkloadConfig("register", 1, 10.0, keys=2),)))
    sim._boot()
    installing = property(lambda node: node.inner.shard.id == sim.shards[0 if is_own_shard else 1])
    monkeypatch.setattr(subject.AzimuthNode, "installing", installing)
    due_us = sim.world.now + serve_deadline_us(sim.config) + 100 * MS
    monkeypatch.setattr(sim, "_serves", lambda shard: shard != sim.shards[0] or sim.world.now > due_us)
    sim.accepting = True
    with nullcontext() if is_own_shard else pytest.raises(Broken):
        sim._liveness_phase()
    assert sim.trace.marks["snapshot_transfer"] == is_own_shard


@pytest.mark.parametrize("is_last_batch_intact", [False, True])
def test_recovery_may_cut_off_a_damaged_batch_only_if_nothing_later_is_intact(
    is_last_batch_intact, monkeypatch
):
    monkeypatch.setattr(Recovery, "_check_torn_write", lambda *args, **options: None)
    monkeypatch.setattr("azimuth.cluster.wal.recovery.may_be_torn", lambda *args: True)
    stage = Stage("list", snapshot_bytes=1 << 20)

    def script():
        for _ in range(5):
            stage.acked(stage.rpush())
            stage.settle()
        damaged = stage.others(stage.primary())[0]
        *_, third_last, second_last, last = stage.sim.safety._disks[damaged.id].records._records.values()
        stage.kill(damaged)
        for record in [third_last, second_last, last][: 2 if is_last_batch_intact else 3]:
            record.file.rot(record.end - 1, 0)
            damaged.disk.damages += 1
        stage.start(damaged)
        stage.go(100 * MS)

    violations = stage.play(script)
    assert ["intact in a later batch" in text for text in violations] == [True] * is_last_batch_intact


def test_router_soon_reaches_the_nodes_again_after_its_polls_are_lost_in_a_power_cut():
    stage = plain_stage(router=True)

    def script():
        client, *machines = connect_through_follower(stage)
        stage.sim.faults.pause(machines)
        stage.go(200 * MS)  # so that each node has an unanswered poll
        stage.kill(*machines, power=True)
        stage.start(*machines)
        stage.primary()
        stage.until(lambda: stage.sim.trace.marks["node_unusable"] >= 3, "the polls are given up", SECOND)
        stage.acked(stage.incr(machines[0], client))

    assert stage.play(script) == []
