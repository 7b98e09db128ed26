"""Parsing of seed lists, and the summaries that a sweep keeps."""

import pickle
from typing import get_args

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.scenario.schema import Subject
from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.sim import sweep
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.kernel.config import SimConfig, WorkloadConfig
from azimuth.cluster.sim.simulation import Simulation
from azimuth.cluster.sim.subjects.registry import SUBJECTS
from azimuth.cluster.sim.sweep import SIMULATOR_ERROR, parse_seeds, run_summarized

pytestmark = pytest.mark.nightly


def small_config(seed: int) -> SimConfig:
    """Return a configuration that runs in a few hundredths of a second."""
    work = WorkloadConfig("register", clients=1, ops_per_second=50.0, keys=1)
    return SimConfig(seed=seed, shards=1, workloads=(work,), duration_us=300_000, engine_boot_us=1_000)


@pytest.mark.parametrize(
    ("text", "seeds"),
    [
        ("7", [7]),
        ("0..4", [0, 1, 2, 3]),
        ("5..6", [5]),
        ("1,5,9", [1, 5, 9]),
        (" 9, 1..3 ,9", [9, 1, 2]),
    ],
)
def test_seed_lists_and_ranges_are_parsed(text: str, seeds: list[int]) -> None:
    assert list(parse_seeds(text)) == seeds


def test_long_range_is_not_expanded() -> None:
    assert parse_seeds("0..1000000000000") == range(1_000_000_000_000)


@pytest.mark.parametrize(
    "text",
    ["", "x", "-1", "1..", "..3", "3..3", "9..2", "1,,2", "1...3", "٣", "1" * 5000, "0..10000000,1", "1\n2"],
)
def test_invalid_seeds_give_a_one_line_error(text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_seeds(text)
    assert str(caught.value).startswith("seeds ")
    assert str(caught.value).isprintable() and len(str(caught.value)) < 250


def test_summary_is_deterministic_and_small_when_pickled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(swarm, "draw_config", small_config)
    first, second = map(run_summarized, [3, 4])
    assert [first.seed, second.seed] == [3, 4]
    assert first.ok and first.acked > 0 and first.ops >= first.acked
    assert first.trace_hash != second.trace_hash
    assert run_summarized(3) == first
    assert pickle.loads(pickle.dumps(first)) == first
    assert len(pickle.dumps(first)) < 1_000


def test_simulator_exception_fails_only_its_seed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def draw(seed: int) -> SimConfig:
        if seed == 1:
            raise RuntimeError("two\nlines")
        return small_config(seed)

    monkeypatch.setattr(swarm, "draw_config", draw)
    good, bad, after = map(run_summarized, [0, 1, 2])
    assert good.ok and after.ok
    assert bad.violations == (Violation(SIMULATOR_ERROR, "", "RuntimeError: two lines"),)


def test_scenario_subjects_match_the_registry() -> None:
    assert set(SUBJECTS) == set(get_args(Subject))
    assert sweep.make_subject("azimuth").name == "azimuth"


def test_a_traced_run_is_the_same_run() -> None:
    lines: list[str] = []
    traced = Simulation(small_config(1), sink=lambda when, source, what: lines.append(what)).run()
    assert lines
    assert traced.trace_hash == Simulation(small_config(1)).run().trace_hash


def test_liveness_probe_runs_even_with_ops_max_zero() -> None:
    """The probe's operations do not count towards `ops_max`, so a healthy cluster passes."""
    from dataclasses import replace

    outcome = Simulation(replace(small_config(1), ops_max=0)).run()
    assert outcome.ok, outcome.violations
    assert outcome.acked > 0
