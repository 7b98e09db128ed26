"""A pytest plugin that decides which `make` target runs a test, and reports what a run has left out.

| markers                     | target                                  |
|-----------------------------|-----------------------------------------|
| none, or `e2e` and `story`  | `make test`                             |
| `nightly`                   | `make nightly-pure`                     |
| `extended`                  | `make nightly-extended`                 |
| `e2e` and `feature`         | `make test-features`, with the stories  |
| `e2e`                       | `make nightly-nodes`                    |

`make test` installs only the extra `test`. A test that imports a package of `dev` is then skipped.
"""

from collections import Counter
from collections.abc import Generator, Iterable

import pytest

DEV_PACKAGES = {"celery", "glide", "moto", "numpy", "playwright", "redisvl", "requests", "rq"}
TARGETS = {
    "nightly-pure": "take long",
    "nightly-extended": "repeat a test with further seeds",
    "test-features": "check a feature on real nodes",
    "nightly-nodes": "run on real nodes",
}


def needs_tool(name: str) -> str:
    """Return the reason for skipping a test because `name` is not installed."""
    return f"needs {name}: `make tools` installs it"


def target_of(item: pytest.Item) -> str:
    """Return the quickest `make` target that runs `item`."""
    if not item.get_closest_marker("nightly"):
        return "test"
    if item.get_closest_marker("feature"):
        return "test-features"
    if item.get_closest_marker("e2e"):
        return "nightly-nodes"
    return "nightly-extended" if item.get_closest_marker("extended") else "nightly-pure"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="fail the run if a test is skipped")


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


_left_out: Counter[str] = Counter()  # by target
_skipped: Counter[str] = Counter()  # by reason


def pytest_deselected(items: Iterable[pytest.Item]) -> None:
    _left_out.update(map(target_of, items))


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: object) -> None:
    """Take the numbers of deselected tests from an xdist worker. All workers deselect the same tests."""
    _left_out.clear()
    _left_out.update(getattr(node, "workeroutput", {}).get("left_out", {}))


def pytest_runtest_logreport(report: pytest.TestReport | pytest.CollectReport) -> None:
    if report.skipped and isinstance(report.longrepr, tuple):
        _skipped[report.longrepr[2].removeprefix("Skipped: ")] += 1


pytest_collectreport = pytest_runtest_logreport


def pytest_sessionfinish(session: pytest.Session) -> None:
    if (output := getattr(session.config, "workeroutput", None)) is not None:
        output["left_out"] = dict(_left_out)
    elif _skipped and session.config.getoption("--no-skips") and session.exitstatus == pytest.ExitCode.OK:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    lines = [f"{count:5} skipped: {reason}" for reason, count in _skipped.most_common()]
    if config.getoption("markexpr") == "not nightly":
        lines += [f"{_left_out[name]:5} more {why}: `make {name}`" for name, why in TARGETS.items()]
    if lines:
        terminalreporter.section("tests and files that have not run")
        terminalreporter.line("\n".join(lines))
