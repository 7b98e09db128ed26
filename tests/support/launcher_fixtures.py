"""Fixtures for launchers whose nodes are fakes."""

import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import ProcessRef, family, kill_families
from azimuth.cluster.control.local.up import UpOptions, free_base_port

MakeLauncher = Callable[[], Launcher]

AZS = ("az-a", "az-b", "az-c")
FAKE_NODE = (sys.executable, "-P", str(Path(__file__).with_name("fake_node.py")))


@pytest.fixture
def make_launcher(tmp_path: Path) -> Iterator[MakeLauncher]:
    """A factory for launchers of fake nodes in one directory. Their processes are killed after the test."""
    made: list[Launcher] = []

    def make() -> Launcher:
        made.append(Launcher(tmp_path / "c", FAKE_NODE))
        return made[-1]

    yield make
    leaders: set[ProcessRef] = set()
    for launcher in made:
        if launcher.exists():
            leaders.update(launcher.state().nodes.values())
    kill_families([ref for leader in sorted(leaders) for ref in family(leader)])


@pytest.fixture
def options() -> UpOptions:
    """Options for a one-shard cluster on ports that are currently free."""
    return UpOptions(shards=1, port=free_base_port(1, 2, AZS))


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path
