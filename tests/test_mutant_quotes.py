"""The mutants in tests/mutants still match the source. Their runner selects and judges them correctly."""

import ast
import signal
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from azimuth.cluster.sim.faults.swarm import draw_config
from tests.mutants import SEEDS_FILE, Mutant, _sweep, mutants_by_area, mutants_by_label, regression
from tests.mutants import __main__ as runner
from tests.mutants._changes import PARTS, fingerprint, is_in_part, previous_release_commit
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

    def judge(copies, label, mutant, ports, options):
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
    assert len(mutants_by_label()) == len(MUTANTS)


@pytest.mark.parametrize(("number", "is_caught"), [(signal.SIGSEGV, True), (signal.SIGKILL, False)])
def test_signal_counts_as_a_failed_test_only_if_it_is_a_crash(number, is_caught):
    copies = MagicMock(run_module=lambda *_, **__: (-number, ""))
    assert (
        runner.judge(copies, "", mutants_by_area()["wait"][0], range(2), MagicMock(seeds=0))[0] == is_caught
    )


def test_seed_that_found_a_mutant_is_stored_and_tried_first(monkeypatch, tmp_path, capsys):
    label, mutant = next(
        it for it in mutants_by_label().items() if it[1].is_simulated and not it[1].not_swept
    )
    tried = []

    def run_module(tree, arguments, ports=None):
        if arguments[0] == "pytest":
            return pytest.ExitCode.TESTS_FAILED, ""
        return _sweep.main(range(9), "all", [int(seed) for seed in arguments[3:]]), capsys.readouterr().out

    (tmp_path / SEEDS_FILE).parent.mkdir(parents=True)
    (tmp_path / SEEDS_FILE).write_text('{"a deleted mutant": 1}')
    monkeypatch.setattr(runner, "ROOT", tmp_path)
    monkeypatch.setattr(_sweep, "faulthandler", MagicMock())
    monkeypatch.setattr(_sweep, "failure_of", lambda seed, _: tried.append(seed) or "lost" * (seed == 2))
    for _ in range(2):
        assert runner.judge(MagicMock(run_module=run_module), label, mutant, range(2), MagicMock(seeds=9))[0]
    assert tried == [0, 1, 2, 2] and runner.stored_seeds() == {label: 2}


def test_mutant_changes_with_its_lines_or_its_test_but_not_with_paths_imports_or_other_tests(tmp_path):
    def of(path, source, old="old"):
        (tmp_path / path).write_text(source)
        return fingerprint(tmp_path, old, "new", f"{path}::test_a[1]")

    source = "def test_a():\n    from here import x\n    assert x\n"
    first = of("first.py", source)
    assert first == of("moved.py", source.replace("here", "there") + "def test_b(): pass  # a comment")
    assert first != of("edited.py", source.replace("assert", "assert not"))
    assert first != of("quoted.py", source, old="other")


def test_code_of_a_regression_is_its_scenario():
    code = fingerprint(ROOT, "old", "new", regression(13))[2]
    assert "FunctionDef(name='scenario_13_" in code and "scenario_12_" not in code


def test_each_mutant_is_in_one_of_seven_consecutive_parts():
    for mutant in mutants_by_label().values():
        assert sum(is_in_part(mutant, part) for part in range(8, 8 + PARTS)) == 1


def test_changelog_names_the_commit_of_the_previous_release():
    assert int(previous_release_commit(), 16)
