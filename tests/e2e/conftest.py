"""Fixtures that start real clusters and always shut them down."""

from collections.abc import Iterator

import pytest

from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.deploy.simulated_hosts import bare_hosts
from tests.e2e.migration_fixtures import sharded, standing_sharded
from tests.support.cluster_fixtures import make_cluster
from tests.support.running_cluster import NO_RETRY, RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

__all__ = [
    "DEADLINE_S",
    "NO_RETRY",
    "RunningCluster",
    "bare_hosts",
    "make_cluster",
    "sharded",
    "standing_sharded",
    "wait_until",
]


@pytest.fixture(scope="package")
def standing_cluster() -> Iterator[RunningCluster]:
    with TemporaryClusters() as temporary:
        cluster = RunningCluster(temporary.launcher())
        try:
            cluster.up(shards=2, is_shared=True)
            yield cluster
        finally:
            cluster.close()


@pytest.fixture
def cluster(standing_cluster: RunningCluster) -> RunningCluster:
    """Return the cluster that all tests of a worker share: two shards with two replicas each, healthy and
    empty.

    A test may kill, pause or isolate nodes. A test that changes the members, shards, slots or users must
    start its own cluster.
    """
    standing_cluster.renew()
    return standing_cluster
