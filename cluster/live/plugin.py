"""A pytest plugin: an application's own tests run against a real cluster and inject faults in the middle.

    pytest --azimuth
    pytest --azimuth-router --azimuth-tls --azimuth-access='~app:* +@all'     in the shape of production

`azimuth_cluster` is a cluster of real nodes for the whole session, `az_failure` kills one of its AZs
temporarily, and `azimuth_fault` injects any fault of scenario files. See docs/use/testing-your-app.md.

The plugin is loaded into every pytest run wherever azimuth is installed. So it imports nothing but pytest
until a test asks for a cluster, and without `--azimuth` the fixtures skip.
"""

import argparse
import warnings
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from azimuth.cluster.live.fixture_cluster import AzimuthCluster
    from azimuth.cluster.live.fixture_data import Rollback

AzFailure = Callable[..., AbstractContextManager[str]]
Fault = Callable[..., AbstractContextManager[list[str]]]

SHARDS = 3
SKIPPED = "needs a real cluster: run pytest --azimuth"
ROLLBACK: pytest.StashKey[Rollback | None] = pytest.StashKey()  # of the current test


class FaultNotVerified(UserWarning):
    """A test has met none of the faults that it injected, so its success says nothing about them."""


class _Faults:
    """The faults of one test, and whether the test has met them."""

    def __init__(self, cluster: AzimuthCluster) -> None:
        self._cluster = cluster
        self._reasons: list[str] = []  # why a fault was not met; "" if it was

    @contextmanager
    def watched[Target: Collection[str]](
        self, name: str, fault: AbstractContextManager[Target]
    ) -> Iterator[Target]:
        """Enter `fault`, which yields its zone or its nodes, and record whether the test meets it."""
        from azimuth.cluster.live.fixture_exposure import FaultWatch

        watch = FaultWatch(self._cluster)
        with fault as target:
            yield target
            names = [target] if isinstance(target, str) else list(target)
            reason = watch.why_not_met(names)
            self._reasons.append(reason and f"{name} of {' '.join(names)}: {reason}")

    def warn_if_unmet(self, item: pytest.Item) -> None:
        if self._reasons and all(self._reasons):
            path, line, _ = item.reportinfo()
            text = f"not verified: {self._reasons[0]}"
            warnings.warn_explicit(text, FaultNotVerified, str(path), (line or 0) + 1)


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("azimuth", "a real, durable cluster to test against")
    group.addoption(
        "--azimuth",
        action="store_true",
        help="start a cluster for tests that use the plugin's fixtures (one for each xdist worker)",
    )
    group.addoption(
        "--azimuth-shards",
        type=shards_argument,
        metavar="N",
        help=f"its number of shards, each with three nodes (default {SHARDS})",
    )
    group.addoption(
        "--azimuth-plain",
        action="store_true",
        help="like --azimuth, but a plain cluster with one shard, if production has one",
    )
    group.addoption(
        "--azimuth-router",
        action="store_true",
        help="like --azimuth, but connect through a router, so that clients need no cluster support",
    )
    group.addoption("--azimuth-tls", action="store_true", help="like --azimuth, but with TLS")
    group.addoption(
        "--azimuth-access",
        metavar="RULES",
        help="like --azimuth, but clients log in as a user with this access string",
    )
    group.addoption(
        "--azimuth-users",
        action="store_const",
        const="~* &* +@all",
        help="like --azimuth-access, with all permissions",
    )
    group.addoption(
        "--azimuth-module",
        action="append",
        default=[],
        metavar="PATH",
        help="load this engine module, such as JSON or search, as `azimuth up --module` does; repeatable",
    )
    group.addoption(
        "--azimuth-keep-data",
        action="store_true",
        help="do not undo a test's changes to the data, so that later tests see them",
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("azimuth_plain") and shards_of(config) != 1:
        raise pytest.UsageError("--azimuth-plain has one shard: leave --azimuth-shards out")


def is_enabled(config: pytest.Config) -> bool:
    flags = ("azimuth", "azimuth_plain", "azimuth_router", "azimuth_tls")
    return any(map(config.getoption, flags)) or access_of(config) is not None


def access_of(config: pytest.Config) -> str | None:
    """Return the access string of the tests' user, or None if the cluster requires no login."""
    access: str | None = config.getoption("azimuth_access")
    return config.getoption("azimuth_users") if access is None else access


def shards_of(config: pytest.Config) -> int:
    return int(config.getoption("azimuth_shards") or (1 if config.getoption("azimuth_plain") else SHARDS))


def modules_of(config: pytest.Config) -> list[str]:
    """Return the values of `--azimuth-module` with absolute paths, because tests may change the directory."""
    from azimuth.cluster.system.valkey.modules import locate_modules

    return list(map(str, locate_modules(config.getoption("azimuth_module"), config.invocation_params.dir)))


def shards_argument(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= 100:
        raise argparse.ArgumentTypeError(f"{text!r} is not a valid number of shards")
    return int(text)


def pytest_report_header(config: pytest.Config) -> str | None:
    if not is_enabled(config):
        return None
    if config.getoption("azimuth_plain"):
        return "azimuth: a plain cluster over three AZs, when a test asks for it"
    shards = shards_of(config)
    return (
        f"azimuth: a cluster of {shards} shard{'s' * (shards != 1)} over three AZs, when a test asks for it"
    )


@pytest.fixture(scope="session")
def azimuth_cluster(request: pytest.FixtureRequest) -> Iterator[AzimuthCluster]:
    """A real cluster over three AZs, on free ports in a temporary directory. It lasts for the test
    session."""
    if not is_enabled(request.config):
        pytest.skip(SKIPPED)
    from azimuth.cluster.errors import AzimuthError
    from azimuth.cluster.live.fixture_cluster import AzimuthCluster

    kind = AzimuthCluster
    if any("azimuth_fault" in getattr(item, "fixturenames", ()) for item in request.session.items):
        from azimuth.cluster.live.fault_cluster import FaultCluster

        kind = FaultCluster  # its proxy and shim slow the nodes down, so other sessions go without them
    try:
        cluster = kind.start(
            shards_of(request.config),
            plain=request.config.getoption("azimuth_plain"),
            modules=modules_of(request.config),
            router=request.config.getoption("azimuth_router"),
            tls=request.config.getoption("azimuth_tls"),
            access=access_of(request.config),
        )
    except AzimuthError as error:
        pytest.fail(f"the cluster does not start: {error}", pytrace=False)
    try:
        yield cluster
    finally:
        cluster.close()


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(request: pytest.FixtureRequest) -> Iterator[None]:
    """Keep the data of a fixture of a wider scope that is set up during a test, as with `getfixturevalue`.
    Other such fixtures are set up before the data is saved."""
    rollback = request.config.stash.get(ROLLBACK, None)
    with nullcontext() if rollback is None or request.scope == "function" else rollback.keeping_changes():
        yield


@pytest.fixture(autouse=True)
def _azimuth_reset(request: pytest.FixtureRequest) -> Iterator[None]:
    """Give each test that uses the cluster the same nodes, primaries and data, whatever earlier tests did."""
    if not is_enabled(request.config) or "azimuth_cluster" not in request.fixturenames:
        yield
        return
    from azimuth.cluster.live.fixture_data import Rollback, is_whole

    cluster = request.getfixturevalue("azimuth_cluster")
    if not is_whole(cluster):  # a fixture of a wider scope keeps a fault in place
        yield
        return
    cluster.reset()
    rollback = None if request.config.getoption("azimuth_keep_data") else Rollback(cluster)
    request.config.stash[ROLLBACK] = rollback
    yield
    request.config.stash[ROLLBACK] = None
    if not is_whole(cluster):
        cluster.repair()
    if rollback is not None:
        rollback.run()


@pytest.fixture
def _azimuth_faults(request: pytest.FixtureRequest, azimuth_cluster: AzimuthCluster) -> Iterator[_Faults]:
    """The record of a test's faults. At the end of the test, it repairs the cluster and reports them."""
    faults = _Faults(azimuth_cluster)
    yield faults
    azimuth_cluster.repair()
    faults.warn_if_unmet(request.node)


@pytest.fixture
def az_failure(azimuth_cluster: AzimuthCluster, _azimuth_faults: _Faults) -> AzFailure:
    """A context manager that kills an AZ: `with az_failure("az-a"):`, or `with az_failure(of="some:key"):`
    for the AZ that serves a key.

    On entry, every process of the AZ gets SIGKILL. On exit, the AZ is restarted and has caught up. The `with`
    statement yields the AZ's name. All AZs are running again after the test, whatever the test did. With
    `silent=True`, connections to the AZ hang instead of being reset.
    """

    def failure(
        az: str | None = None, *, of: str | bytes | None = None, silent: bool = False
    ) -> AbstractContextManager[str]:
        if (az is None) == (of is None):
            raise TypeError('az_failure takes an AZ, or of="some:key"')
        zone = azimuth_cluster.az_of(of) if of is not None else str(az)
        return _azimuth_faults.watched("the failure", azimuth_cluster.az_down(zone, silent=silent))

    return failure


@pytest.fixture
def azimuth_fault(azimuth_cluster: AzimuthCluster, _azimuth_faults: _Faults) -> Fault:
    """A context manager that injects a fault: `with azimuth_fault("slow", "az-a", delay_ms=200):`.

    Actions, targets and options are those of a step in a scenario file. Instead of a target, `of="some:key"`
    selects the AZ that serves a key. The `with` statement yields the ids of the affected nodes. On exit the
    fault ends, and after the outermost block all nodes have caught up.
    """
    from azimuth.cluster.live.fault_cluster import FaultCluster

    if not isinstance(azimuth_cluster, FaultCluster):
        pytest.fail("name azimuth_fault as an argument; the cluster was started without it", pytrace=False)
    cluster = azimuth_cluster

    def fault(
        action: str, target: str | None = None, *, of: str | bytes | None = None, **options: object
    ) -> AbstractContextManager[list[str]]:
        if of is not None:
            if target is not None:
                raise TypeError('azimuth_fault takes a target or of="some:key", not both')
            target = f"shard:{cluster.shard_of(of)}" if action == "transfer" else cluster.az_of(of)
        return _azimuth_faults.watched(action, cluster.fault(action, target, **options))

    return fault
