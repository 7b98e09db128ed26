"""Fixtures that run the service in this process on a free port, and a boto3 client for it."""

import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.service.jobs import Jobs
from azimuth.cluster.service.service import Service
from azimuth.cluster.system.config import ClusterConfig
from tests.service.in_process import client_of, serving
from tests.support.topologies import make_topology


@pytest.fixture
def root(request: pytest.FixtureRequest) -> Iterator[Path]:
    """Yield a root directory with a path short enough for engine sockets. In e2e tests, a reaper process
    kills leftover nodes."""
    if request.node.get_closest_marker("e2e") is None:
        with tempfile.TemporaryDirectory() as name:
            yield Path(name)
        return
    with TemporaryClusters() as temporary:
        yield temporary.directory


@pytest.fixture
def idle_service(root: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Service]:
    """Yield a service that queues jobs but never runs them."""
    monkeypatch.setattr(Jobs, "_wake", lambda self, cluster: None)
    service = Service(root)
    try:
        yield service
    finally:
        service.close()


@pytest.fixture
def client(idle_service: Service) -> Iterator[Any]:
    with serving(idle_service) as url:
        yield client_of(url)


@pytest.fixture
def lay() -> Callable[..., Path]:
    """Return a function that creates the directory of a cluster without starting it: `lay(directory,
    shards=2)`."""

    def make(directory: Path, shards: int = 1, port: int = 20_000) -> Path:
        topology = make_topology(
            name="azimuth", cluster_id=f"id-{port}", shards=shards, replicas=1, base_port=port
        )
        directory.parent.mkdir(parents=True, exist_ok=True)
        Launcher(directory).create(ClusterConfig(topology))
        return directory

    return make
