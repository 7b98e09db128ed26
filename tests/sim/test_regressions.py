"""Every regression scenario passes and has a mutant.

`python -m tests.mutants` shows that the mutants make the scenarios fail.
"""

from pathlib import Path

import pytest

from tests import mutants
from tests.sim.regressions import REGRESSIONS
from tests.support.cpu_limit import cpu_limit

ROOT = Path(__file__).resolve().parents[2]


LONG = (8, 19, 24, 25, 28, 35, 36, 37, 42, 43, 46, 47)
IN_CI = (4, 10, 29, 33, 39, 40, 41, 44, 45)


@pytest.mark.parametrize(
    "number",
    [
        pytest.param(n, marks=[pytest.mark.nightly] * (n in LONG) + [pytest.mark.ci] * (n in IN_CI))
        for n in REGRESSIONS
    ],
)
def test_regression(number: int) -> None:
    regression = REGRESSIONS[number]
    with cpu_limit(60):
        assert regression.run() == [], regression.holds


def test_regression_numbers_are_consecutive() -> None:
    assert sorted(REGRESSIONS) == list(range(1, len(REGRESSIONS) + 1))


def test_referenced_process_tests_exist() -> None:
    named = [regression.on_processes for regression in REGRESSIONS.values() if regression.on_processes]
    assert named
    for test in named:
        path, _, function = test.partition("::")
        assert f"def {function}(" in (ROOT / path).read_text(encoding="utf-8")


def test_every_script_has_a_mutant() -> None:
    areas = mutants.mutants_by_area().values()
    tested = {mutant.test for area in areas for mutant in area if mutant.is_simulated}
    scripts = {test for test in tested if test.startswith(mutants.REGRESSION_TEST)}
    assert scripts == {mutants.regression(number) for number in REGRESSIONS}
