"""Tests of the totals over several runs."""

from typing import Any

import pytest
from rich.console import Console

from azimuth.cluster.live.report.totals import totals, totals_table
from tests.live.report.samples import run, samples

pytestmark = pytest.mark.nightly


def with_gaps(subject: str, *gaps: float) -> dict[str, Any]:
    return run(subject, 7) | {"subject": subject, "write_gap_ms": {"each": [{"ms": gap} for gap in gaps]}}


def test_gaps_of_all_runs_of_a_scenario_are_pooled() -> None:
    (row,) = totals([with_gaps("azimuth", 400.0, 100.0), with_gaps("azimuth", 200.0), with_gaps("azimuth")])
    assert (row["runs"], row["held"], row["lost"]) == (3, 3, 0)
    assert row["acked"] == 3 * run("azimuth", 7)["acked"]
    assert row["write_gap_ms"] == {"count": 3, "p50": 200.0, "p99": 400.0, "max": 400.0}


def test_subjects_of_a_comparison_have_a_row_each() -> None:
    rows = totals([samples(), samples()])
    assert [(row["subject"], row["runs"]) for row in rows] == [("azimuth", 2), ("async", 2)]
    lost = samples()["async"]["lost"]
    assert (rows[1]["lost"], rows[1]["lost_least"]) == (2 * lost, lost)


def test_run_that_ended_in_an_error_counts_as_failed() -> None:
    name = run("azimuth", 7)["scenario"]
    failed = {"scenario": name, "on": "live", "seed": 2, "ok": False, "error": "no free range of ports found"}
    (row,) = totals([with_gaps("azimuth", 1.0), failed])
    assert (row["runs"], row["held"]) == (2, 1)


def test_table_fits_80_columns_and_shows_a_dash_for_missing_values() -> None:
    rows = totals([with_gaps("azimuth", 12_345.6)] * 400 + [with_gaps("async")])
    rows[0]["scenario"] = "minority_serves_nothing"  # the longest scenario name
    console = Console(width=80, color_system=None, force_terminal=False)
    with console.capture() as capture:
        console.print(totals_table(rows))
    heading, first, second = capture.get().splitlines()
    assert heading.split()[:3] == ["runs", "passed", "checked"]
    assert first.startswith("minority_serves_nothing ")
    assert first.split()[-2:] == ["12,346", "12,346"]
    assert second.split()[0] == "async" and second.split()[-1] == "–"
