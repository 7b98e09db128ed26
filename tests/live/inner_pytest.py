"""Runs pytest with Azimuth's plugin in a subprocess, and checks that it leaves nothing behind."""

from pathlib import Path

import psutil
import pytest

from tests.support.waiting import wait_until

DEADLINE_S = 800.0  # below pytest's own timeout, so that processes get cleaned up
# The inner tests' conftest.py, which records the directory of their cluster.
CONFTEST = """
from pathlib import Path

import pytest

@pytest.fixture(autouse=True)
def note(azimuth_cluster):
    with open(Path(__file__).parent / "directories", "a") as file:
        file.write(f"{azimuth_cluster.directory}\\n")
"""


def directories(path: Path) -> list[Path]:
    """Return the distinct cluster directories that the inner tests have recorded."""
    return sorted({Path(line) for line in (path / "directories").read_text().splitlines()})


def processes_of(directory: Path) -> list[int]:
    """Return the pids of a cluster's nodes, engines and reaper, found by their command line or working
    directory."""
    root = str(directory.parent)
    found = []
    for process in psutil.process_iter():
        try:
            words = [*process.cmdline(), process.cwd()]
        except psutil.Error:
            continue
        if any(root in word for word in words):
            found.append(process.pid)
    return found


def assert_nothing_left(path: Path, clusters: int = 1) -> None:
    found = directories(path)
    assert len(found) == clusters
    for directory in found:
        wait_until(lambda directory=directory: not processes_of(directory), f"{directory} has no processes")  # type: ignore[misc]
        wait_until(lambda directory=directory: not directory.parent.exists(), f"{directory} is gone")  # type: ignore[misc]


def run(pytester: pytest.Pytester, *options: str) -> pytest.RunResult:
    """Run pytest in a subprocess without plugin autoloading, which takes a second. tests/test_package.py
    covers the plugin's discovery."""
    plugins = ("--disable-plugin-autoload", "-p", "azimuth", "-p", "xdist", "-p", "no:cacheprovider")
    return pytester.runpytest_subprocess(*plugins, *options, timeout=DEADLINE_S)
