"""A live run uses a file's timeouts as stated, and shows any scaling of the defaults."""

import json
from dataclasses import fields

import pytest
from rich.console import Console

from azimuth.cli.testing.junit import junit_xml
from azimuth.cli.testing.scenario_run import brief, in_one_line
from azimuth.cluster.live.harness.cluster import FaultTools, LiveCluster
from azimuth.cluster.live.harness.result import Record
from azimuth.cluster.live.harness.timeouts import timeouts_for
from azimuth.cluster.live.report.page import body, write_report
from azimuth.cluster.live.report.summary import summary
from azimuth.cluster.scenario.effects import outcome_of
from azimuth.cluster.scenario.parser import parse_scenario
from tests.live.report.samples import HEIGHTS
from tests.scenario.result.runs import simulate, step

TEXT = """
title = "t"
story = "s"
duration_ms = 1000
workloads = [{kind = "counter", clients = 1, ops_per_second = 1, keys = 1}]
"""


@pytest.fixture(autouse=True)
def slow_machine(monkeypatch):
    monkeypatch.setenv("AZIMUTH_SLOWNESS", "8")


@pytest.mark.parametrize("stated", ["election_timeout_ms = [150, 300]", "lease_ms = 100", "heartbeat_ms = 9"])
def test_stated_timeouts_are_not_scaled_even_if_they_equal_the_defaults(stated, tmp_path):
    scenario = parse_scenario(f"{TEXT}[raft]\n{stated}", "t.toml")
    timeouts = LiveCluster(scenario, tmp_path, durability="journal", tools=FaultTools(), seed=1).timeouts
    assert (timeouts.raft, timeouts.scaled_by) == (scenario.raft, 1)
    assert "not scaled, although this machine is 8 times slower" in timeouts.describe()


def test_scaled_defaults_show_in_the_output_the_json_and_the_report(tmp_path):
    scenario = parse_scenario(TEXT, "t.toml")
    timeouts = timeouts_for(scenario, "journal")
    result = Record(
        scenario=scenario, seed=1, topology=scenario.cluster.topology(), timeouts=timeouts
    ).as_json()
    assert brief(result)["timeouts"]["election_timeout_ms"] == [1200, 2400]
    assert brief(result)["timeouts"]["scaled_by"] == 8
    assert "scaled by 8" in in_one_line(result)
    console = Console(record=True, width=500)
    console.print(summary(result))
    write_report(result, tmp_path / "t.html")
    for text in (console.export_text(), (tmp_path / "t.html").read_text()):
        assert "Timeouts were scaled: election timeout 1200 to 2400 ms" in text


def test_every_view_shows_scaled_limits_and_late_steps():
    run = simulate(step(300, "kill", "az-a", for_ms=600), ms=2500, write_gap_ms_max=100).observations
    record = Record(**{each.name: getattr(run, each.name) for each in fields(run)})
    assert record.as_json()["step_outcomes"][0]["late_ms"] == 0
    (done,) = record.steps
    done.late_us, done.overrun_us = 1_200_000, 20_000_000
    record.timeouts_scaled_by, record.step_outcomes = 10, [outcome_of(done.step, [done], 1)]
    result = record.as_json()
    console = Console(record=True, width=500)
    console.print(summary(result))
    terminal = console.export_text()
    assert terminal.startswith("Held: only with the scaled write_gap_ms_max.")
    for text in (
        terminal,
        body(result, HEIGHTS),
        junit_xml([result]),
        json.dumps(brief(result)),
        in_one_line(result),
    ):
        assert "at most 1,000 ms (100 ms, scaled by 10" in text
        assert "began 1,200 ms late, lasted 20,600 ms instead of 600" in text
