"""Runs the nodes behind a router on the default command path."""

import pytest

from azimuth.cluster import native
from tests.support.node_world import World


@pytest.fixture(autouse=True)
def default_command_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(World, "native", native.core is not None)
