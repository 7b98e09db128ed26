"""The runner of `make test-release`, with shell commands as its checks."""

import fcntl
import os
import re
import subprocess
import sys

import pytest

from tests.release.clones import COMMIT
from tests.release.commands import ROOT, ReleaseError, Result, clean_commit
from tests.release.runner import Check, ReleaseRun, progress_file

pytestmark = pytest.mark.process


def run(clone, *names, budget_minutes=60, **scripts):
    checks = [Check(name, budget_minutes, ["sh", "-c", it], ["no allocator"]) for name, it in scripts.items()]
    return ReleaseRun(clone, clean_commit(clone), checks, Result("passed")).run(names)


def outcomes(capsys):
    return re.findall(r"(?m)^\w +(passed|failed|skipped|not run) ", capsys.readouterr().out)


def test_only_checks_that_have_not_passed_on_this_commit_are_repeated(clone, capsys):
    assert not run(clone, a="false", b="true")
    assert outcomes(capsys) == ["failed", "passed"]
    assert run(clone, a="true", b="false")
    assert "the previous attempt failed" in capsys.readouterr().out
    subprocess.run(COMMIT, shell=True, cwd=clone, check=True)
    assert not run(clone, a="true", b="false")


@pytest.mark.parametrize(
    ("line", "outcome"),
    [
        ("    2 skipped: needs root", "skipped"),
        ("[1/9] gate: a reply is early: skipped, the C extension is not in use", "skipped"),
        ("    1 skipped: the model has no allocator", "passed"),
    ],
)
def test_check_that_skips_an_applicable_test_has_not_passed(clone, capsys, line, outcome):
    assert run(clone, a=f"echo '{line}'") == (outcome == "passed")
    assert outcomes(capsys) == [outcome]


def test_selected_checks_do_not_pass_for_the_others(clone, capsys):
    assert not run(clone, "b", a="true", b="true")
    assert outcomes(capsys) == ["not run", "passed"]
    with pytest.raises(ReleaseError, match="no check c"):
        run(clone, "c", a="true")


def test_interruption_ends_the_running_check_and_keeps_earlier_results(clone, capsys, monkeypatch):
    real_wait, interrupted = subprocess.Popen.wait, []

    def wait(process, timeout=None):
        if "sleep 600" in process.args and not interrupted:
            interrupted.append(process.pid)
            raise KeyboardInterrupt
        return real_wait(process, timeout)

    monkeypatch.setattr(subprocess.Popen, "wait", wait)
    with pytest.raises(KeyboardInterrupt):
        run(clone, a="true", b="sleep 600")
    assert outcomes(capsys) == ["passed", "not run"]
    with pytest.raises(ProcessLookupError):
        os.kill(interrupted[0], 0)
    assert run(clone, a="false", b="true")


@pytest.mark.parametrize("change", ["touch new.py", "echo x >> .gitignore", COMMIT])
def test_result_is_discarded_if_the_source_changes_during_the_check(clone, capsys, change):
    with pytest.raises(ReleaseError):
        run(clone, a=change, b="true")
    assert outcomes(capsys) == ["not run", "not run"]


def test_second_run_in_a_work_tree_is_refused(clone):
    run(clone, a="false")
    with (clone / ".release/lock").open("wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(ReleaseError, match="another run"):
            run(clone, a="true")


def test_check_that_cannot_run_has_not_passed_and_the_table_names_the_reason(clone, capsys):
    assert not run(clone, a="echo needs root; exit 77")
    assert re.search(r"(?m)^a +skipped .* needs root$", capsys.readouterr().out)


def test_check_over_its_budget_is_reported_and_passes(clone, capsys):
    assert run(clone, a="true", budget_minutes=0)
    assert re.search(r"(?m)^a +passed +[\d.]+ +0  over budget$", capsys.readouterr().out)


SUITE = """
import pathlib, pytest
pytestmark = pytest.mark.xdist_group("group")

@pytest.fixture(params=["never", "call", "teardown"])
def fails(request):
    is_broken = pathlib.Path("broken").exists()
    yield is_broken and request.param == "call"
    assert not (is_broken and request.param == "teardown")

def test_case(fails):
    assert not fails
"""


def test_resumed_suite_repeats_only_the_tests_whose_call_or_teardown_has_failed(tmp_path):
    def run_suite():
        plugins = ["--disable-plugin-autoload", "-p", "xdist", "-p", "tests.support.resume"]
        command = [sys.executable, "-m", "pytest", *plugins, "-n1", "--dist=loadgroup", "--resume=passed"]
        command.append("--durations-to=durations")
        variables = {"PYTHONPATH": str(ROOT)}
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True).stdout

    (tmp_path / "test_suite.py").write_text(SUITE)
    (tmp_path / "broken").touch()
    progress, summary = run_suite().split("= ERRORS =")
    assert "1 failed, 2 passed, 1 error" in summary
    assert progress.count("has failed:") == 2 and "assert not fails" in progress
    (tmp_path / "broken").unlink()
    assert "= 2 passed in" in run_suite() and not (tmp_path / "passed").exists()
    durations = re.findall(
        r"(?m)^ *[\d.]+ test_suite.py::test_case\[(\w+)", (tmp_path / "durations").read_text()
    )
    assert durations == ["never", "call", "teardown", "call", "teardown"]


def test_tests_that_passed_in_a_changed_work_tree_are_forgotten(clone):
    progress = clone / progress_file(clean_commit(clone), "a")
    assert not run(clone, a=f"touch {progress}; false") and progress.exists()
    with pytest.raises(ReleaseError, match="differs"):
        run(clone, a="touch edited")
    assert not progress.exists()
