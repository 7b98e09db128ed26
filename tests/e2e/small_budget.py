"""A cluster whose nodes have the smallest memory budget, so that a script may log only 12 MB."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace

from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.live.harness.temporary import TemporaryClusters, make_anywhere
from azimuth.cluster.runtime.config import Limits
from tests.support.running_cluster import RunningCluster


@contextmanager
def small_budget_cluster(*, plain: bool) -> Iterator[RunningCluster]:
    """Start a plain cluster, or one with two shards."""
    options = UpOptions(shards=1 if plain else 2, plain=plain, election_timeout_ms=(3000, 6000))
    limits = Limits(client_memory_bytes_max=32 << 20)
    with TemporaryClusters() as temporary, closing(RunningCluster(temporary.launcher())) as cluster:
        make_anywhere(cluster.launcher, options, adjust=lambda config: replace(config, limits=limits))
        yield cluster
