"""A pytest plugin that prints the test files that have used the most CPU time (`--cpu-report`).

A file's time covers its import by each worker, its tests and their fixtures. Like the shell's `time`, it
includes child processes once they have been waited for. That leaves out nodes, which outlive their parent.
"""

import os
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import contextmanager

import pytest

FILES_SHOWN = 15


def cpu_seconds() -> float:
    """Return the user and system time of this process and of the children that it has waited for."""
    return sum(os.times()[:4])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cpu-report", action="store_true", help="print the files that use the most CPU time")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--cpu-report"):
        config.pluginmanager.register(CpuReport())


class CpuReport:
    def __init__(self) -> None:
        self._seconds_by_file: Counter[str] = Counter()
        self._workers_s = 0.0

    @contextmanager
    def _measuring(self, node: pytest.Item | pytest.Collector) -> Iterator[None]:
        before_s = cpu_seconds()
        yield
        name = node.nodeid.partition("::")[0]
        if name.endswith(".py"):  # folders are collected, too
            self._seconds_by_file[name] += cpu_seconds() - before_s

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self, collector: pytest.Collector) -> Generator[None, object, object]:
        with self._measuring(collector):
            return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        with self._measuring(item):
            return (yield)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if (output := getattr(session.config, "workeroutput", None)) is not None:
            output.update(cpu_s=cpu_seconds(), cpu_seconds_by_file=dict(self._seconds_by_file))

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: object) -> None:
        """Add the times of an xdist worker. A worker that has crashed sends none."""
        output = getattr(node, "workeroutput", {})
        self._workers_s += output.get("cpu_s", 0)
        self._seconds_by_file.update(output.get("cpu_seconds_by_file", {}))

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        # With workers, this process's children are the workers, whose times have been added already.
        total_s = self._workers_s + sum(os.times()[:2]) if self._workers_s else cpu_seconds()
        terminalreporter.section(f"{total_s:.0f} CPU seconds; the most expensive files")
        for name, seconds in self._seconds_by_file.most_common(FILES_SHOWN):
            terminalreporter.line(f"{seconds:7.1f} s  {name}")
