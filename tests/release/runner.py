"""Runs checks on one commit, and keeps their results and output in `.release/COMMIT/`.

A result is stored only if the check ran to its end, and the work tree equalled the commit before and after
it. A later run repeats every check that has not passed. A check that exceeds its budget is reported, but it
passes, because its duration depends on the machine.
"""

import json
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from tests.release.commands import (
    RESULTS,
    ReleaseError,
    Result,
    clean_commit,
    locked,
    require_known,
    run_command,
    write_json,
)


@dataclass(frozen=True)
class Check:
    """A named command. A skip is accepted only if its reason contains one of the texts in `inapplicable`."""

    name: str
    budget_minutes: int
    command: Sequence[str]
    inapplicable: Sequence[str] = ()


def results_directory(commit: str) -> Path:
    """Return the directory for the results of `commit`, relative to the work tree."""
    return RESULTS / commit[:12]


def progress_file(commit: str, name: str) -> Path:
    """Return the file in which the check `name` may list its passed tests, relative to the work tree."""
    return results_directory(commit) / f"{name}.passed"


class ReleaseRun:
    """The checks of one commit, with the results of this run and of earlier ones. `soak` is the result of the
    soak, which counts like that of a check."""

    def __init__(self, root: Path, commit: str, checks: Sequence[Check], soak: Result) -> None:
        self._root, self._commit, self._checks, self._soak = root, commit, checks, soak
        self._directory = root / results_directory(commit)

    def run(self, names: Collection[str] = ()) -> bool:
        """Run the checks in `names`, or else all that have not passed, and print the table even if the run
        is interrupted. Return whether the soak and all checks of the commit have passed."""
        require_known("check", names, [check.name for check in self._checks])
        with locked(self._root / RESULTS):
            self._directory.mkdir(exist_ok=True)
            try:
                for check in self._checks:
                    if check.name in names or (not names and self._result(check).outcome != "passed"):
                        self._run_check(check)
            finally:
                print(self._table())
        return all(result.outcome == "passed" for result in (self._soak, *map(self._result, self._checks)))

    def _run_check(self, check: Check) -> None:
        self._require_same_commit()
        attempt = len(list(self._directory.glob(f"{check.name}.*.log"))) + 1
        log = self._directory / f"{check.name}.{attempt}.log"
        print(f"running {check.name}; its output is in {log}", flush=True)
        earlier, is_resumed = self._result(check), self._progress_file(check).exists()
        try:
            result = run_command(check.command, self._root, log, check.inapplicable)
        finally:
            self._reject_progress_if_changed(check)
        if result.outcome == "failed":
            result = replace(result, detail=f"{result.detail}; see {log.name}")
        elif result.outcome == "passed" and earlier.outcome == "failed":
            result = replace(result, detail="the previous attempt failed")
        if is_resumed:
            result = replace(result, duration_s=earlier.duration_s + result.duration_s)
        write_json(self._directory / f"{check.name}.json", asdict(result))
        minutes = result.duration_s / 60
        print(
            f"{check.name}: {result.outcome} in {minutes:.1f} of {check.budget_minutes} minutes", flush=True
        )

    def _progress_file(self, check: Check) -> Path:
        return self._root / progress_file(self._commit, check.name)

    def _reject_progress_if_changed(self, check: Check) -> None:
        """Delete the list of the check's passed tests and raise ReleaseError if the work tree has changed."""
        try:
            self._require_same_commit()
        except ReleaseError:
            self._progress_file(check).unlink(missing_ok=True)
            raise

    def _require_same_commit(self) -> None:
        if clean_commit(self._root) != self._commit:
            raise ReleaseError(f"another commit was checked out. Return to {self._commit[:12]} to resume")

    def _result(self, check: Check) -> Result:
        path = self._directory / f"{check.name}.json"
        return Result(**json.loads(path.read_bytes())) if path.exists() else Result()

    def _table(self) -> str:
        results = [self._result(check) for check in self._checks]
        passed = sum(result.outcome == "passed" for result in results)
        total = Result("", sum(result.duration_s for result in results))
        rows = [
            f"{'check':14} {'result':8} minutes  budget",
            *(
                _row(it.name, result, it.budget_minutes)
                for it, result in zip(self._checks, results, strict=True)
            ),
            _row("total", total, sum(check.budget_minutes for check in self._checks)),
            f"{'soak':14} {self._soak.outcome:8} {self._soak.detail}",
            f"{passed} of {len(results)} checks passed on commit {self._commit[:12]}.",
        ]
        return "\n".join(["", *rows])


def _row(name: str, result: Result, budget_minutes: int) -> str:
    minutes = result.duration_s / 60
    notes = "; ".join(filter(None, ["over budget" if minutes > budget_minutes else "", result.detail]))
    return f"{name:14} {result.outcome:8} {minutes:7.1f} {budget_minutes:7}  {notes}".rstrip()
