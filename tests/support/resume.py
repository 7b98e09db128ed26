"""A pytest plugin for long runs: it resumes after an interruption or a failure, and records durations."""

from collections import Counter
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--resume", type=Path, metavar="FILE", help="leave out the tests in FILE, and add those that pass"
    )
    parser.addoption("--durations-to", type=Path, metavar="FILE", help="append each test's seconds to FILE")


def pytest_configure(config: pytest.Config) -> None:
    if (path := config.getoption("--resume")) is not None:
        config.pluginmanager.register(ResumedRun(path, is_worker=hasattr(config, "workerinput")))
    if (path := config.getoption("--durations-to")) is not None and not hasattr(config, "workerinput"):
        config.pluginmanager.register(DurationLog(path))


class DurationLog:
    """A file with one line for each finished test: its seconds, with setup and teardown, and its node id."""

    def __init__(self, path: Path) -> None:
        self._path = path.absolute()
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._seconds: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.nodeid] += report.duration
        if report.when == "teardown":
            with self._path.open("a", encoding="utf-8") as file:
                file.write(f"{self._seconds.pop(report.nodeid):8.2f} {report.nodeid}\n")


class ResumedRun:
    """A run that lists its passed tests in a file. The file is deleted once all tests have passed."""

    def __init__(self, path: Path, *, is_worker: bool) -> None:
        self._path, self._is_worker = path.absolute(), is_worker
        self._earlier = set(path.read_text(encoding="utf-8").splitlines()) if path.exists() else set()
        self._called: set[str] = set()  # passed, except for their teardown
        self._has_skipped = False

    @pytest.hookimpl(trylast=True)  # after xdist has added its groups to the ids
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        # pytest reports a run without any test as an error.
        items[:] = [item for item in items if item.nodeid not in self._earlier] or items[-1:]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._has_skipped |= report.skipped
        if report.failed and not self._is_worker:  # the summary comes hours later, or never
            print(f"\n{report.nodeid} has failed:\n{report.longreprtext}", flush=True)
        if self._is_worker or not report.passed:
            return
        if report.when == "call":
            self._called.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid in self._called:
            with self._path.open("a", encoding="utf-8") as file:
                file.write(f"{report.nodeid}\n")

    def pytest_sessionfinish(self, exitstatus: int) -> None:
        if exitstatus == pytest.ExitCode.OK and not (self._is_worker or self._has_skipped):
            self._path.unlink(missing_ok=True)
