"""How the Makefile creates its virtual environment."""

import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]

pytestmark = [pytest.mark.process, pytest.mark.skipif(not shutil.which("make"), reason="needs make")]


def make(venv, python):
    """Create the environment `venv` with `python`, and stop before anything is installed into it."""
    variables = [f"VENV={venv}", f"PYTHON={python}", "PIP_INSTALL=exit 77;"]
    return subprocess.run(["make", "demo", *variables], cwd=ROOT, capture_output=True, text=True)


@pytest.fixture
def old_python(tmp_path):
    """A program that acts as Python 3.9 for `--version` and `-c`."""
    path = tmp_path / "python3.9"
    path.write_text(f"""#!/bin/sh
[ "$1" = --version ] && echo Python 3.9.6 && exit
exec '{sys.executable}' -c "import sys; sys.version_info = (3, 9, 6); $2"
""")
    path.chmod(0o755)
    return path


def test_an_old_or_missing_python_is_refused_before_anything_is_created(tmp_path, old_python):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    needed = project["requires-python"].removeprefix(">=")
    for python, found in [(old_python, "Python 3.9.6"), (tmp_path / "missing", "not installed")]:
        done = make(tmp_path / "venv", python)
        assert done.returncode != 0
        assert f"needs Python {needed} or newer, but {python} is {found}." in done.stderr
        assert not (tmp_path / "venv").exists()


def test_an_environment_of_an_old_python_is_replaced_and_a_working_one_is_kept(tmp_path, old_python):
    programs = tmp_path / "venv" / "bin"
    programs.mkdir(parents=True)
    for name in ("python", "python3", "pip"):
        (programs / name).symlink_to(old_python)
    for python in (f"sh -c '{sys.executable} \"$$@\" --without-pip' -", old_python):
        assert re.search(r"\b77$", make(programs.parent, python).stderr, re.M)  # reached the installation
        assert (programs / "python").resolve() == Path(sys.executable).resolve()


def test_installation_with_an_old_python_names_the_needed_one():
    needed = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["requires-python"].removeprefix(
        ">="
    )
    code = "import runpy, setuptools, sys; sys.version_info = (3, 11, 7); runpy.run_path('setup.py')"
    done = subprocess.run([sys.executable, "-P", "-c", code], cwd=ROOT, capture_output=True, text=True)
    assert f"needs Python {needed} or newer, but this is Python 3.11." in done.stderr
