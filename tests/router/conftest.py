"""Runs the nodes behind a router on the default command path, and provides a small sharded cluster."""

import pytest

from azimuth.cluster import native
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of
from tests.router.router_world import unreplicated_world
from tests.support.node_world import World


@pytest.fixture(autouse=True)
def default_command_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(World, "native", native.core is not None)


@pytest.fixture
def world():
    return unreplicated_world()


@pytest.fixture
def keys(world):
    """Return a key of each shard."""
    return key_of(world, FIRST), key_of(world, SECOND_SHARD)
