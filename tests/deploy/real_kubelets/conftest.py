"""The options, the cluster and the report of these tests. The tests of each file share one release."""

import shlex
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from azimuth.cluster.control.slowness import slowness
from tests.deploy.real_kubelets.cluster import Cluster
from tests.deploy.real_kubelets.images import CURRENT, PREVIOUS, Images
from tests.deploy.real_kubelets.local_cluster import LocalCluster, Machine
from tests.deploy.real_kubelets.release import Release, new_namespace
from tests.deploy.real_kubelets.requirements import missing_requirements
from tests.release.commands import EXIT_CANNOT_RUN

REPORT = pytest.StashKey[list[str]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.getgroup("Kubernetes").addoption
    add("--kubeconfig", type=Path, help="use the cluster of this file instead of starting local kubelets")
    add("--load-image", help="with --kubeconfig: a command that loads an image archive into that cluster")
    add("--pull-base-images", action="store_true", help="pull the base images instead of building stand-ins")
    add("--keep-images", type=Path, help="keep the images in this directory, and reuse those that are there")
    add("--power-cuts", type=int, default=3, help="the number of times that a machine loses power")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "power_cut" in metafunc.fixturenames:
        metafunc.parametrize("power_cut", range(1, metafunc.config.getoption("--power-cuts") + 1))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if REPORT in config.stash:
        terminalreporter.section(f"what the client has seen, with {slowness():g} times the default timeouts")
        for line in config.stash[REPORT]:
            terminalreporter.line(line)


@pytest.fixture(scope="session")
def report(pytestconfig: pytest.Config) -> Callable[[str], None]:
    """A function that adds a line to the summary of the run."""
    return pytestconfig.stash.setdefault(REPORT, []).append


@pytest.fixture(scope="session")
def logs(tmp_path_factory: pytest.TempPathFactory, report: Callable[[str], None]) -> Path:
    """The directory for logs, which is the only thing that a run leaves behind."""
    directory = tmp_path_factory.mktemp("logs", numbered=False)
    report(f"The logs are in {directory}.")
    return directory


@pytest.fixture(scope="session", autouse=True)
def requirements(pytestconfig: pytest.Config) -> None:
    """End the run if a tool or a right is missing. Skipping all tests would look like a success."""
    is_given = pytestconfig.getoption("--kubeconfig") is not None
    problems = missing_requirements(starts_kubelets=not is_given)
    if is_given != bool(pytestconfig.getoption("--load-image")):
        problems.append("Pass --kubeconfig together with --load-image, such as 'kind load image-archive'.")
    if problems:
        pytest.exit("\n".join(["the Kubernetes tests cannot run.", *problems]), EXIT_CANNOT_RUN)


@pytest.fixture(scope="session")
def images(pytestconfig: pytest.Config, logs: Path) -> Iterator[Images]:
    with tempfile.TemporaryDirectory(prefix="azimuth-images-") as scratch:
        archives = (pytestconfig.getoption("--keep-images") or Path(scratch)).resolve()
        archives.mkdir(parents=True, exist_ok=True)
        pulls = pytestconfig.getoption("--pull-base-images")
        yield Images(archives, Path(scratch), logs / "images.log", pulls_base_images=pulls)


@pytest.fixture(scope="session")
def cluster(
    pytestconfig: pytest.Config, images: Images, logs: Path, report: Callable[[str], None]
) -> Iterator[Cluster]:
    """A Kubernetes cluster that has the images of this checkout and of the previous release."""
    archives = [images.azimuth(CURRENT), images.azimuth(PREVIOUS)]
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="azimuth-kubernetes-")))
        if kubeconfig := pytestconfig.getoption("--kubeconfig"):
            for archive in archives:
                subprocess.run([*shlex.split(pytestconfig.getoption("--load-image")), archive], check=True)
            yield Cluster(kubeconfig, scratch)
        else:
            local = LocalCluster([images.pause(), *archives], scratch, logs, stack)
            yield local
            report(f"The cluster has used {local.cgroup.cpu_time_s():.0f} s of CPU time.")


@pytest.fixture
def machines(cluster: Cluster) -> dict[str, Machine]:
    """The local machines by name. Those of a given cluster may run other pods, so they are left alone."""
    if not isinstance(cluster, LocalCluster):
        pytest.skip("only local machines are drained or switched off")
    return cluster.machines


@pytest.fixture(scope="module")
def release(cluster: Cluster, images: Images) -> Iterator[Release]:
    """A release that is not installed yet."""
    with new_namespace(cluster) as namespace:
        yield Release(cluster, images, namespace)
