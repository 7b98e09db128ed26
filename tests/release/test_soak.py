"""The runner of `make soak`, with shell commands as its searches."""

import json
import re
import subprocess
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.mutants import SEEDS_FILE
from tests.release import soak
from tests.release.clones import COMMIT
from tests.release.commands import ReleaseError, Result, clean_commit, run_command
from tests.release.runner import ReleaseRun
from tests.release.searches import SEARCHES, Search
from tests.release.soak import MISSES_MAX, Position, Soak, SoakRecord, next_inputs

pytestmark = pytest.mark.process

FAILS_FOR_B = 'for name; do [ $name != b ] || [ -e fixed ] || { echo "bad $name"; exit 1; }; done'


@pytest.fixture
def record(clone):
    return SoakRecord(clone / ".release/soak")


@pytest.fixture(autouse=True)
def virtual_time(monkeypatch):
    """Make each step take the minutes that its search estimates, which `search` puts into the command."""
    clock = SimpleNamespace(now_s=0)

    def run(command, *arguments):
        duration_s = 60 * float(command[3])
        clock.now_s += duration_s
        return replace(run_command(command, *arguments), duration_s=duration_s)

    monkeypatch.setattr(soak, "run_command", run)
    monkeypatch.setattr(soak, "time", SimpleNamespace(monotonic=lambda: clock.now_s))


def search(name, script="true", minutes=1, **options):
    return Search(name, minutes, lambda inputs, _: ["sh", "-c", script, str(minutes), *inputs], **options)


def history(record):
    return [json.loads(line) for line in (record.directory / "steps.jsonl").read_text().splitlines()]


def minutes_spent(record):
    return {name: position.spent_s / 60 for name, position in record.positions().items()}


def test_searches_share_the_time_equally_and_a_long_step_waits_for_its_turn(clone, record):
    searches = [search("short"), search("medium", minutes=3), search("long", minutes=10)]
    Soak(clone, record, searches).search(12)
    assert minutes_spent(record) == {"short": 6, "medium": 6}
    Soak(clone, record, searches).search(17)
    assert minutes_spent(record) == {"short": 10, "medium": 9, "long": 10}


def test_search_whose_step_is_longer_than_the_run_is_named(clone, record, capsys):
    Soak(clone, record, [search("long", minutes=10)]).search(5)
    assert "needs more minutes: long (10)" in capsys.readouterr().out and not record.positions()


def test_next_run_continues_with_the_next_seeds_also_on_another_commit(clone, record):
    for _ in range(2):
        Soak(clone, record, [search("seeds", batch=3), search("other")]).search(2, ["seeds"])
        subprocess.run(COMMIT, shell=True, cwd=clone, check=True)
    seeds = [int(seed) for step in history(record) for seed in step["inputs"]]
    assert seeds == list(range(seeds[0], seeds[0] + 12))


def test_cycle_of_inputs_continues_after_an_input_that_was_removed():
    files = search("files", inputs=lambda: ["d", "a", "c"], batch=2)
    assert next_inputs(files, Position(last_input="b")) == ["c", "d"]
    assert next_inputs(files, Position(last_input="c")) == ["d", "a"]


def test_failure_fails_the_release_check_on_later_commits_until_a_retry_passes(clone, record, capsys):
    searches = [search("files", FAILS_FOR_B, inputs=lambda: "abc", batch=3, failed_input=r"bad (\w)")]
    failed_commit = clean_commit(clone)
    Soak(clone, record, searches).search(1)
    subprocess.run(COMMIT, shell=True, cwd=clone, check=True)
    Soak(clone, record, searches).retry()
    (failure,) = record.failures().values()
    assert (failure.commit, failure.inputs, failure.detail) == (failed_commit, ["b"], "exit code 1")
    assert subprocess.run(failure.command, shell=True, cwd=clone, capture_output=True).stdout == b"bad b\n"

    subprocess.run(f"touch fixed && git add . && {COMMIT}", shell=True, cwd=clone, check=True)
    Soak(clone, record, searches).search(1)
    capsys.readouterr()
    assert not ReleaseRun(clone, clean_commit(clone), [], record.result()).run()
    assert failure.command in capsys.readouterr().out
    Soak(clone, record, searches).retry()
    assert ReleaseRun(clone, clean_commit(clone), [], record.result()).run()
    assert [step["outcome"] for step in history(record)] == ["failed", "failed", "passed", "passed"]


def test_retry_that_cannot_run_closes_no_failure(clone, record):
    Soak(clone, record, [search("a", "false")]).search(1)
    Soak(clone, record, [search("a", "exit 77")]).retry()
    assert len(record.failures()) == 1


def test_search_that_cannot_run_is_reported_and_leaves_its_time_to_the_others(clone, record, capsys):
    Soak(clone, record, [search("a", "echo needs root; exit 77"), search("b")]).search(2 * MISSES_MAX + 3)
    assert minutes_spent(record) == {"a": MISSES_MAX, "b": MISSES_MAX + 3}
    assert "needs root" in capsys.readouterr().out and not record.failures()


def test_step_is_repeated_if_the_source_changed_but_not_if_only_a_mutants_seed_was_stored(clone, record):
    with pytest.raises(ReleaseError, match="differs"):
        Soak(clone, record, [search("a", "touch edited; false")]).search(1)
    (clone / "edited").unlink()
    seed = record.positions()["a"].seed
    (clone / SEEDS_FILE).parent.mkdir(parents=True)
    subprocess.run(f"touch {SEEDS_FILE} && git add . && {COMMIT}", shell=True, cwd=clone, check=True)
    Soak(clone, record, [search("a", f"echo x > {SEEDS_FILE}")]).search(1)
    assert [(step["seed"], step["outcome"]) for step in history(record)] == [(seed, "passed")]


def test_command_that_hangs_has_failed(tmp_path):
    result = run_command(["sleep", "600"], tmp_path, tmp_path / "log", (), timeout_s=0.01)
    assert replace(result, duration_s=0) == Result("failed", 0, "timed out after 0 s")


@pytest.mark.parametrize(
    ("name", "output", "inputs"),
    [
        ("seeds", '{"seed": 17, "repeat": "azimuth sim run --seed 17"}', ["17"]),
        (
            "real-nodes",
            "FAILED tests/e2e/test_a.py::test_b[x y]@group - error",
            ["tests/e2e/test_a.py::test_b"],
        ),
        ("mutants", "[1/2] (3 s) a: b: caught\n[2/2] (4 s) wait: c: SURVIVED tests/test_a.py", ["wait: c"]),
    ],
)
def test_failed_inputs_are_found_in_the_output(name, output, inputs):
    assert re.findall(next(it for it in SEARCHES if it.name == name).failed_input, output) == inputs
