"""Runs tests of whole nodes on the default command path. Their cases for the Python path are `nightly`."""

import pytest

from azimuth.cluster import native
from tests.node.sharded_world import undeclared_write
from tests.support.node_world import World

__all__ = ["undeclared_write"]

PATHS = ["python"] if native.core is None else ["native", pytest.param("python", marks=pytest.mark.nightly)]


@pytest.fixture(autouse=True, params=PATHS)
def path_of_commands(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(World, "native", request.param == "native")
