"""The target cluster and the source programs of live migration tests."""

import pytest

from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.support.migration import Migration
from tests.support.running_cluster import RunningCluster
from tests.support.stock_engine import redis8_binary, redis_binary, valkey_binary

BINARIES = {"redis-7": redis_binary, "redis-8": redis8_binary, "valkey": valkey_binary}


@pytest.fixture(scope="module")
def standing_sharded():
    with TemporaryClusters() as temporary:
        cluster = RunningCluster(temporary.launcher())
        try:
            cluster.up(shards=2, is_shared=True)
            yield cluster
        finally:
            cluster.close()


@pytest.fixture
def sharded(standing_sharded):
    """Return a healthy and empty cluster of two shards that follows nothing."""
    migration = Migration(standing_sharded)
    standing_sharded.launcher.start(standing_sharded.launcher.node_ids())
    if migration.report()["state"] not in ("none", "promoted", "cancelled"):
        migration.succeed("cancel")
    standing_sharded.renew()
    return migration


def binary_of(name):
    return BINARIES[name]() or pytest.skip(f"{name} is not installed")
