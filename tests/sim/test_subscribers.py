"""Runs in which subscribers behind a forwarder stay through failovers. tests/mutants/messages.py has the bugs
that each must find."""

from dataclasses import replace

import pytest

from azimuth.cluster import native
from azimuth.cluster.node.messages.service import MessageService
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig, WorkloadConfig
from azimuth.cluster.sim.simulation import Simulation

pytestmark = pytest.mark.nightly


def run(seed: int, kinds: tuple[str, ...], victim: float = 0.6, **fields) -> list:
    """Run publishers and subscribers through the faults `kinds`, and return the LISTEN operations."""
    config = SimConfig(
        seed,
        native=bool(native.core),
        duration_us=300_000 + 700_000 * len(kinds),
        sync_max_us=10_000,
        workloads=(
            WorkloadConfig("counter", 2, 10.0, keys=1),
            WorkloadConfig("broadcast", 3, 40.0, keys=1, depth=4),
        ),
        faults=tuple(
            PlannedFault(300_000 + 700_000 * at, kind, victim, 400_000, 0.5) for at, kind in enumerate(kinds)
        ),
        **fields,
    )
    outcome = Simulation(config).run()
    assert outcome.violations == []
    return [op for op in outcome.history if op.subscribed_us is not None]


@pytest.mark.parametrize("seed", [1, 2, 5, 6])  # about half of all runs lose an uncommitted message
def test_subscribers_of_a_plain_cluster(seed):
    listeners = run(seed, ("transfer", "isolate", "transfer"), shards=1, plain=True)
    assert any(op.final and op.subscribed_us < 1_000_000 + listeners[0].began_us for op in listeners)


@pytest.mark.parametrize("seed", [2])  # in an even seed, some messages are published on the other shard
@pytest.mark.nightly
def test_subscribers_of_a_router_with_two_shards(seed):
    listeners = run(seed, ("kill", "kill"), shards=2, router=True, drop_percent=15.0)
    assert any(op.unsubscribed_us is None for op in listeners), "a relayed message was lost"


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
