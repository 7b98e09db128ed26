"""The mutants in tests/mutants still match the source. `make mutants` shows that their tests catch them."""

import ast
from pathlib import Path

import pytest

from tests.mutants import Mutant, mutants_by_area

ROOT = Path(__file__).resolve().parents[1]
MUTANTS = [
    pytest.param(mutant, id=f"{area}: {mutant.why}")
    for area, mutants in mutants_by_area().items()
    for mutant in mutants
]


@pytest.mark.parametrize("mutant", MUTANTS)
def test_mutant_changes_one_place_and_names_an_existing_test(mutant: Mutant) -> None:
    source = (ROOT / mutant.file).read_text(encoding="utf-8")
    changed = mutant.apply(source)
    assert changed != source
    if mutant.file.endswith(".py"):
        ast.parse(changed)
    if mutant.is_simulated:
        assert mutant.file.startswith("cluster/") and not mutant.file.startswith("cluster/sim/"), (
            "mutants must change the product, not the simulator"
        )
    else:
        assert not mutant.not_swept, "only simulator mutants are swept"
    path, *names = mutant.test.partition("[")[0].split("::")
    assert (f"def {names[-1]}(" if names else "def test_") in (ROOT / path).read_text(encoding="utf-8")
