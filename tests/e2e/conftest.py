"""Fixtures that start real clusters and always shut them down."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.support.running_cluster import NO_RETRY, RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

__all__ = ["DEADLINE_S", "NO_RETRY", "RunningCluster", "wait_until"]


@pytest.fixture
def make_cluster() -> Iterator[Callable[..., RunningCluster]]:
    """Yield a function that starts a cluster over three AZs, as in `make_cluster(shards=1)`. Several may run
    at once."""
    made: list[RunningCluster] = []
    with TemporaryClusters() as temporary, ExitStack() as undo:

        def make(**options: Any) -> RunningCluster:
            made.append(RunningCluster(temporary.launcher(str(len(made)))))
            undo.callback(made[-1].close)
            made[-1].up(**options)
            return made[-1]

        yield make


@pytest.fixture(scope="package")
def standing_cluster() -> Iterator[RunningCluster]:
    with TemporaryClusters() as temporary:
        cluster = RunningCluster(temporary.launcher())
        try:
            cluster.up(shards=2)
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
