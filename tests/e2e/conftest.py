"""Real clusters for tests, which end whatever happens."""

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
    """`make_cluster(shards=1)` starts a cluster over three AZs; several may run at once."""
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
    """Two shards with two replicas each, which all tests of a worker share: whole and empty at first.

    A test may kill, pause or isolate nodes. One that changes the cluster's members, shards, slots or users
    makes a cluster of its own.
    """
    standing_cluster.renew()
    return standing_cluster
