"""`--shards` and `--replicas` replace the size that a scenario file states."""

import json
import shlex
from pathlib import Path

import pytest

from azimuth.testing import Scenario
from tests.cli.in_process import azimuth

pytestmark = pytest.mark.nightly

KILL = {"at_ms": 200, "action": "kill", "target": "replica:0002", "for_ms": 300}
COMMANDS = [("scenario", "run", "--on", "sim", "two.toml"), ("sim", "run", "--scenario", "two.toml")]


@pytest.fixture(autouse=True)
def scenario_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    scenario = Scenario.build(duration_ms=1000, cluster={"shards": 2}, expect={"acked_min": 0}, steps=[KILL])
    scenario.save("two.toml")


@pytest.mark.parametrize("command", COMMANDS)
def test_run_has_the_given_size_and_so_do_the_commands_that_repeat_it(command):
    done = azimuth(*command, "--shards", "4", "--replicas", "4", "--report", "out")
    assert done.returncode == 0, done.stderr
    report = json.loads(Path("out/two.json").read_text(encoding="utf-8"))
    assert [len(shard["nodes"]) for shard in report["cluster"]["shards"]] == [5] * 4
    assert "--shards 4 --replicas 4" in report["command"]
    assert shlex.split(report["command"])[:3] == ["azimuth", *command[:2]]
    assert "--on sim --seed 1 --shards 4 --replicas 4" in Path("out/two.html").read_text(encoding="utf-8")


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(
    ("size", "reason"),
    [
        (("--shards", "1"), "there are 0001 to 0001 (with --shards 1)"),
        (("--replicas", "0"), "has no replica; give the cluster more replicas (with --replicas 0)"),
        (("--shards", "501"), "1<=x<=500"),
        (("--replicas", "6"), "0<=x<=5"),
    ],
)
def test_size_that_does_not_fit_is_refused(command, size, reason):
    done = azimuth(*command, *size)
    assert done.returncode != 0
    assert reason in done.stderr


def test_size_is_refused_where_it_would_be_ignored():
    assert "give --scenario" in azimuth("sim", "run", "--seed", "1", "--shards", "4").stderr
    plain = azimuth("scenario", "run", "two.toml", "--app", "true", "--plain", "--shards", "4")
    assert "leave out --shards" in plain.stderr
