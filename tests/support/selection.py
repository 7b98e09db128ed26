"""A pytest plugin that puts each test into one suite, and reports what a run has left out.

`--suite NAME` selects a suite, and `suite_of` has the rules. tests/test_selection.py checks that a tier runs
each suite. Only a command that names tests/deploy/real_kubelets collects that folder.

`make test` passes `--quick`. A test that starts a process then fails, unless it is marked `quick`.
That target installs only the extra `test`. A test that imports a package of `dev` is then skipped.
"""

import os
import re
import subprocess
from collections import Counter
from collections.abc import Collection, Generator
from pathlib import Path

import pytest

from tests.release.real_nodes import RELEASE_TESTS

TESTS = Path(__file__).parents[1]
# The tests that use one of these fixtures get the marker `process`.
PROCESS_FIXTURES = {"make_valkey", "valkey"}
# A file's `pytestmark`, if it gives all its tests to other targets than `make test`.
SLOW_FILE = re.compile(
    r"(?m)^pytestmark = (?:\[\n(?: .*\n)*? .*|.*)pytest\.mark\.(?:process|ci|nightly|extended|e2e)\b"
)
# Tests in these folders run on each kind of engine. Their cases for Redis are `nightly`.
ENGINE_FOLDERS = {TESTS / "engine", TESTS / "runtime" / "valkey", TESTS / "sim" / "model"}
DEV_PACKAGES = {"celery", "glide", "moto", "numpy", "playwright", "redisvl", "requests", "rq"}
OTHER_TARGETS = {
    "test-ci": "start a process or check a feature on real nodes, and a sample of the long ones",
    "test-release": "take long, or check a guarantee on real nodes",
    "soak": "remain, and searches with new seeds",
}
# CI's sample of the long tests has the first case of each function, and every seventh case after it.
# The stride is a prime, so that a sample has different values of a parameter with two or three values.
SAMPLE_STRIDE = 7
# Most long tests in these folders run whole simulations, so the cases of a file are counted together.
SIMULATION_FOLDERS = ("tests/sim/", "tests/cli/sim/", "tests/cli/testing/")

SUITES = (
    *("quick", "processes", "sample", "features", "operations"),  # `make test-ci`
    *("long", "sanitizers", "upgrade", "real-nodes"),  # `make test-release`
    *("extended", "other-real-nodes", "endurance"),  # `make soak`
)
OPERATIONS_TESTS = "tests/live/test_operations_chaos.py"
SANITIZER_TESTS = "tests/native/test_sanitizers.py"
UPGRADE_TESTS = (
    "tests/e2e/test_upgrade_from_release.py",
    "tests/e2e/test_plain_upgrade.py",
    "tests/e2e/test_engine_upgrade.py",
)
ENDURANCE_TESTS = "tests/e2e/test_endurance.py"
# The files whose tests on real nodes have a suite of their own.
SUITE_OF_FILE = {
    OPERATIONS_TESTS: "operations",
    ENDURANCE_TESTS: "endurance",
    **dict.fromkeys(UPGRADE_TESTS, "upgrade"),
}


def suite_of(test: str, markers: Collection[str], earlier_cases: Counter[tuple[str, str]]) -> str:
    """Return the suite of the test with the node id `test`. Some suites take only certain cases of a
    function, so the caller passes all tests in their order, with one counter `earlier_cases`."""
    path, function = test.partition("::")[0], re.split(r"[\[@]", test)[0]  # xdist appends "@GROUP"

    def count(*key: str) -> int:
        earlier_cases[key] += 1
        return earlier_cases[key] - 1

    if "feature" in markers or "story" in markers:
        return "features"
    if "nightly" not in markers:
        return "processes" if "process" in markers else "quick"
    if "e2e" in markers:
        is_chosen = function in RELEASE_TESTS and count("e2e", function) == 0
        return SUITE_OF_FILE.get(path, "real-nodes" if is_chosen else "other-real-nodes")
    if path == SANITIZER_TESTS:
        return "sanitizers"
    if "extended" in markers or "valkey-json" in test:  # no package has that module
        return "extended"
    number = count("long", path if path.startswith(SIMULATION_FOLDERS) else function)
    return "long" if number % SAMPLE_STRIDE else "sample"


