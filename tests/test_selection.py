"""Which tests `make test` runs, and what it reports."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.release.commands import SKIP_LINE
from tests.support.selection import SLOW_FILE

ROOT = Path(__file__).parents[1]
EXAMPLES = """
import asyncio, os, subprocess, sys, pytest, uvloop

@pytest.fixture
def program(): subprocess.run("true")
@pytest.fixture
def valkey(): subprocess.run("true")

def test_subprocess(): subprocess.run("true")
def test_pure(): pass
def test_fixture(program): pass
def test_fork(): os.waitpid(os.fork() or os._exit(0), 0)
def test_uvloop():
    async def run(): await (await asyncio.create_subprocess_exec("true")).wait()
    uvloop.run(run())
def test_listed_fixture(valkey): pass
@pytest.mark.process
def test_process(): subprocess.run("true")
@pytest.mark.nightly
def test_nightly(): pass
@pytest.mark.e2e
def test_nodes(): pass
@pytest.mark.e2e
@pytest.mark.quick
def test_quick():
    subprocess.run([sys.executable, "-Sc", "import time\\nwhile time.process_time() < 0.3: pass"])
"""


def run_examples(directory, *options):
    """Run EXAMPLES with the project's plugins, and return the output and each test's outcome."""
    (directory / "test_examples.py").write_text(EXAMPLES)
    plugins = ["-p", "tests.support.selection", "-p", "tests.support.cpu_report", "-p", "no:cacheprovider"]
    settings = ["-c", "pyproject.toml", "--rootdir", directory, "-rA"]
    command = [sys.executable, "-m", "pytest", *settings, *plugins, *options, directory]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout
    return output, {name: outcome for outcome, name in re.findall(r"(?m)^(\w+) \S*::test_(\w+)", output)}


@pytest.mark.process
def test_the_quick_run_fails_unmarked_tests_that_start_a_process_and_reports_cpu_time(tmp_path):
    output, outcomes = run_examples(tmp_path, "--quick", "--cpu-report", "-n", "1")
    unmarked = dict.fromkeys(["subprocess", "fixture", "fork", "uvloop"], "FAILED")
    assert outcomes == {"pure": "PASSED", "quick": "PASSED", **unmarked}, output
    assert "@pytest.mark.process" in output
    assert float(re.search(r"([\d.]+) s  test_examples.py", output)[1]) >= 0.3  # used by the child


@pytest.mark.process
def test_the_target_for_processes_runs_marked_tests_and_those_with_a_listed_fixture(tmp_path):
    output, outcomes = run_examples(tmp_path, "--suite=processes")
    assert outcomes == {"process": "PASSED", "listed_fixture": "PASSED"}, output


@pytest.mark.process
def test_sample_has_every_function_or_simulation_file_and_skips_are_reported(tmp_path):
    source = """
import pytest
pytestmark = pytest.mark.nightly
@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.extended), *range(1, 10)])
def test_seed(seed): pass
def test_root(): pytest.skip("needs root")
"""
    (tmp_path / "tests/sim").mkdir(parents=True)
    (tmp_path / "tests/sim/test_runs.py").write_text(source)
    (tmp_path / "test_other.py").write_text(source)
    output, _ = run_examples(tmp_path, "--suite=sample")
    assert re.findall(r"PASSED \S*test_seed\[(\d)", output) == ["1", "8", "1", "8"], output
    assert SKIP_LINE.findall(output) == ["needs root"] and " 1 skipped: " in output


@pytest.mark.parametrize(
    ("markers", "is_left_out"),
    [
        ("pytest.mark.process", True),
        ("[pytest.mark.apart, pytest.mark.nightly]", True),
        ("[\n    pytest.mark.apart,\n    pytest.mark.e2e,\n]", True),
        ("pytest.mark.apart\n@pytest.mark.nightly", False),
        ("[\n    pytest.mark.apart,\n]\nSEEDS = [\n    pytest.mark.nightly,\n]", False),
    ],
)
def test_the_quick_run_imports_no_file_whose_own_marker_names_another_target(markers, is_left_out):
    assert bool(SLOW_FILE.search(f"pytestmark = {markers}\n")) == is_left_out
