"""`azimuth sim shrink --scenario`."""

import json

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.testing import Scenario, simulate

pytestmark = pytest.mark.nightly

LOSSY = Scenario.build(
    duration_ms=2000,
    cluster={"shards": 2},
    workloads=[{"kind": kind, "clients": 2, "ops_per_second": 20, "keys": 2} for kind in ("set", "list")],
    steps=[
        {"at_ms": 200, "action": "slow", "target": "az-c", "delay_ms": 5, "for_ms": 100},
        {"at_ms": 900, "action": "power_cut", "target": "all", "for_ms": 100},
        {"at_ms": 1500, "action": "pause", "target": "az-b", "for_ms": 50, "repeat": 2, "every_ms": 100},
    ],
    expect={"acked_min": 5},
)


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    LOSSY.save("big.toml")


def shrink(*arguments):
    return CliRunner().invoke(cli, ["sim", "shrink", "--scenario", "big.toml", *arguments])


def test_a_file_shrinks_to_the_one_step_that_loses_writes_and_replays_under_another_name():
    shrunk = json.loads(shrink("--subject", "async", "--out", "small.toml", "--json").stdout)
    assert (shrunk["failure"], shrunk["complete"]) == ("lost_write", True)
    small = Scenario.load("small.toml")
    keys = small.as_dict()
    assert [step["action"] for step in keys["steps"]] == ["power_cut"]
    assert (len(keys["workloads"]), keys["cluster"]["shards"], keys["duration_ms"]) == (1, 1, 1000)
    replayed = simulate(small, subject="async")
    assert (replayed.lost, replayed.acked) == (shrunk["lost"], shrunk["acked"]) and replayed.lost > 0


def test_the_limit_on_runs_is_reported():
    done = shrink("--subject", "async", "--runs", "2")
    assert done.exit_code == 0 and "after 2 runs; a smaller one may exist" in done.stdout


def test_a_file_that_holds_is_refused(tmp_path):
    done = shrink("--out", "small.toml")
    assert "its result is 'held'" in str(done.exception) and not (tmp_path / "small.toml").exists()


def test_the_original_file_is_not_overwritten():
    assert shrink("--subject", "async", "--out", "./big.toml").exit_code == 2
    assert Scenario.load("big.toml") == LOSSY
