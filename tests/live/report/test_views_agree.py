"""The figures of random runs are plausible, and equal in the typed result, JSON, terminal and HTML."""

import html
import json
import random
import re
from xml.etree import ElementTree

import pytest
from rich.console import Console

from azimuth.cli.sim.views import outcome_view
from azimuth.cli.testing.junit import junit_xml
from azimuth.cli.testing.scenario_run import in_one_line
from azimuth.cluster.live.report.page import body
from azimuth.cluster.live.report.summary import summary, table
from azimuth.cluster.live.simulated import report_of
from azimuth.cluster.scenario.result.verdict import loss_text
from azimuth.cluster.scenario.schema import WORKLOADS
from azimuth.cluster.sim.outcome import as_json
from tests.live.report.samples import HEIGHTS
from tests.scenario.result.runs import simulate, step

pytestmark = pytest.mark.nightly

COUNTS = ("acked", "failed", "in_doubt", "acked_writes", "checked_writes", "lost", "stale_reads", "failovers")


def random_run(seed):
    rng = random.Random(seed)
    steps = [
        step(
            at_ms, rng.choice(("kill", "power_cut", "pause", "isolate")), target, for_ms=rng.randint(50, 600)
        )
        for at_ms in sorted(rng.sample(range(900), rng.randint(1, 3)))
        for target in [rng.choice(("az-a", "az-b", "primary:0001", "majority"))]
    ]
    limits = rng.choice(({}, {"unavailable_ms_max": 100}, {"failovers_max": 0}, {"acked_min": 60}))
    kinds = rng.sample(sorted(WORKLOADS), rng.randint(1, 2))
    return simulate(*steps, seed=seed, subject=rng.choice(("azimuth", "async")), kinds=kinds, **limits)


def printed(view):
    console = Console(width=1000, color_system=None)
    with console.capture() as capture:
        console.print(view)
    return capture.get()


@pytest.mark.parametrize("seed", range(16))
def test_figures_are_plausible_and_equal_in_all_views(seed):
    outcome = random_run(seed)
    result = outcome.result
    assert 0 <= result.lost <= result.checked_writes <= result.acked_writes <= result.acked
    assert result.acked_since_first_fault <= result.acked
    assert result.acked + result.failed + result.in_doubt == sum(not op.final for op in outcome.history)
    assert 0 <= result.longest_outage_ms <= 1500 and (result.longest_write_gap_ms or 0) <= 1500
    assert result.held == outcome.ok == (not result.unmet)
    assert not result.held or (result.checked_writes and not result.lost and result.linearizable)

    report, brief = json.loads(json.dumps(report_of(outcome))), as_json(outcome)
    for name in (*COUNTS, "checked_ops", "longest_outage_ms"):
        assert report[name] == brief[name] == getattr(result, name), name
    for name in ("result", "expectations", "step_outcomes"):
        assert report[name] == brief[name]
    assert report["result"] == result.verdict
    assert len(report["lost_at_ms"]) == result.lost
    assert report["write_gap_ms"]["max"] == result.longest_write_gap_ms
    assert report["latency_ms"]["all"]["p99"] == result.latency_p99_ms
    assert report["throughput"]["during"] == result.ops_per_second_during_faults

    loss = loss_text(result.lost, result.checked_writes, result.acked_writes)
    assert loss in printed(outcome_view(outcome, 1.0))
    page = html.unescape(re.sub("<[^>]+>", "", body(report, HEIGHTS)))
    for text in (printed(summary(report)), page):
        assert result.verdict.text.capitalize() in text
        assert f"{result.acked:,} operations acknowledged, {loss}" in text
        assert all(f"line {each.line}, {each.action}" in text for each in result.steps)
        assert result.subject != "azimuth" or all(str(check) in text for check in result.unmet)


def test_first_line_of_every_view_names_the_broken_check_before_an_unverified_one():
    outcome = simulate(step(300, "kill", "az-a"), acked_min=10_000, write_gap_ms_max=1)
    report, reason = report_of(outcome), "the longest write gap is at most 1 ms"
    for first_line in (
        printed(summary(report)).splitlines()[0],
        printed(outcome_view(outcome, 1.0)).splitlines()[0],
        re.search('<h2 id="verdict">(.*?)</h2>', body(report, HEIGHTS))[1],
        ElementTree.fromstring(junit_xml([report])).find(".//failure").get("message"),
        in_one_line(report),
    ):
        assert reason in first_line and "10000" not in first_line
    assert len(printed(table(report)).splitlines()) <= 6


def test_no_view_claims_consistency_if_no_operation_was_checked():
    outcome = simulate(kinds=["effects"], check_loss=False)
    report = report_of(outcome)
    assert (report["result"], report["checked_ops"]) == ("held", 0)
    page = html.unescape(re.sub("<[^>]+>", "", body(report, HEIGHTS)))
    for text in (printed(outcome_view(outcome, 1.0)), printed(summary(report)), page):
        assert "no operation checked for consistency" in text
        assert not re.search(r"0 stale reads|, linearizable|[Ll]inearizable\s*yes|explains every reply", text)


def test_report_shows_the_operations_of_a_violation_and_their_nodes():
    report = report_of(simulate(step(1000, "power_cut", "all"), subject="async"))
    write, read = report["violations"][0]["proof"]
    assert re.search(r"RPUSH .* from 0001-00\d$", write) and read.endswith("(read in the end)")
    assert write in html.unescape(body(report, HEIGHTS))