def needs_tool(name: str) -> str:
    """Return the reason for skipping a test because `name` is not installed."""
    return f"needs {name}: `make tools` installs it"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="fail the run if a test is skipped")
    parser.addoption("--quick", action="store_true", help="run only the tests of `make test`")
    parser.addoption("--suite", action="append", choices=SUITES, help="run only this suite; may be repeated")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--quick"):
        config.pluginmanager.register(QuickRun(config))
    if suites := config.getoption("--suite"):
        config.pluginmanager.register(SuiteRun(suites))


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Add the markers `nightly` and `process` where they follow from other markers, engines or fixtures."""
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        params = item.callspec.params if hasattr(item, "callspec") else {}
        uses_redis = item.path.parent in ENGINE_FOLDERS and any(value == "redis" for value in params.values())
        if uses_redis or "extended" in markers:
            item.add_marker("nightly")
        if "quick" in markers:
            continue
        if "e2e" in markers:
            item.add_marker("nightly")
        fixtures = set(getattr(item, "fixturenames", ()))
        boots_engine = "make" in fixtures and params.get("kind") in ("valkey", "redis")
        if "ci" in markers or boots_engine or fixtures & PROCESS_FIXTURES:
            item.add_marker("process")


class SuiteRun:
    """The rule of `--suite`."""

    def __init__(self, suites: Collection[str]) -> None:
        self._suites = suites

    @pytest.hookimpl(trylast=True)  # after the markers have been added
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        earlier_cases: Counter[tuple[str, str]] = Counter()
        items[:] = [
            item
            for item in items
            if suite_of(item.nodeid, {it.name for it in item.iter_markers()}, earlier_cases) in self._suites
        ]


class QuickRun:
    """The rules of `--quick`: which tests run, and that only those marked `quick` may start a process."""

    def __init__(self, config: pytest.Config) -> None:
        self._has_started_process = False
        real_init = subprocess.Popen.__init__

        def init(*args: object, **options: object) -> None:
            self._on_process_start()
            real_init(*args, **options)

        patches = pytest.MonkeyPatch()
        patches.setattr(subprocess.Popen, "__init__", init)
        config.add_cleanup(patches.undo)
        os.register_at_fork(before=self._on_process_start)  # also called for uvloop's subprocesses

    def _on_process_start(self) -> None:
        self._has_started_process = True

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        """Leave out the files that have no quick test, because each worker would import them."""
        source = collection_path.read_text(encoding="utf-8") if collection_path.match("test_*.py") else ""
        return True if SLOW_FILE.search(source) and "mark.quick" not in source else None

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if not any(map(item.get_closest_marker, ("nightly", "process")))]

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        self._has_started_process = False

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None]:
        yield
        if self._has_started_process and not item.get_closest_marker("quick"):
            pytest.fail(
                "This test or one of its fixtures starts a process, which is too slow for `make test`. Mark "
                "the test with @pytest.mark.process, so that `make test-processes` runs it. For a file, "
                "set `pytestmark`. For a shared fixture, see PROCESS_FIXTURES in tests/support/selection.py.",
                pytrace=False,
            )

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section("tests that other targets run")
        for name, kind in OTHER_TARGETS.items():
            terminalreporter.line(f"make {name:13} runs those that {kind}")


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    report = yield
    if report.failed and (package := _missing_dev_package(str(report.longrepr))):
        report.outcome, report.longrepr = "skipped", (str(collector.path), 0, needs_tool(package))
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo) -> Generator[None, object, object]:
    report = yield
    is_import_error = call.excinfo is not None and call.excinfo.errisinstance(ModuleNotFoundError)
    if is_import_error and (package := _missing_dev_package(str(call.excinfo.value))):
        report.outcome, report.longrepr = "skipped", (str(item.path), 0, needs_tool(package))
    return report


def _missing_dev_package(error: str) -> str:
    return next((name for name in sorted(DEV_PACKAGES) if f"No module named '{name}'" in error), "")


_skipped: Counter[str] = Counter()  # by reason


def pytest_runtest_logreport(report: pytest.TestReport | pytest.CollectReport) -> None:
    if report.skipped and isinstance(report.longrepr, tuple):
        _skipped[report.longrepr[2].removeprefix("Skipped: ")] += 1


pytest_collectreport = pytest_runtest_logreport


def pytest_sessionfinish(session: pytest.Session) -> None:
    is_worker = hasattr(session.config, "workeroutput")
    has_forbidden_skips = _skipped and session.config.getoption("--no-skips") and not is_worker
    if has_forbidden_skips and session.exitstatus == pytest.ExitCode.OK:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if _skipped:
        terminalreporter.section("tests and files that have been skipped")
        for reason, count in _skipped.most_common():
            terminalreporter.line(f"{count:5} skipped: {reason}")
