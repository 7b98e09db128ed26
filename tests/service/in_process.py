"""Serves the API and console in a thread, and makes boto3 clients for it."""

import asyncio
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import boto3
import uvicorn
from botocore.config import Config
from starlette.applications import Starlette

from azimuth.cluster.service.app import make_app
from azimuth.cluster.service.guards import Entry
from azimuth.cluster.service.service import Service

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
