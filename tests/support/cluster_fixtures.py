"""The fixture that starts real clusters for one test, and always shuts them down."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.support.running_cluster import RunningCluster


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
