"""Run this folder's tests against a core built with AddressSanitizer and UndefinedBehaviorSanitizer."""

import subprocess
from pathlib import Path

import pytest

from azimuth.cluster import native
from tests.native.rebuild import COMPILER, run_built

SANITIZE = (
    "-fsanitize=address,undefined",
    "-fno-sanitize-recover=all",
    "-fno-omit-frame-pointer",
    "-g",
    "-O1",
)
OWN_BUILD = ["--ignore", "tests/native/test_random_events.py"]  # has a sanitized run of its own
RANDOM_TESTS = [f"tests/native/test_{name}.py" for name in ("same_replies", "same_sessions", "thread")]


def library(name: str) -> str:
    found = subprocess.run([COMPILER, f"-print-file-name={name}"], capture_output=True, text=True, check=True)
    return found.stdout.strip()


@pytest.mark.nightly
@pytest.mark.timeout(1_000)
@pytest.mark.skipif(native.core is None, reason="the native path is not built")
@pytest.mark.parametrize(
    "tests",
    [["tests/native", *OWN_BUILD], [*RANDOM_TESTS, "-m", "nightly and not extended"]],
    ids=["short", "long"],
)
def test_sanitizers_report_no_errors(tmp_path: Path, tests: list[str]) -> None:
    environment = {
        "LD_PRELOAD": f"{library('libasan.so')} {library('libubsan.so')}",
        "ASAN_OPTIONS": "detect_leaks=0",  # Python does not free everything at exit
        "PYTHONMALLOC": "malloc",
    }
    done = run_built(tmp_path, *tests, flags=SANITIZE, environment=environment)
    assert done.returncode == 0, (done.stdout + done.stderr)[-10_000:]
