"""Random runs in which all clients use a database other than 0."""

from dataclasses import replace
from typing import Any

import pytest

from azimuth.cluster.front.lanes.lane import ClientLane
from azimuth.cluster.front.native.path import greeting
from azimuth.cluster.shard.replica import ShardReplica
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.simulation import Simulation
from tests.support.seeds import seeds

pytestmark = pytest.mark.nightly

CONFIGS = [swarm.draw_base_config(seed, draws_routers=False) for seed in range(300)]
SNAPSHOTS = [config.seed for config in CONFIGS if 0 < config.snapshot_bytes <= 1_000][:60]
# Pipelines select databases themselves. Forcing their two databases into one would show each value twice.
SNAPSHOTS = [seed for seed in SNAPSHOTS if all(it.kind != "pipeline" for it in CONFIGS[seed].workloads)]


@pytest.mark.apart
@pytest.mark.parametrize("seed", seeds(2, SNAPSHOTS))
def test_writes_stay_in_their_database(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The log has one SELECT per term. Restarts, new members and snapshots start after it."""
    begin, build = ClientLane.__init__, ShardReplica.__init__

    def in_another_database(lane: ClientLane, **options: Any) -> None:
        begin(lane, **options | {"database": 3})

    def with_databases(replica: ShardReplica, **options: Any) -> None:
        build(replica, **options | {"has_databases": True})

    monkeypatch.setattr(ClientLane, "__init__", in_another_database)
    monkeypatch.setattr(ShardReplica, "__init__", with_databases)
    monkeypatch.setattr("azimuth.cluster.sim.faults.restore.DATABASE", 3)
    monkeypatch.setattr(
        "azimuth.cluster.front.session.session.greeting",
        lambda protocol, user, database: greeting(protocol, user, 3),
    )
    # Only a plain cluster has other databases, and it gets no second shard while they hold keys.
    faults = tuple(it for it in CONFIGS[seed].faults if it.kind not in ("move_slots", "empty_shard"))
    outcome = Simulation(replace(CONFIGS[seed], faults=faults)).run()
    assert outcome.violations == []
    assert outcome.acked > 0, "a run without acknowledged operations proves nothing"
