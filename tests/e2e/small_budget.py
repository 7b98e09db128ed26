"""A cluster whose nodes have the smallest budget and no headroom, so that a script may log only 12 MB."""

import resource
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest

from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.live.harness.temporary import TemporaryClusters, make_anywhere
from azimuth.cluster.system.config import Limits
from tests.support.running_cluster import RunningCluster


@contextmanager
def without_headroom() -> Iterator[None]:
    """Limit the nodes and routers that start in the block to their budgets, as on a machine that is full."""
    if sys.platform != "linux":
        pytest.skip("only Linux has an RLIMIT_RSS that the kernel does not enforce")
    soft, hard = resource.getrlimit(resource.RLIMIT_RSS)
    resource.setrlimit(resource.RLIMIT_RSS, (0, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_RSS, (soft, hard))


@contextmanager
def small_budget_cluster(*, plain: bool) -> Iterator[RunningCluster]:
    """Start a plain cluster, or one with two shards."""
    options = UpOptions(shards=1 if plain else 2, plain=plain, election_timeout_ms=(3000, 6000))
    limits = Limits(client_memory_bytes_max=32 << 20)
    with (
        without_headroom(),
        TemporaryClusters() as temporary,
        closing(RunningCluster(temporary.launcher())) as cluster,
    ):
        make_anywhere(cluster.launcher, options, adjust=lambda config: replace(config, limits=limits))
        yield cluster
