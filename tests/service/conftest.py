"""Fixtures that run the service in this process on a free port, and a boto3 client for it."""

import asyncio
import socket
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import boto3
import pytest
import uvicorn
from botocore.config import Config
from starlette.applications import Starlette

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.runtime.config import ClusterConfig
from azimuth.cluster.service.app import make_app
from azimuth.cluster.service.guards import Entry
from azimuth.cluster.service.jobs import Jobs
from azimuth.cluster.service.service import Service
from tests.support.topologies import make_topology

CREDENTIALS = {"aws_access_key_id": "any", "aws_secret_access_key": "any", "region_name": "eu-west-1"}


class _Server(uvicorn.Server):
    """A server that shuts down at once. uvicorn's own shutdown sleeps twice, which would dominate most tests
    here."""

    def __init__(self, app: Starlette) -> None:
        super().__init__(uvicorn.Config(app, log_level="warning", lifespan="off"))
        self.over: Future[None] = Future()

    async def main_loop(self) -> None:
        await asyncio.wrap_future(self.over)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        for server in self.servers:
            server.close()
        for connection in list(self.server_state.connections):
            connection.transport.abort()
        await asyncio.gather(*self.server_state.tasks)


@contextmanager
def listening(app: Starlette) -> Iterator[str]:
    """Serve `app` in a thread and yield its URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server, url = _Server(app), f"http://127.0.0.1:{listener.getsockname()[1]}"
        thread = threading.Thread(target=server.run, kwargs={"sockets": [listener]}, daemon=True)
        thread.start()
        try:
            yield url
        finally:
            server.over.set_result(None)
            thread.join()


def serving(service: Service, **entry: Any) -> AbstractContextManager[str]:
    return listening(make_app(service, Entry(service.token, **entry)))


def client_of(url: str, **credentials: str) -> Any:
    once = Config(retries={"total_max_attempts": 1})
    return boto3.client("memorydb", endpoint_url=url, config=once, **{**CREDENTIALS, **credentials})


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
