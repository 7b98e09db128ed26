"""Runs in which subscribers stay through failovers. tests/mutants/messages.py has the bugs that each must
find."""

from contextlib import suppress
from dataclasses import replace

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.session.pubsub import Subscriptions
from azimuth.cluster.node.clients.availability import Availability
from azimuth.cluster.node.messages.relay import Relay
from azimuth.cluster.node.messages.service import MessageService
from azimuth.cluster.scenario.workloads.base import Request
from azimuth.cluster.scenario.workloads.kinds import LISTEN
from azimuth.cluster.sim.faults.restore import Loading
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig, WorkloadConfig
from azimuth.cluster.sim.machine.front_links import links_to
from azimuth.cluster.sim.simulation import Broken, Simulation
from tests.sim.regressions.stage import MS, SECOND, SHARD, Stage

pytestmark = pytest.mark.nightly
needs_c = pytest.mark.skipif(native.core is None, reason="the native path is not built")


def run(seed: int, kinds: tuple[str, ...], victim: float = 0.6, **fields) -> list:
    """Run publishers and subscribers through the faults `kinds`, and return the LISTEN operations."""
    config = SimConfig(
        seed,
        duration_us=300_000 + 700_000 * len(kinds),
        sync_max_us=10_000,
        workloads=(
            WorkloadConfig("counter", 2, 10.0, keys=1),
            WorkloadConfig("broadcast", 3, 40.0, keys=1, depth=4),
        ),
        faults=tuple(
            PlannedFault(300_000 + 700_000 * at, kind, victim, 400_000, 0.5) for at, kind in enumerate(kinds)
        ),
        **{"native": bool(native.core), **fields},
    )
    outcome = Simulation(config).run()
    assert outcome.violations == []
    return [op for op in outcome.history if op.subscribed_us is not None]


@pytest.mark.parametrize("seed", [1, 2, 5, 6])  # about half of all runs lose an uncommitted message
def test_subscribers_of_a_plain_cluster(seed):
    listeners = run(seed, ("transfer", "isolate", "transfer"), shards=1, plain=True, native=False)
    assert any(op.final and op.subscribed_us < 1_000_000 + listeners[0].began_us for op in listeners)


@needs_c
@pytest.mark.parametrize("router", [False, True])
@pytest.mark.parametrize("seed", [1, 2, 5])
def test_subscribers_on_the_native_path(seed, router):
    listeners = run(seed, ("isolate", "transfer", "isolate"), shards=1, plain=True, router=router)
    assert any(op.final and op.reply for op in listeners)


@needs_c
def test_messages_bypass_python_and_reach_a_forwarder_once_for_several_subscribers(monkeypatch):
    in_python, on_batch = [], Subscriptions.on_batch

    def count_messages(subscriptions, batch) -> None:
        in_python.append(sum(item.count(b"message\r\n") for item in batch.items))
        on_batch(subscriptions, batch)

    monkeypatch.setattr(Subscriptions, "on_batch", count_messages)
    workloads = (
        WorkloadConfig("counter", 1, 10.0, keys=1),
        WorkloadConfig("broadcast", 4, 150.0, keys=1, depth=8),
    )
    config = SimConfig(0, shards=1, plain=True, router=True, native=True, workloads=workloads)
    runs = (Simulation(replace(config, seed=seed, duration_us=600_000)).run() for seed in range(2, 12))
    outcome = next(one for one in runs if one.marks.get("stream_opened", 0) > 10)  # its router multiplexes
    delivered = sum(len(op.reply or ()) for op in outcome.history if op.subscribed_us is not None)
    assert outcome.violations == [] and delivered > 200
    assert sum(in_python) < delivered / 10 and outcome.marks["messages_shared"] > delivered / 20


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_subscribers_of_cluster_clients(seed):
    faults = tuple(
        PlannedFault(300_000 + 400_000 * at, kind, 0.6, 400_000, 0.5)
        for at, kind in enumerate(("transfer", "isolate", "transfer"))
    )
    workloads = (
        WorkloadConfig("counter", 2, 10.0, keys=1),
        WorkloadConfig("broadcast", 4, 100.0, keys=1, depth=4),
    )
    sim = Simulation(
        SimConfig(
            seed, shards=2, duration_us=1_600_000, sync_max_us=10_000, workloads=workloads, faults=faults
        )
    )
    outcome = sim.run()
    assert outcome.violations == [] and outcome.marks["cluster_subscriber_checked"]
    assert sim.safety.loss_reports.relayed.copies


def test_subscribers_of_a_router_with_two_shards():
    """In an even seed, some messages are published on the other shard, which is cut off for too long."""
    faults = (PlannedFault(300_000, "isolate_shard", 0.0, 4_000_000),)
    workloads = (
        WorkloadConfig("counter", 2, 2.0, keys=1),
        WorkloadConfig("broadcast", 3, 10.0, keys=1, depth=4),
    )
    config = SimConfig(2, shards=2, router=True, duration_us=5_000_000, workloads=workloads, faults=faults)
    outcome = Simulation(config).run()
    assert outcome.violations == [] and outcome.marks["subscriber_disconnected"]


