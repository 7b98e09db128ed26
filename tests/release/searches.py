"""The searches of the soak: random inputs, and all tests that neither CI nor the release check runs."""

import re
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial

from tests.fuzz.__main__ import FUZZERS
from tests.mutants import mutants_by_label
from tests.release.checks import (
    AZIMUTH,
    IN_PARALLEL,
    INAPPLICABLE,
    KUBELETS,
    NEEDS_C,
    PYTEST,
    WITH_DEFAULT_TIMEOUTS,
    WITH_VALKEY,
    WITHOUT_C,
)
from tests.release.commands import RESULTS, ROOT, ReleaseError
from tests.support.selection import ENDURANCE_TESTS

FAILED_TEST = r"(?m)^(?:FAILED|ERROR) (tests/[\w/]+\.py(?:::\w+)*)"
FAILED_SEED = r"azimuth sim run --seed (\d+)"
FAILED_MUTANT = r"(?m)^\[\d+/\d+\] \(\d+ s\) (.*): (?:SURVIVED|THE TEST|THE SWEEP)"


@dataclass(frozen=True)
class Search:
    """An endless series of steps. Each step runs one command with a new seed, on the next `batch` inputs."""

    name: str
    step_minutes: float  # an estimate for two cores
    command: Callable[[Sequence[str], int], Sequence[str]]  # gets the inputs and the seed
    inputs: Callable[[], Sequence[str]] | None = None  # used in a cycle; by default, ever new numbers
    batch: int = 1
    failed_input: str = ""  # a pattern that finds the failed inputs in a step's output
    inapplicable: Sequence[str] = INAPPLICABLE


@cache
def files_with_tests(*selection: str) -> list[str]:
    """Return the files in which pytest's options `selection` select a test."""
    done = subprocess.run(
        [*PYTEST, "--collect-only", "-q", *selection], cwd=ROOT, capture_output=True, text=True
    )
    if done.returncode != 0:
        raise ReleaseError(f"pytest cannot collect the tests:\n{(done.stdout + done.stderr)[-3000:]}")
    return re.findall(r"(?m)^(tests/\S+\.py): \d+$", done.stdout)


def _tests(name: str, minutes: float, batch: int, environment: Sequence[str], *selection: str) -> Search:
    """Return a search that runs the selected tests, those of `batch` files in each step."""

    def command(inputs: Sequence[str], seed: int) -> list[str]:
        options = (f"--hypothesis-seed={seed}", f"--durations-to={RESULTS / name}.durations")
        return [*environment, *PYTEST, *IN_PARALLEL, *options, *selection, *inputs]

    inapplicable = INAPPLICABLE + (NEEDS_C if environment == WITHOUT_C else ())
    return Search(
        name, minutes, command, partial(files_with_tests, *selection), batch, FAILED_TEST, inapplicable
    )


def _sweep(seeds: Sequence[str], _: int) -> list[str]:
    return [AZIMUTH, "sim", "sweep", "--keep-going", "--json", "--seeds", ",".join(seeds)]


def _chaos(options: Sequence[str], seeds: Sequence[str], _: int) -> list[str]:
    return [AZIMUTH, "chaos", *options, "--seed", *seeds]


def _mutants(labels: Sequence[str], _: int) -> list[str]:
    return [sys.executable, "-m", "tests.mutants", *(f"--label={label}" for label in labels)]


def _fuzz(names: Sequence[str], seed: int) -> list[str]:
    return [sys.executable, "-m", "tests.fuzz", "--seconds=120", f"--seed={seed}", "--only", *names]


def _kubelets(tests: Sequence[str], _: int) -> list[str]:
    return [*WITH_DEFAULT_TIMEOUTS, *PYTEST, *tests]


def _endurance(tests: Sequence[str], _: int) -> list[str]:
    return [*WITH_VALKEY, *PYTEST, "--suite=endurance", *tests]


SEARCHES = (
    Search("seeds", 1, _sweep, batch=50, failed_input=FAILED_SEED),
    Search("chaos", 6, partial(_chaos, ["--minutes=5"])),
    Search("operations", 12, partial(_chaos, ["--operations", "--minutes=10"])),
    Search("fuzz", 2, _fuzz, lambda: list(FUZZERS)),
    Search("mutants", 3, _mutants, lambda: list(mutants_by_label()), 6, FAILED_MUTANT),
    _tests("properties", 3, 6, ("env", "AZIMUTH_EXAMPLES=150"), "-m", "hypothesis"),
    _tests("extended", 3, 4, (), "--suite=extended"),
    _tests("real-nodes", 8, 4, WITH_VALKEY, "--suite=other-real-nodes"),
    _tests("without-c", 2, 60, WITHOUT_C, "--suite=quick", "--suite=processes"),
    Search("kubelets", 30, _kubelets, lambda: [KUBELETS], failed_input=FAILED_TEST),
    Search("endurance", 125, _endurance, lambda: [ENDURANCE_TESTS], failed_input=FAILED_TEST),
)
