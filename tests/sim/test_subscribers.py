"""Runs in which subscribers behind a forwarder stay through failovers. tests/mutants/messages.py has the bugs
that each must find."""

from dataclasses import replace

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.engine.pubsub import Subscriptions
from azimuth.cluster.node.messages.service import MessageService
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig, WorkloadConfig
from azimuth.cluster.sim.simulation import Simulation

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


def test_subscribers_of_a_router_with_two_shards():
    seeds = range(2, 22, 2)  # in an even seed, some messages are published on the other shard
    runs = (run(seed, ("kill", "kill"), shards=2, router=True, drop_percent=15.0) for seed in seeds)
    assert any(op.unsubscribed_us is None for ops in runs for op in ops), "a relayed message was lost"


@pytest.mark.nightly
def test_subscribers_on_a_network_that_duplicates_messages():
    listeners = run(2, ("transfer",), shards=2, router=True, duplicate_percent=100.0)
    assert any(op.reply for op in listeners)


def test_subscriber_that_is_disconnected_without_a_cause_is_reported(monkeypatch):
    monkeypatch.setattr(MessageService, "_reason_against", lambda self, resumption: "for no reason")
    with pytest.raises(AssertionError, match="although the log has all its messages"):
        run(1, ("transfer",), shards=1, plain=True, router=True)


def test_compaction_before_the_position_of_a_subscriber_is_no_cause(monkeypatch):
    monkeypatch.setattr(MessageService, "_reason_against", lambda self, resumption: "for no reason")
    fault = PlannedFault(900_000, "transfer", 0.6, 400_000, 0.5)
    workloads = (WorkloadConfig("broadcast", 3, 100.0, keys=1, depth=4),)
    config = SimConfig(
        1, shards=1, plain=True, router=True, duration_us=1_300_000, workloads=workloads, faults=(fault,)
    )
    sim = Simulation(replace(config, snapshot_bytes=2_000, segment_bytes=4 << 10))
    assert "although the log has all its messages" in sim.run().violations[0].text
    assert sim.safety.compacted_index(sim.shards[0]) > 0
