"""Tests of whole nodes run on the path that commands take by default; `make nightly` runs the other one."""

import pytest

from azimuth.cluster import native
from tests.support.node_world import World

PATHS = ["python"] if native.core is None else ["native", pytest.param("python", marks=pytest.mark.nightly)]


@pytest.fixture(autouse=True, params=PATHS)
def path_of_commands(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(World, "native", request.param == "native")
