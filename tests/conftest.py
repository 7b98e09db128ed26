"""What all tests share. `--rewrite` is an option of the golden scripts (tests/scripts)."""

import gc
import os
import signal
import threading
from types import FrameType

import pytest
from hypothesis import settings

from azimuth.cluster.control.slowness import VARIABLE, measured

# Machines that run tests are slow and shared: how long an example takes says nothing.
settings.register_profile("azimuth", deadline=None, print_blob=True)
settings.load_profile("azimuth")

# All waiting times, also those of processes that tests start, are multiplied by this. It is measured once a
# run: workers of xdist inherit it. The least is for two workers that each run a cluster.
os.environ.setdefault(VARIABLE, f"{max(3.0, measured()):.1f}")
# Tests start some thousand processes. Where this is set, each would compile the sources anew.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
# With the default threshold Python would search all modules and tests for cycles again and again.
gc.set_threshold(50_000, 20, 50)

LONG_FILES = {"test_package.py", "test_sim_cli.py", "test_valkey_snapshot.py", "test_create.py"}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite",
        action="store_true",
        default=False,
        help="write what golden scripts print now into them; explain the diff before you commit it",
    )


def pytest_configure(config: pytest.Config) -> None:
    """SIGTERM ends a run, or a worker of xdist, as Ctrl-C does: fixtures are torn down, and with them go the
    processes that tests have started.

    What whoever started the run ignores (`nohup`, a script's `&`) it goes on ignoring, but processes that
    tests start do not: they are to end by it."""
    if threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, _interrupt)
        for number in (signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(number) is signal.SIG_IGN:
                signal.signal(number, _do_nothing)


def _do_nothing(number: int, frame: FrameType | None) -> None:
    """Unlike SIG_IGN it is not inherited."""


def _interrupt(number: int, frame: FrameType | None) -> None:
    signal.signal(number, _do_nothing)
    raise KeyboardInterrupt


@pytest.hookimpl(tryfirst=True)  # before -m chooses
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Real nodes take long: of the tests that start some, `make test` runs the stories alone.

    One worker of xdist runs all tests that share a cluster, and all of a file that are not marked `apart`."""
    for item in items:
        if item.get_closest_marker("e2e") and not item.get_closest_marker("story"):
            item.add_marker("nightly")
        if "standing_cluster" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.xdist_group("standing cluster"))
        elif not item.get_closest_marker("apart"):
            item.add_marker(pytest.mark.xdist_group(item.path.name))
    items.sort(key=_place)


def pytest_collection_finish() -> None:
    gc.freeze()  # modules and tests live until the run ends


def _place(item: pytest.Item) -> int:
    """What takes long comes first, and last what any worker can take: so all of them end at the same time."""
    if item.get_closest_marker("e2e") or item.path.name in LONG_FILES:
        return 0
    return 2 if item.get_closest_marker("apart") else 1


def pytest_report_header() -> str:
    return f"waiting times: {os.environ[VARIABLE]} times those of a quiet machine ({VARIABLE})"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """What a run leaves out is never left out without a word. Workers of xdist have no terminal, so this is
    the place to say it."""
    passed = [report.nodeid for report in terminalreporter.stats.get("passed", [])]
    if any(name.startswith("tests/engine/") for name in passed):
        from tests.engine.driving import redis_binary

        if redis_binary() is None:
            terminalreporter.section("no redis-server 7.0 or newer on PATH: engines were only Valkey's")
    if any("test_regressions" in name for name in passed):
        from tests.sim.regressions import lines_for_people

        terminalreporter.section("regression scenarios that are not, or not wholly, played")
        for line in lines_for_people():
            terminalreporter.line(line)
