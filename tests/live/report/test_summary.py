"""Tests of the terminal summary at a width of 80 columns."""

from copy import deepcopy
from typing import Any

import pytest
from rich.console import Console

from azimuth.cluster.live.report.summary import summary
from azimuth.cluster.live.report.text import number_text, verdict, with_unit
from tests.live.report.samples import run, samples

pytestmark = pytest.mark.nightly


def printed(result: dict[str, Any]) -> list[str]:
    console = Console(width=80, color_system=None, force_terminal=False)
    with console.capture() as capture:
        console.print(summary(result))
    return capture.get().splitlines()


def row(lines: list[str], label: str) -> list[str]:
    (found,) = [line for line in lines if line.startswith(label + " ")]
    return found[len(label) :].split()


def test_comparison_shows_a_table_a_verdict_and_next_steps() -> None:
    both = samples()
    lines = printed(both)
    assert max(map(len, lines)) <= 80
    assert row(lines, "Acknowledged writes lost") == ["0", "23"]
    assert row(lines, "Linearizable") == ["yes", "no"]
    longest = [f"{both[name]['write_gap_ms']['max']:,}" for name in ("azimuth", "async")]
    assert row(lines, "Write gap, longest")[::2] == longest
    assert row(lines, "Recovery time") == ["1,374", "ms", "–"]
    assert any(line.startswith("As promised. Azimuth: 0 lost") for line in lines)
    assert any("out/az_loss.html" in line for line in lines)
    assert any("azimuth scenario run scenarios/az_loss.toml" in line for line in lines)


def test_failed_run_lists_unmet_expectations_and_violations() -> None:
    broken = run("async", 7) | {"ok": False, "expectations": [{"what": "lost at most 0", "met": False}]}
    lines = printed(broken)
    assert lines[0] == "Broken. Not met: lost at most 0."
    assert "✕ not met: lost at most 0" in lines
    assert any(line.startswith("✕ lost_write register:{0001}:") for line in lines)
    assert any("and 19 more" in line for line in lines)


def test_markup_in_the_data_is_printed_literally() -> None:
    result = deepcopy(run("azimuth", 7))
    result["title"] = "[bold red]a zone[/] and [/nothing]"
    result["report"] = "[x]/report.html"
    lines = printed(result)
    assert result["title"] in lines
    assert any("[x]/report.html" in line for line in lines)


def test_unmet_expectation_fails_the_verdict() -> None:
    both = samples()
    both["async"] |= {"ok": False, "lost": 0, "expectations": [{"what": "lost at least 1", "met": False}]}
    found = verdict(both)
    assert not found.held
    assert found.title == "Not as promised. Not met: Async replication: lost at least 1"
    assert not verdict({"scenario": "x", "lost": 0}).held


def test_numbers_are_formatted_and_missing_values_are_a_dash() -> None:
    shown = [number_text(value) for value in (0, 1234567, 0.123, 12.34, 123.4, 7.0, True, False, None)]
    assert shown == ["0", "1,234,567", "0.12", "12.3", "123", "7", "yes", "no", "–"]
    assert with_unit(None, "ms") == "–"
    assert with_unit(3, "ms") == "3 ms"
