"""What all tests share. `--rewrite` is an option of the golden scripts (tests/scripts)."""

import asyncio
import fcntl
import gc
import inspect
import os
import signal
import tempfile
import threading
from collections.abc import Generator, Iterator
from pathlib import Path
from types import FrameType

import pytest
import uvloop
from hypothesis import HealthCheck, settings

from azimuth.cluster.control.local import port_range
from azimuth.cluster.control.slowness import VARIABLE, measured, slowness
from tests.support.client_errors import client_errors_file, no_contained_errors  # noqa: F401

pytest_plugins = ["tests.support.cpu_report", "tests.support.resume", "tests.support.selection"]

# All waiting times, also those of processes that tests start, are multiplied by this. It is measured once a
# run: workers of xdist inherit it. The least is for two workers that each run a cluster.
os.environ.setdefault(VARIABLE, f"{max(3.0, measured()):.1f}")
# Tests start some thousand processes. Where this is set, each would compile the sources again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
# The objects of a test are collected once, after it. Only a test that keeps very many starts the collector.
gc.set_threshold(1_000_000, 5, 20)

TESTS = Path(__file__).parent
LONG_FILES = {
    TESTS / "cli/sim/test_commands.py",
    TESTS / "runtime/valkey/test_rdb_transfer.py",
    TESTS / "tests/backups/test_create.py",
}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite",
        action="store_true",
        default=False,
        help="write what golden scripts print now into them; explain the diff before you commit it",
    )


def pytest_configure(config: pytest.Config) -> None:
    _configure_hypothesis(has_seed=config.getoption("hypothesis_seed", None) is not None)
    _handle_signals()
    _take_own_ports(config)


def _take_own_ports(config: pytest.Config) -> None:
    """Give each xdist worker, with the processes that it starts, its own range of ports for clusters.
    Otherwise one worker could take the ports of another's node that is starting or stopped."""
    if worker := getattr(config, "workerinput", None):
        ranges = port_range.ports_apart(worker["workercount"])
        own = ranges[int(worker["workerid"].removeprefix("gw")) % len(ranges)]
        os.environ[port_range.VARIABLE] = port_range.format_port_range(own)


def _configure_hypothesis(*, has_seed: bool) -> None:
    """Make property tests use fixed examples, unless `--hypothesis-seed` asks for others. Also switch off the
    time limits, which fail on a busy machine."""
    settings.register_profile(
        "azimuth",
        derandomize=not has_seed,
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
        print_blob=True,
    )
    settings.load_profile("azimuth")


def _handle_signals() -> None:
    """Make SIGTERM end a run or an xdist worker like Ctrl-C, so that fixtures stop their processes.

    Signals that the parent process ignores (`nohup`, a script's `&`) stay ignored here, but not in the
    processes that tests start."""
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


@pytest.hookimpl(tryfirst=True)  # before xdist reads the groups
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give `async` tests an event loop, and divide all tests into groups for xdist.

    One worker of xdist runs all tests that share a cluster, and all of a file that are not marked `apart`."""
    for item in items:
        if inspect.iscoroutinefunction(getattr(item, "obj", None)):
            item.fixturenames.append("runner")
        if "standing_cluster" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.xdist_group("standing cluster"))
        elif not item.get_closest_marker("apart"):
            item.add_marker(pytest.mark.xdist_group(item.nodeid.partition("::")[0]))
    items.sort(key=_place)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Runs tests that are written as `async def`."""
    test, fixtures = pyfuncitem.obj, pyfuncitem.funcargs
    if not inspect.iscoroutinefunction(test):
        return None
    arguments = {name: fixtures[name] for name in inspect.signature(test).parameters}
    fixtures["runner"].run(asyncio.wait_for(test(**arguments), 120 * slowness()))
    return True


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let one xdist worker at a time import a test file. The first rewrites its assertions, which is slow,
    and the others find the result in the cache."""
    if not isinstance(collector, pytest.Module) or not hasattr(collector.config, "workerinput"):
        return (yield)
    with collector.path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def pytest_collection_finish() -> None:
    gc.freeze()  # modules and tests live until the run ends


def pytest_runtest_logfinish() -> None:
    """Free the objects of the test that has ended, while they are still in the processor's cache."""
    gc.collect(1)


def _place(item: pytest.Item) -> int:
    """What takes long comes first, and last what any worker can take: so all of them end at the same time."""
    if item.get_closest_marker("e2e") or item.path in LONG_FILES:
        return 0
    return 2 if item.get_closest_marker("apart") else 1


def pytest_report_header() -> str:
    return f"waiting times: {os.environ[VARIABLE]} times those of a quiet machine ({VARIABLE})"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """What a run leaves out is never left out without a word. Workers of xdist have no terminal, so this is
    the place to say it."""
    passed = [report.nodeid for report in terminalreporter.stats.get("passed", [])]
    if any(name.startswith("tests/engine/") for name in passed):
        from tests.support.engine_driver import redis_binary

        if redis_binary() is None:
            terminalreporter.section("no redis-server 7.0 or newer on PATH: engines were only Valkey's")
    if any("test_regressions" in name for name in passed):
        from tests.sim.regressions import lines_for_people

        terminalreporter.section("regression scenarios that are not, or not wholly, played")
        for line in lines_for_people():
            terminalreporter.line(line)


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    """The event loop of one test: uvloop, as in a node."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as made:
        yield made


@pytest.fixture
def short_path() -> Iterator[Path]:
    """Like `tmp_path`, but short enough for the sockets of engines."""
    with tempfile.TemporaryDirectory(prefix="azt-", ignore_cleanup_errors=True) as name:
        yield Path(name)


@pytest.fixture
def memory_path() -> Iterator[Path]:
    """Yield a directory on a memory file system, if there is one.

    An engine uses no CPU while it waits for the disk, so a busy disk would exceed a short `hung_after_s`.
    """
    parent = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="azt-", dir=parent, ignore_cleanup_errors=True) as name:
        yield Path(name)


@pytest.fixture(scope="session")
def moto_server() -> Iterator[str]:
    from moto.server import ThreadedMotoServer

    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    yield f"http://{host}:{port}"
    server.stop()


@pytest.fixture
def amazon(moto_server: str, monkeypatch: pytest.MonkeyPatch) -> str:
    """The address of a local stand-in for AWS. Credentials for it are in the environment."""
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv(
        "AWS_ENDPOINT_URL", moto_server
    )  # so that a client without an endpoint cannot reach AWS
    return moto_server
