"""Every regression scenario passes and has a mutant.

`make mutants`, which takes minutes, shows that the mutants make the scenarios fail.
"""

import ast
from pathlib import Path

import pytest

from tests.sim.mutant_table import MUTANTS, Mutant, sabotage
from tests.sim.regressions import REGRESSIONS

ROOT = Path(__file__).resolve().parents[2]


LONG = (8, 19, 24, 25, 35, 36, 37)


@pytest.mark.parametrize(
    "number", [pytest.param(n, marks=[pytest.mark.nightly] * (n in LONG)) for n in REGRESSIONS]
)
def test_regression(number: int) -> None:
    regression = REGRESSIONS[number]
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
    assert {mutant.number for mutant in MUTANTS} == set(REGRESSIONS)


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: f"{mutant.number}-{Path(mutant.file).stem}")
def test_mutant_changes_one_place_and_is_valid_python(mutant: Mutant) -> None:
    assert mutant.file.startswith("cluster/") and not mutant.file.startswith("cluster/sim/"), (
        "mutants must change the product, not the simulator"
    )
    source = (ROOT / mutant.file).read_text(encoding="utf-8")
    changed = mutant.apply(source)
    assert changed != source
    ast.parse(changed)
    for file, old, new in mutant.behind:
        source = changed if file == mutant.file else (ROOT / file).read_text(encoding="utf-8")
        ast.parse(sabotage(source, file, old, new))
    assert mutant.sweep != bool(mutant.reason), "a mutant that is not swept needs a reason"
