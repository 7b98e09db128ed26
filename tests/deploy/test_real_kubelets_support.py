"""The parts of `make test-kubernetes` that need no cluster: its checker, its selection and its messages."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.deploy.real_kubelets.counting import Attempt, History, Pause, longest_pause, wrong_values
from tests.release.commands import EXIT_CANNOT_RUN

ROOT = Path(__file__).parents[2]
CLOSED, REFUSED = "ConnectionError: Connection closed by server.", "ClusterDownError: no primary"


def attempts(*results: int | str) -> list[Attempt]:
    """Return one attempt for each value or error. Each takes a second."""
    return [
        Attempt("key", at_s, at_s + 1, **{"error" if isinstance(result, str) else "value": result})
        for at_s, result in enumerate(results)
    ]


@pytest.mark.parametrize(
    "results", [(1, 2, 3), (1, CLOSED, 2), (1, CLOSED, 3), (1, "ResponseError: INDOUBT", 3), (1, REFUSED, 2)]
)
def test_exact_counts_are_accepted(results) -> None:
    assert wrong_values(attempts(*results)) == []


@pytest.mark.parametrize(
    "results",
    [(2,), (1, 1), (1, 3), (1, 2, CLOSED, 2), (1, CLOSED, 4), (1, REFUSED, 3), (1, CLOSED, 2, 4)],
)
def test_lost_and_doubled_increments_are_found(results) -> None:
    assert len(wrong_values(attempts(*results))) == 1


def test_pause_includes_failed_attempts_although_another_counter_advances() -> None:
    history = attempts(1, REFUSED, REFUSED, 2, 3)
    history.insert(2, Attempt("other", 2, 2, value=1))
    assert longest_pause(history) == Pause(duration_s=3, ended_s=4)


def test_incomplete_line_is_read_once_it_is_complete(tmp_path: Path) -> None:
    line = '{"key": "key", "started_s": 0, "ended_s": 1, "value": 1}\n'
    history = History(path := tmp_path / "attempts")
    path.write_text(line + line[:9])
    assert history.read() == attempts(1)
    path.write_text(line * 2)
    assert history.read() == attempts(1) * 2


def run_pytest(*words: str, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *words]
    return subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True)


@pytest.mark.process
def test_tests_under_real_kubelets_are_collected_only_if_their_folder_is_named() -> None:
    only_this_file = ["--ignore=tests/deploy/kubernetes", "--ignore-glob=tests/deploy/test_[a-q]*"]
    listed = run_pytest("--collect-only", "tests/deploy", *only_this_file).stdout
    assert Path(__file__).name in listed and "real_kubelets/" not in listed


@pytest.mark.process
@pytest.mark.skipif(
    sys.platform != "linux", reason="on other systems, the run ends before it looks for tools"
)
def test_missing_tool_ends_the_run_and_is_named(tmp_path: Path) -> None:
    done = run_pytest("tests/deploy/real_kubelets", PATH=str(tmp_path))
    assert done.returncode == EXIT_CANNOT_RUN
    assert "buildah is not installed: install Debian's package buildah." in done.stdout + done.stderr