@pytest.mark.nightly
def test_subscribers_on_a_network_that_duplicates_messages():
    listeners = run(2, ("transfer",), shards=2, router=True, duplicate_percent=100.0)
    assert any(op.reply for op in listeners)


def test_subscriber_that_is_disconnected_without_a_cause_is_reported(monkeypatch):
    refuse_resumptions(monkeypatch)
    with pytest.raises(AssertionError, match="although the log has all its messages"):
        run(1, ("transfer",), shards=1, plain=True, router=True)


def test_compaction_before_the_position_of_a_subscriber_is_no_cause(monkeypatch):
    monkeypatch.setattr("azimuth.cluster.node.settlement.retention.RecordRetention.positions", lambda _: [])
    refuse_resumptions(monkeypatch)
    fault = PlannedFault(900_000, "transfer", 0.6, 400_000, 0.5)
    workloads = (WorkloadConfig("broadcast", 3, 100.0, keys=1, depth=4),)
    config = SimConfig(
        1, shards=1, plain=True, router=True, duration_us=1_300_000, workloads=workloads, faults=(fault,)
    )
    sim = Simulation(replace(config, snapshot_bytes=2_000, segment_bytes=4 << 10))
    assert "although the log has all its messages" in sim.run().violations[0].text
    assert sim.safety.compacted_index(sim.shards[0]) > 0


def refuse_resumptions(monkeypatch):
    """Plant a bug: a primary refuses every resumed subscription."""
    monkeypatch.setattr(MessageService, "_reason_against", lambda self, resumption: "for no reason")


def subscribed_stage(**settings):
    """Return a booted cluster, its primary, and a client that has subscribed at the router or a follower."""
    stage = Stage("broadcast", op_timeout_us=8 * SECOND, **settings)
    stage.sim._boot()
    stage.go(200 * MS)
    primary, client = stage.primary(), stage.client()
    client.router = stage.sim.router
    return stage, primary, client


def subscribe(stage, client, primary):
    key = stage.key("broadcast")
    request = Request(SHARD, LISTEN, key, None, (("SUBSCRIBE", key),))
    listen = stage.begin("broadcast", request, stage.others(primary)[0], client)
    assert stage.until(lambda: listen.subscribed_us is not None, "the confirmation")


def is_reported_after_a_reset(stage):
    """Break the connections to the primary, and return whether a subscriber's disconnect is then reported."""
    for link in links_to(stage.primary().process):
        link.reset(0)
    with suppress(Broken):
        stage.go(SECOND)
    assert stage.sim.trace.marks["subscriber_disconnected"] + len(stage.sim.violations) == 1
    return any("although the log has all its messages" in one.text for one in stage.sim.violations)


def test_relayed_messages_that_were_confirmed_are_no_cause(monkeypatch):
    monkeypatch.setattr(Relay, "on_confirmed", lambda self, shard, numbers: None)
    with pytest.raises(AssertionError, match="although the log has all its messages"):
        run(2, ("lull",), shards=2, router=True)


def test_reported_loss_before_the_position_of_a_subscriber_is_no_cause(monkeypatch):
    stage, primary, client = subscribed_stage(shards=2, router=True)
    key, other = stage.key("broadcast"), stage.sim.primary_of("0002")
    stage.cut(other, primary)
    stage.wire(other).send("PUBLISH", key, "lost")
    stage.go(4 * SECOND)
    stage.heal()
    stage.go(SECOND)
    assert stage.sim.safety.loss_reports.received
    stage.wire(primary).send("SET", key, "later")
    stage.go(100 * MS)
    subscribe(stage, client, primary)
    refuse_resumptions(monkeypatch)
    assert is_reported_after_a_reset(stage)


def test_restore_before_the_subscription_is_no_cause(monkeypatch):
    stage, primary, client = subscribed_stage(plain=True, router=True, snapshot_bytes=1 << 20)
    Loading(stage.sim, primary).go_on(600 * MS)
    assert stage.until(lambda: stage.sim.trace.marks["began_anew"] == 3, "the file is loaded")
    stage.go(SECOND)
    subscribe(stage, client, stage.primary())
    refuse_resumptions(monkeypatch)
    assert is_reported_after_a_reset(stage)


def test_compaction_at_another_node_than_the_primary_is_no_cause(monkeypatch):
    stage, primary, client = subscribed_stage(plain=True, router=True)
    subscribe(stage, client, primary)
    stage.sim.safety.shards[SHARD].compacted = 1 << 30
    refuse_resumptions(monkeypatch)
    assert is_reported_after_a_reset(stage)


@pytest.mark.parametrize("is_early", [False, True])
def test_follower_without_a_leader_may_disconnect_a_subscriber_only_after_its_wait(is_early, monkeypatch):
    if is_early:
        monkeypatch.setattr(Availability, "_timeout_us", 200 * MS)
    stage, primary, client = subscribed_stage(plain=True)
    subscribe(stage, client, primary)
    stage.isolate(stage.others(primary)[0])
    with suppress(Broken):
        stage.go(3 * SECOND)
    assert len(stage.sim.violations) == is_early != stage.sim.trace.marks["subscriber_disconnected"]
