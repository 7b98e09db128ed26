"""A live run uses a file's timeouts as stated, and shows any scaling of the defaults."""

import pytest
from rich.console import Console

from azimuth.cli.testing.scenario_run import brief, in_one_line
from azimuth.cluster.live.harness.cluster import FaultTools, LiveCluster
from azimuth.cluster.live.harness.result import Record
from azimuth.cluster.live.harness.timeouts import timeouts_for
from azimuth.cluster.live.report.page import write_report
from azimuth.cluster.live.report.summary import summary
from azimuth.cluster.sim.scenario.parser import parse_scenario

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
