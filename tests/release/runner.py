"""Runs checks on one commit, and keeps their results and output in `.release/COMMIT/`.

A result is stored only if the check ran to its end, and the work tree equalled the commit before and after
it. A later run repeats every check that has not passed. A check that skipped a test has not passed.
"""

import fcntl
import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

# The lines with which tests/support/selection.py and tests/mutants report a skip, and its reason.
SKIP_LINE = re.compile(r"(?m)^(?: *\d+ skipped: |\[\d+/\d+\] .*: skipped, )(.*)$")
# These variables could make a check run fewer tests, or ignore a failure.
REMOVED_VARIABLES = {"MAKEFLAGS", "PYTEST_ADDOPTS", "PYTEST_OPTIONS", "FUZZ_SECONDS", "AZIMUTH_NATIVE"}


class ReleaseError(Exception):
    """A reason why the checks cannot run, or why a result would not belong to the commit."""


@dataclass(frozen=True)
class Check:
    """A named command. A skip is accepted only if its reason contains one of the texts in `inapplicable`."""

    name: str
    command: Sequence[str]
    inapplicable: Sequence[str] = ()


@dataclass(frozen=True)
class Result:
    """The `outcome` of a check: "passed", "failed", "skipped" or "not run"."""

    outcome: str = "not run"
    duration_s: int = 0
    detail: str = ""


def results_directory(commit: str) -> Path:
    """Return the directory for the results of `commit`, relative to the work tree."""
    return Path(".release", commit[:12])


def progress_file(commit: str, name: str) -> Path:
    """Return the file in which the check `name` may list its passed tests, relative to the work tree."""
    return results_directory(commit) / f"{name}.passed"


def clean_commit(root: Path) -> str:
    """Return the commit that is checked out in `root`. Raises ReleaseError if any file differs from it."""
    if changes := _git(root, "status", "--porcelain", "--untracked-files=normal"):
        raise ReleaseError(f"the work tree differs from its commit. Commit or remove:\n{changes}")
    return _git(root, "rev-parse", "HEAD")


def _git(root: Path, *arguments: str) -> str:
    done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True)
    if done.returncode != 0:
        raise ReleaseError(f"the checks need a Git clone: {done.stderr.strip()}")
    return done.stdout.rstrip()


class ReleaseRun:
    """The checks of one commit, with the results of this run and of earlier ones."""

    def __init__(self, root: Path, commit: str, checks: Sequence[Check]) -> None:
        self._root, self._commit, self._checks = root, commit, checks
        self._directory = root / results_directory(commit)

    def run(self, names: Collection[str] = ()) -> bool:
        """Run the checks in `names`, or else all that have not passed, and print the table even if the run
        is interrupted. Return whether all checks of the commit have passed."""
        known = [check.name for check in self._checks]
        if unknown := sorted(set(names) - set(known)):
            raise ReleaseError(f"there is no check {', '.join(unknown)}. Choose from: {' '.join(known)}")
        self._directory.mkdir(parents=True, exist_ok=True)
        with (self._directory.parent / "lock").open("wb") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise ReleaseError("another run uses this work tree. Wait for it, or stop it") from None
            try:
                for check in self._checks:
                    if check.name in names or (not names and self._result(check).outcome != "passed"):
                        self._run_check(check)
            finally:
                print(self._table())
        return all(self._result(check).outcome == "passed" for check in self._checks)

    def _run_check(self, check: Check) -> None:
        self._require_same_commit()
        earlier = self._result(check)
        attempt = len(list(self._directory.glob(f"{check.name}.*.log"))) + 1
        log = self._directory / f"{check.name}.{attempt}.log"
        print(f"running {check.name}; its output is in {log}", flush=True)
        began_s = time.monotonic()
        try:
            code = _execute(check.command, self._root, log)
        finally:
            self._reject_progress_if_changed(check)
        reasons = SKIP_LINE.findall(log.read_text(encoding="utf-8", errors="replace"))
        skips = sorted({why for why in reasons if not any(text in why for text in check.inapplicable)})
        if code != 0:
            outcome, detail = "failed", f"exit code {code}; see {log.name}"
        elif skips:
            outcome, detail = "skipped", "; ".join(skips)
        else:
            outcome, detail = "passed", "the previous attempt failed" if earlier.outcome == "failed" else ""
        result = Result(outcome, round(time.monotonic() - began_s), detail)
        temporary = self._directory / "result.tmp"
        temporary.write_text(json.dumps(asdict(result)), encoding="utf-8")
        temporary.replace(self._directory / f"{check.name}.json")

    def _reject_progress_if_changed(self, check: Check) -> None:
        """Delete the list of the check's passed tests and raise ReleaseError if the work tree has changed."""
        try:
            self._require_same_commit()
        except ReleaseError:
            (self._root / progress_file(self._commit, check.name)).unlink(missing_ok=True)
            raise

    def _require_same_commit(self) -> None:
        if clean_commit(self._root) != self._commit:
            raise ReleaseError(f"another commit was checked out. Return to {self._commit[:12]} to resume")

    def _result(self, check: Check) -> Result:
        try:
            return Result(**json.loads((self._directory / f"{check.name}.json").read_bytes()))
        except (FileNotFoundError, ValueError):  # a power cut can leave an empty file
            return Result()

    def _table(self) -> str:
        results = {check.name: self._result(check) for check in self._checks}
        rows = [
            f"{name:14} {result.outcome:8} {result.duration_s / 60:7.1f}  {result.detail}".rstrip()
            for name, result in results.items()
        ]
        passed = sum(result.outcome == "passed" for result in results.values())
        summary = f"{passed} of {len(results)} checks passed on commit {self._commit[:12]}."
        return "\n".join(["", f"{'check':14} {'result':8} minutes", *rows, summary])


def _execute(command: Sequence[str], root: Path, log: Path) -> int:
    """Run `command` with its output in `log`, and return its exit code. An interruption sends SIGTERM to its
    process group, so that the tests remove their clusters."""
    environment = {name: value for name, value in os.environ.items() if name not in REMOVED_VARIABLES}
    with log.open("wb") as output:
        process = subprocess.Popen(
            command,
            cwd=root,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        return process.wait()
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGTERM)
            process.wait()
