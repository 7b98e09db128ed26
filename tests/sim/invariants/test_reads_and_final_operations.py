"""The checks of the stored log, of early reads and of the final operations pass, and each reports a bug."""

from dataclasses import replace

import pytest

from azimuth.cluster import native
from azimuth.cluster.node.clients.manager import Clients
from azimuth.cluster.raft.elections import Elections
from azimuth.cluster.shard.uncommitted import UncommittedKeys
from azimuth.cluster.sim import final_operations
from azimuth.cluster.sim.kernel.config import ReferenceLoad, SimConfig, WorkloadConfig
from azimuth.cluster.sim.simulation import Simulation
from azimuth.cluster.slot_moves.source import Export
from azimuth.cluster.wal.cache import RecentEntries
from azimuth.cluster.wal.writer import WalWriter

pytestmark = pytest.mark.nightly

RUN = SimConfig(
    seed=1,
    shards=2,
    duration_us=1_000_000,
    workloads=(WorkloadConfig("counter", clients=4, ops_per_second=200, keys=3),),
    sync_max_us=10_000,
    snapshot_bytes=400,
    segment_bytes=4 << 10,
    bursts=3,
    final_operations=("move", "failover"),
)


def test_correct_nodes_pass_the_checks():
    outcome = Simulation(RUN).run()
    assert outcome.violations == []
    for mark in ("stored_log_checked", "early_read_checked", "move_over", "transfer_started"):
        assert outcome.marks[mark]


def test_bursts_add_operations_to_a_quiet_run():
    quiet = replace(RUN, workloads=(WorkloadConfig("counter", 4, 0.001, keys=3),), final_operations=())
    operations = [op for op in Simulation(quiet).run().history if not op.final]
    assert len(operations) > 4 * quiet.bursts


@pytest.mark.parametrize(
    ("owner", "method", "bug", "text"),
    [
        (WalWriter, "compact_step", lambda *_: False, "which was compacted (25)"),
        (
            RecentEntries,
            "entries",
            lambda cache, low, high, _, entries=RecentEntries.entries: entries(cache, low, high, 1 << 30),
            "a wrong range",
        ),
        (UncommittedKeys, "is_clean", lambda *_: True, "which has an uncommitted change (26)"),
        (Clients, "keys_of", lambda *_: (), "which has an uncommitted change (26)"),
        (UncommittedKeys, "is_clean", lambda *_: False, "no uncommitted effect names (26)"),
        (Export, "_pause", lambda *_: iter(()), "a slot move does not succeed"),
        (Elections, "on_timeout_now", lambda *_: None, "a planned failover does not succeed"),
    ],
)
def test_bug_is_reported(owner, method, bug, text, monkeypatch):
    monkeypatch.setattr(final_operations, "DEADLINE_US", 3_000_000)
    monkeypatch.setattr(owner, method, bug)
    assert text in Simulation(RUN).run().violations[0].text


@pytest.mark.skipif(native.core is None, reason="needs the C extension")
def test_native_path_knows_every_key_of_an_uncommitted_command():
    load = ReferenceLoad(keys=12, commands=300, pipeline_commands_max=10, repeats_max=4)
    config = SimConfig(seed=1, shards=1, native=True, duration_us=500_000, reference_load=load)
    outcome = Simulation(config).run()
    assert outcome.violations == []
    assert outcome.marks["native_key_checked"] > 100
