"""The previous release, built from the repository's history for tests of rolling upgrades.

Older releases are not built. Their data are stored in tests/stored/.
"""

import fcntl
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).parents[2]
PREVIOUS_VERSION, PREVIOUS_COMMIT = "0.7.0", "9523a311"
CACHE = Path(sys.prefix, "previous-release", PREVIOUS_COMMIT)


class Installation:
    """A Python environment with the previous release, and with the libraries of the current environment."""

    def __init__(self, directory: Path) -> None:
        """Create the environment in `directory`. Skips the test if the checkout lacks the commit."""
        environment, self._package_link = directory / "venv", directory / "installed"
        self._package_link.symlink_to(_build_once() / "src")
        venv.create(environment, symlinks=True)
        packages = Path(sysconfig.get_path("purelib", "venv", {"base": environment}))
        libraries = [path for path in sys.path if Path(path).name == "site-packages"]
        (packages / "release.pth").write_text("\n".join([str(self._package_link), *libraries]))
        self.azimuth = (str(environment / "bin" / "python"), "-P", "-m", "azimuth.cli.main")

    def install_this_release(self) -> None:
        """Replace the package's files, as `pip install` does. Running processes of the previous release then
        find this release when they import a module or start a child."""
        link = self._package_link.with_suffix(".new")
        link.symlink_to(REPOSITORY / "src")
        link.replace(self._package_link)


def previous_release(directory: Path) -> tuple[str, ...]:
    """Install the previous release in `directory`, and return the words that run its `azimuth` command."""
    return Installation(directory).azimuth


def _build_once() -> Path:
    """Return the built source tree of the previous release. Parallel test runs wait for the first one."""
    CACHE.mkdir(parents=True, exist_ok=True)
    source, unfinished = CACHE / "source", CACHE / "unfinished"
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if source.exists():
            return source
        archive = subprocess.run(["git", "-C", REPOSITORY, "archive", PREVIOUS_COMMIT], capture_output=True)
        if archive.returncode != 0:
            pytest.skip(f"this checkout lacks the commit of release {PREVIOUS_VERSION}")
        shutil.rmtree(unfinished, ignore_errors=True)
        unfinished.mkdir()
        subprocess.run(["tar", "-x", "-C", unfinished], input=archive.stdout, check=True)
        for step in (
            ["setup.py", "-q", "build_ext", "--inplace"],
            ["-m", "compileall", "-q", "cluster", "cli"],
        ):
            subprocess.run([sys.executable, *step], cwd=unfinished, check=True)
        return unfinished.rename(source)
