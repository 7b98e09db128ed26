"""Every command that a report or message offers works as printed, from any directory and for any file."""

import json
import re
import shlex

import pytest
from click.testing import CliRunner
from rich.console import Console

from azimuth.cli.commands import cli
from azimuth.cli.testing import scenario_run
from azimuth.cluster.live.report.summary import summary
from azimuth.cluster.live.report.text import repeat_commands
from tests.support.seeds import first_quick

pytestmark = pytest.mark.nightly

TEXT = """
title = "my own file"
story = "s"
duration_ms = 1000
cluster = {shards = 1}
workloads = [{kind = "counter", clients = 1, ops_per_second = 20, keys = 1}]
expect = {check_faults = false}
"""
NAMES = ["it's a :smile: [b]file[b] $HOME\tx.toml", "az_loss.toml", "-x.toml", "no suffix"]


def azimuth(*words, code=0):
    result = CliRunner().invoke(cli, words)
    assert result.exit_code == code, result.output
    return result.output


def run_elsewhere(command, tmp_path, monkeypatch):
    (tmp_path / "elsewhere").mkdir(exist_ok=True)
    monkeypatch.chdir(tmp_path / "elsewhere")
    program, *words = shlex.split(command)
    assert program == "azimuth"
    return azimuth(*words)


@pytest.fixture(params=first_quick(NAMES, 2))
def file(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / request.param).write_text(TEXT)
    return f"./{request.param}"


def test_commands_in_a_report_select_the_file_that_was_run(file, tmp_path, monkeypatch):
    printed = azimuth("sim", "run", "--scenario", file, "--report", "out")
    azimuth(*shlex.split(printed.partition("again: azimuth ")[2].splitlines()[0]))
    (path,) = (tmp_path / "out").glob("*.json")
    simulated = json.loads(path.read_text())
    scenario = json.loads(azimuth("scenario", "run", file, "--on", "sim", "--json"))
    for result in (simulated, scenario):
        again, show, simulate = (
            run_elsewhere(it, tmp_path, monkeypatch) for _, it in repeat_commands(result)
        )
        assert "my own file" in show
        assert all(
            re.search(rf"\b{scenario['acked']} (operations )?acknowledged", output)
            for output in (again, simulate)
        )


def test_a_refused_option_is_answered_with_a_command_that_works(file, tmp_path, monkeypatch):
    refusal = azimuth("scenario", "run", file, "--on", "sim", "--netns", code=2)
    assert "again: " in run_elsewhere(refusal.split("`")[1], tmp_path, monkeypatch)


def test_a_bundled_scenario_is_offered_by_name(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert scenario_run.reference_to(scenario_run.find("az_loss")) == "az_loss"


def test_generated_faults_have_no_file_to_offer():
    result = {"scenario": "chaos", "seed": 7, "on": "live", "command": "azimuth chaos --minutes 1 --seed 7"}
    assert [command for _, command in repeat_commands(result)] == [result["command"]]


def test_a_narrow_terminal_does_not_break_a_command():
    command = shlex.join(["azimuth", "scenario", "run", "/a long path" * 20 + "\t:smile:.toml"])
    console = Console(width=40)
    with console.capture() as capture:
        console.print(summary({"scenario": "t", "on": "live", "ok": True, "command": command}), crop=False)
    assert f"Again   {command}\n" in capture.get()
