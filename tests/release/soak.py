"""Searches for failures for a given time, and continues where the previous run stopped.

Each kind of search gets the same share of the time of all runs together. A failure stays open across commits
until `--retry` has repeated it and it has passed. The exit code is 1 while a failure is open.
"""

import argparse
import bisect
import json
import os
import random
import re
import shlex
import sys
import time
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path

from tests.mutants import SEEDS_FILE
from tests.release.commands import (
    RESULTS,
    ROOT,
    ReleaseError,
    Result,
    clean_commit,
    exit_code_of,
    locked,
    require_known,
    run_command,
    write_json,
)
from tests.release.searches import SEARCHES, Search

# A search that is broken, or cannot run on this machine, would otherwise repeat its steps without a pause.
MISSES_MAX = 5


@dataclass(frozen=True)
class Position:
    """The progress of one search. The first seed is random, so that two machines search different inputs."""

    seed: int = field(default_factory=lambda: random.randrange(1, 10**9))
    last_input: str = ""
    spent_s: float = 0


@dataclass(frozen=True)
class Step:
    """A command that the soak has run, and its result."""

    commit: str
    search: str
    inputs: Sequence[str]
    seed: int
    outcome: str
    detail: str
    command: str


def soak_directory(root: Path) -> Path:
    return Path(os.environ.get("AZIMUTH_SOAK_DIR") or root / RESULTS / "soak").absolute()


