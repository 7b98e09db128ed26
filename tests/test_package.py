"""Tests of the installed wheel, outside the checkout, in a project whose module names clash with Azimuth's.

The wheel's environment takes its dependencies from the test's environment, so nothing is downloaded.
"""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

import azimuth

pytestmark = pytest.mark.nightly  # builds the package twice

ROOT = Path(__file__).resolve().parent.parent
ENVIRONMENT = {
    name: value
    for name, value in os.environ.items()
    if not name.startswith(("AZIMUTH_", "PYTHON", "PYTEST_")) or name in ("AZIMUTH_SLOWNESS", "AZIMUTH_PORTS")
} | {"CFLAGS": "-g0"}  # debug information only slows the build


TEST_MINE = """
import cli, cluster
from redis.exceptions import RedisError

def test_names():
    assert cli.MINE and cluster.MINE

def test_cluster(azimuth_cluster, az_failure):
    db = azimuth_cluster.client()
    db.set("a", "b")
    with az_failure(of="a"):
        while True:
            try:
                assert db.get("a") == "b"
                break
            except RedisError:
                pass  # until another zone serves the key
"""


def run(*words: str | Path, at: Path) -> str:
    done = subprocess.run(
        [str(word) for word in words], cwd=at, env=ENVIRONMENT, capture_output=True, text=True
    )
    assert done.returncode == 0, f"{words}: exit code {done.returncode}\n{done.stdout}\n{done.stderr}"
    return done.stdout


@pytest.fixture(scope="module")
def bin_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The bin directory of a virtual environment with a wheel installed that was built from the sdist."""
    place = tmp_path_factory.mktemp("package")
    sources = shutil.copytree(
        ROOT,
        place / "sources",
        symlinks=True,
        ignore=shutil.ignore_patterns(".*", "build", "*.egg-info", "__pycache__", "tests"),
    )
    build = f"from setuptools import build_meta; build_meta.build_{{}}({str(place)!r})"
    run(sys.executable, "-c", build.format("sdist"), at=sources)
    run("tar", "-xf", *place.glob("*.tar.gz"), at=place)
    [unpacked] = [path for path in place.glob("azimuth_db-*") if path.is_dir()]
    run(sys.executable, "-c", build.format("wheel"), at=unpacked)
    [wheel] = place.glob("*.whl")
    run(sys.executable, "-m", "venv", "--without-pip", place / "env", at=place)
    python = place / "env" / "bin" / "python"
    run(
        sys.executable,
        "-m",
        "pip",
        "--python",
        python,
        "install",
        "--no-compile",
        "--no-deps",
        wheel,
        at=place,
    )
    [packages] = (place / "env" / "lib").glob("python*/site-packages")
    # Add only the path. Python does not process the .pth files there, so the checkout stays invisible.
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    return python.parent


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A user's project with its own `cluster` package and `cli` module."""
    (tmp_path / "cluster").mkdir()
    (tmp_path / "cluster" / "__init__.py").write_text("MINE = True\n")
    (tmp_path / "cli.py").write_text("MINE = True\n")
    (tmp_path / "test_mine.py").write_text(TEST_MINE)
    return tmp_path


def test_the_wheel_works_in_a_project_with_a_package_cluster_and_a_module_cli(
    bin_directory: Path, project: Path
) -> None:
    where = run(bin_directory / "python", "-c", "import azimuth; print(azimuth.__file__)", at=project)
    assert Path(where.strip()).is_relative_to(bin_directory.parent), "the checkout is what was tested"
    assert run(bin_directory / "azimuth", "--version", at=project) == f"azimuth {azimuth.__version__}\n"
    assert "1 passed, 1 skipped" in run(bin_directory / "python", "-m", "pytest", at=project)


def test_the_wheel_has_all_scenarios_and_examples(bin_directory: Path, project: Path) -> None:
    summary = json.loads(run(bin_directory / "azimuth", "scenario", "list", "--json", at=project))
    assert {each["name"] for each in summary["scenarios"]} == {
        path.stem for path in ROOT.glob("scenarios/*.toml")
    }
    summary = json.loads(run(bin_directory / "azimuth", "example", "list", "--json", at=project))
    assert [each["name"] for each in summary["examples"]] == sorted(
        path.parent.name for path in ROOT.glob("examples/*/users.py")
    )


def test_the_wheel_has_all_lua_files(bin_directory: Path) -> None:
    [package] = bin_directory.parent.glob("lib/*/site-packages/azimuth")
    installed = {path.relative_to(package) for path in package.rglob("*.lua")}
    assert installed and installed == {path.relative_to(ROOT) for path in ROOT.glob("cluster/**/*.lua")}


def test_the_wheel_has_its_licence(bin_directory: Path, project: Path) -> None:
    metadata = "from importlib.metadata import metadata as m; print(m('azimuth-db')['License-Expression'])"
    assert run(bin_directory / "python", "-c", metadata, at=project) == "Apache-2.0 AND MIT\n"
    assert list(bin_directory.parent.glob("lib/*/site-packages/azimuth_db-*.dist-info/licenses/LICENSE"))
    assert list(bin_directory.parent.glob("lib/*/site-packages/azimuth/py.typed"))


@pytest.mark.e2e
@pytest.mark.nightly
def test_the_wheel_runs_the_demo_and_the_pytest_plugin(bin_directory: Path, project: Path) -> None:
    run(bin_directory / "azimuth", "demo", "--json", at=project)
    assert "2 passed" in run(bin_directory / "python", "-m", "pytest", "--azimuth", at=project)
