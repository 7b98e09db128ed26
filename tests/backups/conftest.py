"""Fixtures that build snapshots from real RDB files, without a cluster."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from azimuth.cluster.backups.commands.store import DirectoryRepository
from tests.backups.stock_server import Valkey, fill_with_everything
from tests.support.cluster_fixtures import make_cluster
from tests.support.store_fixtures import bucket, place

__all__ = ["bucket", "make_cluster", "place"]


@pytest.fixture
def valkey(tmp_path: Path) -> Iterator[Callable[..., Valkey]]:
    made: list[Valkey] = []

    def make(name: str = "valkey", **options: Any) -> Valkey:
        made.append(Valkey(tmp_path / name, **options))
        return made[-1]

    yield make
    for server in made:
        server.close()


@pytest.fixture
def store(tmp_path: Path) -> DirectoryRepository:
    return DirectoryRepository(tmp_path / "store")


@pytest.fixture
def foreign(tmp_path: Path, valkey: Callable[..., Valkey]) -> Valkey:
    """Return a stock server that holds all kinds of data and has saved them as `dump.rdb`."""
    server = valkey("foreign")
    fill_with_everything(server.client)
    server.client.save()
    return server