class SoakRecord:
    """The files of the soak: `positions.json`, the history `steps.jsonl`, and in `failures/` one file and one
    log for each open failure."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.log = directory, directory / "step.log"

    def positions(self) -> dict[str, Position]:
        path = self.directory / "positions.json"
        stored = json.loads(path.read_bytes()) if path.exists() else {}
        return {name: Position(**fields) for name, fields in stored.items()}

    def save_position(self, name: str, position: Position) -> None:
        positions = self.positions() | {name: position}
        write_json(self.directory / "positions.json", {name: asdict(it) for name, it in positions.items()})

    def add(self, step: Step) -> None:
        """Append `step` to the history. If it has failed, also store it as a failure, with the latest log."""
        with (self.directory / "steps.jsonl").open("a", encoding="utf-8") as history:
            history.write(json.dumps(asdict(step)) + "\n")
        if step.outcome == "failed":
            path = self.directory / "failures" / f"{step.search}-{step.seed}.json"
            path.parent.mkdir(exist_ok=True)
            self.log.replace(path.with_suffix(f".{step.commit[:12]}.log"))
            if not path.exists():  # a failed retry keeps the commit of the first failure
                write_json(path, asdict(step))

    def failures(self) -> dict[Path, Step]:
        paths = sorted(self.directory.glob("failures/*.json"))
        return {path: Step(**json.loads(path.read_bytes())) for path in paths}

    def result(self) -> Result:
        """Return a failed result that lists the open failures, or else a passed one."""
        spent_s = sum(position.spent_s for position in self.positions().values())
        if not (failures := self.failures()):
            return Result("passed", spent_s, f"no open failure after {spent_s / 60:.0f} minutes of search")
        lines = [f"open failures: {len(failures)}. Fix their causes, and then run `make soak-retry`."]
        for path, it in failures.items():
            lines += [
                f"  {it.search} on commit {it.commit[:12]}: {it.detail}; see {path}",
                f"    {it.command}",
            ]
        return Result("failed", spent_s, "\n".join(lines))


class Soak:
    """A run of the soak on the commit that is checked out in `root`."""

    def __init__(self, root: Path, record: SoakRecord, searches: Sequence[Search]) -> None:
        self._root, self._record = root, record
        self._searches = {search.name: search for search in searches}
        self._commit = clean_commit(root, [SEEDS_FILE])

    def search(self, minutes: float, names: Collection[str] = ()) -> None:
        """Run steps of the searches in `names`, or of all, while one is expected to end within `minutes`.

        The next step is that of the search which will then have had the least time. So a long step waits
        until the other searches have had as much."""
        require_known("search", names, list(self._searches))
        chosen = [search for name, search in self._searches.items() if name in names or not names]
        if too_long := [f"{it.name} ({it.step_minutes:g})" for it in chosen if it.step_minutes >= minutes]:
            print(f"These searches are left out, because one step needs more minutes: {', '.join(too_long)}")
        end_s = time.monotonic() + 60 * minutes
        misses: Counter[str] = Counter()
        with self._running():
            positions = {search.name: Position() for search in chosen} | self._record.positions()
            while fitting := [it for it in chosen if time.monotonic() + 60 * it.step_minutes <= end_s]:
                search = min(fitting, key=lambda it: positions[it.name].spent_s + 60 * it.step_minutes)
                position = positions[search.name]
                self._record.save_position(search.name, position)  # an interrupted step keeps its seed
                inputs = next_inputs(search, position)
                result = self._run_step(search, inputs, position.seed)
                spent_s = position.spent_s + result.duration_s
                positions[search.name] = Position(position.seed + 1, inputs[-1], spent_s)
                self._record.save_position(search.name, positions[search.name])
                misses[search.name] = 0 if result.outcome == "passed" else misses[search.name] + 1
                if misses[search.name] == MISSES_MAX:
                    print(
                        f"{search.name} ends for this run, because {MISSES_MAX} steps in a row did not pass"
                    )
                    chosen.remove(search)

    def retry(self) -> None:
        """Repeat each open failure with its inputs and its seed, and close those that pass."""
        with self._running():
            for path, failure in self._record.failures().items():
                search = self._searches.get(failure.search)
                if search and self._run_step(search, failure.inputs, failure.seed).outcome == "passed":
                    path.unlink()

    @contextmanager
    def _running(self) -> Iterator[None]:
        """Exclude other runs from the work tree and the record, and print the table at the end."""
        with locked(self._root / RESULTS), locked(self._record.directory):
            try:
                yield
            finally:
                print(self._table())

    def _run_step(self, search: Search, inputs: Sequence[str], seed: int) -> Result:
        subject = inputs[0] + (f" and {len(inputs) - 1} more" if inputs[1:] else "")
        print(f"running {search.name}: {subject}", flush=True)
        log, timeout_s = self._record.log, 60 * (60 + 2 * search.step_minutes)
        result = run_command(search.command(inputs, seed), self._root, log, search.inapplicable, timeout_s)
        if clean_commit(self._root, [SEEDS_FILE]) != self._commit:
            raise ReleaseError("another commit was checked out, so the last step does not count")
        if result.outcome == "failed" and search.failed_input:
            found = re.findall(search.failed_input, log.read_text(encoding="utf-8", errors="replace"))
            inputs = list(dict.fromkeys(found)) or inputs
        command = shlex.join(search.command(inputs, seed))
        self._record.add(
            Step(self._commit, search.name, inputs, seed, result.outcome, result.detail, command)
        )
        print(f"  {result.outcome} in {result.duration_s:.0f} s  {result.detail}".rstrip(), flush=True)
        return result

    def _table(self) -> str:
        positions, result = self._record.positions(), self._record.result()
        rows = [f"{name:14} {positions.get(name, Position()).spent_s / 60:7.1f}" for name in self._searches]
        return "\n".join(["", f"{'search':14} minutes in all runs", *rows, result.detail])


def next_inputs(search: Search, position: Position) -> list[str]:
    """Return the inputs of the next step. A cycle continues by name, so its inputs may change."""
    if search.inputs is None:
        return [str(position.seed * search.batch + number) for number in range(search.batch)]
    inputs = sorted(search.inputs())
    first = bisect.bisect(inputs, position.last_input) if position.last_input else position.seed % len(inputs)
    return (inputs[first:] + inputs[:first])[: search.batch]


def main() -> bool:
    parser = argparse.ArgumentParser(prog="python -m tests.release.soak", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="SEARCH", help="run only these kinds of search")
    action = parser.add_mutually_exclusive_group(required=True)
    action.add_argument("--minutes", type=float, help="search for about this long")
    action.add_argument("--retry", action="store_true", help="repeat the open failures instead")
    options = parser.parse_args()
    record = SoakRecord(soak_directory(ROOT))
    soak = Soak(ROOT, record, SEARCHES)
    if options.retry:
        soak.retry()
    else:
        soak.search(options.minutes, options.names)
    return not record.failures()


if __name__ == "__main__":
    sys.exit(exit_code_of(main))
