"""The mutants in tests/mutants still match the source. `make mutants` shows that their tests catch them."""

import ast
import signal
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from azimuth.cluster.sim.faults.swarm import draw_config
from tests.mutants import Mutant, mutants_by_area
from tests.mutants import __main__ as runner
from tests.mutants._sweep import choose_seeds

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


def test_resumed_run_repeats_only_the_mutants_that_were_not_caught(monkeypatch, tmp_path):
    mutants, judged, path = mutants_by_area()["wait"], [], tmp_path / "caught"
    results = {mutants[0]: (False, "SURVIVED"), mutants[1]: (True, "skipped")}

    def judge(copies, mutant, options):
        judged.append(mutant)
        return results.pop(mutant, (True, "caught"))

    monkeypatch.setattr(runner, "judge", judge)
    monkeypatch.setattr(runner, "signal", MagicMock())
    monkeypatch.setattr(runner, "ScratchCopies", lambda: MagicMock(run_module=lambda *_: (0, "")))
    monkeypatch.setattr("sys.argv", ["mutants", "wait", "--jobs=1", f"--resume={path}"])
    assert [runner.main(), runner.main()] == [1, 0]
    assert judged == [*mutants, *mutants[:2]] and not path.exists()


def test_sweep_counts_only_the_seeds_that_take_the_path_of_the_mutant():
    assert [*choose_seeds([7, 3], "all")] == [7, 3]
    assert [bool(draw_config(seed).router) for seed in choose_seeds(range(3), "router")] == [True] * 3


def test_labels_of_mutants_are_unique():
    labels = [runner.label(area, one) for area, mutants in mutants_by_area().items() for one in mutants]
    assert len(set(labels)) == len(labels)


@pytest.mark.parametrize(("number", "is_caught"), [(signal.SIGSEGV, True), (signal.SIGKILL, False)])
def test_signal_counts_as_a_failed_test_only_if_it_is_a_crash(number, is_caught):
    copies = MagicMock(run_module=lambda *_: (-number, ""))
    assert runner.judge(copies, mutants_by_area()["wait"][0], MagicMock(seeds=0))[0] == is_caught
