"""Installs an earlier release from the repository's history, for tests of upgrades."""

import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).parents[2]
COMMITS = {
    "0.1.0": "5243b7a",
    "0.2.0": "47e1f45",
    "0.3.0": "c4b164e",
    "0.4.0": "7004ee66",
    "0.5.0": "8e9b66f4",
    "0.6.0": "08ca7c60",
}


def install_release(version: str, directory: Path) -> tuple[str, ...]:
    """Build the release in `directory`, and return the words that run its `azimuth` command. It uses the
    libraries of the current environment. Skips the test if the checkout lacks that commit."""
    archive = subprocess.run(["git", "-C", REPOSITORY, "archive", COMMITS[version]], capture_output=True)
    if archive.returncode != 0:
        pytest.skip(f"this checkout lacks the commit of release {version}")
    source, environment = directory / "source", directory / "venv"
    source.mkdir()
    subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
    if version == "0.1.0":  # has no C extension, and its packages are at the top level
        import_path, main_module = source, "cli.main"
        metadata = source / "azimuth-0.1.0.dist-info"  # from which it reads its version
        metadata.mkdir()
        (metadata / "METADATA").write_text("Name: azimuth\nVersion: 0.1.0\n")
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--target", source, "structlog>=24"]
        subprocess.run(install, check=True)  # its only dependency that later releases have dropped
    else:
        import_path, main_module = source / "src", "azimuth.cli.main"
        subprocess.run([sys.executable, "setup.py", "-q", "build_ext", "--inplace"], cwd=source, check=True)
    subprocess.run([sys.executable, "-m", "compileall", "-q", "cluster", "cli"], cwd=source, check=True)
    venv.create(environment, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": environment}))
    libraries = [path for path in sys.path if Path(path).name == "site-packages"]
    (packages / "release.pth").write_text("\n".join([str(import_path), *libraries]))
    return (str(environment / "bin" / "python"), "-P", "-m", main_module)
