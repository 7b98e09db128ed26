"""Tests of the HTML report, partly in a real browser: the page must render and must match the JSON."""

import json
import re
import shutil
import struct
import subprocess
import zlib
from collections.abc import Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import plotly.graph_objects as go  # type: ignore[import-untyped]
import pytest

from azimuth.cluster.live.report import figure as report_sheet
from azimuth.cluster.live.report import node_states as lanes
from azimuth.cluster.live.report import plots
from azimuth.cluster.live.report.html import Html, escaped, json_for_script, tag, with_code
from azimuth.cluster.live.report.latency import latency
from azimuth.cluster.live.report.page import page, write_report
from azimuth.cluster.live.report.text import value_at, verdict
from tests.live.report.samples import SAMPLE, samples

pytestmark = pytest.mark.nightly

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
FLAGS = (
    "--headless=new",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--hide-scrollbars",
    "--enable-logging=stderr",
)
# Budgets for the browser's virtual time, which advances whenever the browser is idle. A page that is not
# drawn within one budget is reopened with the next.
BUDGETS_MS = (3_000, 15_000, 60_000)
HOSTILE = "<script>document.documentElement.dataset.hacked=1</script><b>&amp; \"quoted\" 'too'</b>"

in_browser = pytest.mark.skipif(
    CHROMIUM is None, reason="chromium is not installed (apt-get install chromium)"
)


@pytest.fixture(scope="module")
def results() -> dict[str, dict[str, Any]]:
    both = samples()
    return {"single": both["azimuth"], "comparison": both}


# ---------------------------------------------------------------------------------------------- a browser


@dataclass
class Seen:
    """The DOM and console output of a page after its script has run."""

    dom: str
    console: list[str]
    root: dict[str, str | None] = field(default_factory=dict)
    fields: list[tuple[str, str]] = field(default_factory=list)  # data-field and the text shown
    text: str = ""
    tags: list[str] = field(default_factory=list)
    scripts: dict[str, str] = field(default_factory=dict)  # by id


class Reader(HTMLParser):
    def __init__(self, seen: Seen) -> None:
        super().__init__()
        self.seen = seen
        self.open: list[tuple[str, dict[str, str | None]]] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = dict(attrs)
        self.seen.tags.append(tag)
        if tag == "html":
            self.seen.root = attributes
        if attributes.get("data-field"):
            self.seen.fields.append((str(attributes["data-field"]), ""))
        if tag not in ("meta", "link", "br", "hr", "img", "input", "col"):
            self.open.append((tag, attributes))

    def handle_endtag(self, tag: str) -> None:
        while self.open and self.open.pop()[0] != tag:
            pass

    def handle_data(self, data: str) -> None:
        tag, attributes = self.open[-1] if self.open else ("", {})
        if tag == "script":
            name = str(attributes.get("id") or "")
            self.seen.scripts[name] = self.seen.scripts.get(name, "") + data
        elif tag != "style":
            self.seen.text += data
        if attributes.get("data-field"):
            path, before = self.seen.fields[-1]
            self.seen.fields[-1] = (path, before + data)


def chromium(scratch: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    assert CHROMIUM is not None
    return subprocess.run(
        [CHROMIUM, *FLAGS, f"--user-data-dir={scratch / 'profile'}", *arguments],
        capture_output=True,
        text=True,
        timeout=100,
        check=True,
    )


def open_page(path: Path, scratch: Path, *arguments: str) -> Seen:
    ended = chromium(scratch, "--window-size=1280,1600", *arguments, "--dump-dom", path.as_uri())
    messages = [line for line in ended.stderr.splitlines() if "CONSOLE" in line]
    # The browser's own pages write to the same log, for example about their fonts on a slow machine.
    seen = Seen(ended.stdout, [line for line in messages if not re.search(r"source: chrome(-\w+)?://", line)])
    Reader(seen).feed(ended.stdout)
    return seen


def open_drawn(path: Path, scratch: Path) -> Seen:
    for budget_ms in BUDGETS_MS:
        seen = open_page(path, scratch, f"--virtual-time-budget={budget_ms}")
        if "data-drawn" in seen.root or seen.console:
            break
    return seen


def picture_of(path: Path, scratch: Path, scheme: str, budget_ms: int) -> bytes:
    chromium(
        scratch,
        "--window-size=700,900",
        f"--blink-settings=preferredColorScheme={0 if scheme == 'dark' else 1}",
        f"--virtual-time-budget={budget_ms}",
        f"--screenshot={scratch / 'picture.png'}",
        path.as_uri(),
    )
    return (scratch / "picture.png").read_bytes()


def rows_of(image: bytes) -> Iterator[list[bytes]]:
    """Decode a PNG with 8 bits per channel, and yield each row as a list of RGB pixels."""
    width, _, depth, kind = struct.unpack(">IIBB", image[16:26])
    assert (depth, image[28]) == (8, 0)  # 8 bits, not interlaced
    channels = {2: 3, 6: 4}[kind]
    packed, at = b"", 8
    while at < len(image):
        (length,) = struct.unpack(">I", image[at : at + 4])
        if image[at + 4 : at + 8] == b"IDAT":
            packed += image[at + 8 : at + 8 + length]
        at += 12 + length
    raw = zlib.decompress(packed)
    long = width * channels
    line = bytearray(long)
    for start in range(0, len(raw), long + 1):
        line = unfiltered(raw[start], raw[start + 1 : start + 1 + long], line, channels)
        yield [bytes(line[x : x + 3]) for x in range(0, long, channels)]


def colors_of(image: bytes) -> int:
    return len({pixel for row in rows_of(image) for pixel in row})


def corner_of(image: bytes) -> str:
    return f"#{next(rows_of(image))[0].hex()}"


def unfiltered(kind: int, line: bytes, above: bytearray, step: int) -> bytearray:
    if kind == 0:
        return bytearray(line)
    out = bytearray(line)
    for x, value in enumerate(line):
        left = out[x - step] if x >= step else 0
        corner = above[x - step] if x >= step else 0
        if kind == 1:
            guess = left
        elif kind == 2:
            guess = above[x]
        elif kind == 3:
            guess = (left + above[x]) // 2
        else:
            estimate = left + above[x] - corner
            guess = min((left, above[x], corner), key=lambda each: abs(estimate - each))
        out[x] = (value + guess) & 255
    return out


def at_path(result: Mapping[str, Any], path: str) -> Any:
    value: Any = result
    for key in path.split("."):
        value = value[int(key)] if isinstance(value, list) else value[key]
    return value


def differences(seen: Seen, result: Mapping[str, Any]) -> Iterator[str]:
    """Yield a message for each number on the page that differs from the JSON, within the precision shown."""
    for path, text in seen.fields:
        value = at_path(result, path)
        if value is None:
            right = text == "–"
        elif isinstance(value, bool):
            right = text == ("yes" if value else "no")
        else:
            plain = text.replace(",", "")
            decimals = len(plain.partition(".")[2])
            right = re.fullmatch(r"\d+(\.\d+)?", plain) is not None
            right = right and abs(float(plain) - value) <= 0.5 / 10**decimals + 1e-9
            if isinstance(value, int):
                right = right and plain == str(value)
        if not right:
            yield f"{path} is {value!r}, shown as {text!r}"


@in_browser
@pytest.mark.parametrize("kind", ["single", pytest.param("comparison", marks=pytest.mark.nightly)])
def test_browser_shows_the_numbers_of_the_json_without_console_errors(
    results: dict[str, dict[str, Any]], kind: str, tmp_path: Path
) -> None:
    result = results[kind]
    write_report(result, tmp_path / "out" / "report.html")
    seen = open_drawn(tmp_path / "out" / "report.html", tmp_path)
    assert seen.console == []
    assert "data-problems" not in seen.root
    plots_of_it = {"single": 2, "comparison": 4}[kind]
    assert seen.root.get("data-drawn") == str(plots_of_it)
    assert seen.dom.count('class="main-svg"') >= 2 * plots_of_it
    assert list(differences(seen, result)) == []
    assert json.loads(seen.scripts["result"]) == result
    assert verdict(result).text in seen.text
    shown = {path for path, _ in seen.fields}
    for prefix in {"single": [""], "comparison": ["azimuth.", "async."]}[kind]:
        for path in ("lost", "stale_reads", "acked", "in_doubt", "write_gap_ms.max"):
            assert prefix + path in shown
        for path in ("throughput.during", "recovery_ms", "latency_ms.writes.p999", "linearizable"):
            assert prefix + path in shown
    for run in [result] if kind == "single" else result.values():
        for violation in run["violations"]:
            assert violation["text"] in seen.text
        for expectation in run["expectations"]:
            assert expectation["what"] in seen.text
        assert run["command"] in seen.text


@in_browser
@pytest.mark.nightly
@pytest.mark.parametrize(("kind", "scheme"), [("single", "light"), ("comparison", "dark")])
def test_a_screenshot_is_not_blank(
    results: dict[str, dict[str, Any]], kind: str, scheme: str, tmp_path: Path
) -> None:
    write_report(results[kind], tmp_path / "report.html")
    (tmp_path / "empty.html").write_text("<!doctype html><title>nothing</title>")
    empty = picture_of(tmp_path / "empty.html", tmp_path, scheme, BUDGETS_MS[0])
    assert colors_of(empty) == 1
    report = picture_of(tmp_path / "report.html", tmp_path, scheme, BUDGETS_MS[0])
    assert colors_of(report) > 50
    assert report != empty
    assert corner_of(report) == report_sheet.PALETTE["page"][scheme == "dark"]


@in_browser
def test_markup_in_the_result_is_shown_as_text(results: dict[str, dict[str, Any]], tmp_path: Path) -> None:
    result = hostile(results["single"])
    write_report(result, tmp_path / "report.html")
    seen = open_drawn(tmp_path / "report.html", tmp_path)
    assert "data-hacked" not in seen.root
    assert seen.root.get("data-drawn") == "2"
    assert seen.console == []
    assert HOSTILE in seen.text
    assert "b" not in seen.tags  # no <b> from the data became an element
    assert json.loads(seen.scripts["result"]) == result


def hostile(run: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of `run` with markup in every string that could come from untrusted input."""
    result = deepcopy(run)
    result["title"] = result["story"] = result["command"] = HOSTILE
    result["versions"] = {HOSTILE: HOSTILE}
    result["digests"] = {HOSTILE: {HOSTILE: HOSTILE}}
    result["expectations"] = [{"what": HOSTILE, "met": False}]
    result["violations"] = [{"kind": HOSTILE, "key": HOSTILE, "text": HOSTILE, "at_ms": [3000]}]
    result["steps"][0]["action"] = HOSTILE
    result["events"][0]["what"] = HOSTILE
    result["means"] = [HOSTILE]
    text = json.dumps(result)
    for name in ("az-a", "0001-002"):
        text = text.replace(f'"{name}"', json.dumps(f"{HOSTILE}{name}"))
    changed: dict[str, Any] = json.loads(text)
    return changed


@in_browser
@pytest.mark.nightly
def test_incomplete_result_still_gets_a_report(tmp_path: Path) -> None:
    write_report({"scenario": "x.toml", "title": "Interrupted", "lost": None}, tmp_path / "report.html")
    seen = open_drawn(tmp_path / "report.html", tmp_path)
    assert seen.console == []
    assert seen.root.get("data-drawn") == "1"
    assert ("lost", "–") in seen.fields


# ------------------------------------------------------------------------------------- without a browser


def test_stored_sample_matches_the_generator() -> None:
    assert json.loads(SAMPLE.read_text(encoding="utf-8")) == samples()


def test_page_loads_no_external_resources(results: dict[str, dict[str, Any]]) -> None:
    text = page(results["comparison"])
    policy = re.search(r'Content-Security-Policy" content="([^"]*)"', text)
    assert policy is not None and "default-src 'none'" in policy[1] and "http" not in policy[1]
    head = text[: text.index('id="plotly"')]
    assert re.findall(r'(?:src|href)="(?!#|data:)[^"]*"', head) == []
    assert len(text) < 3_000_000


def test_text_and_attributes_are_escaped() -> None:
    assert tag("p", "a < b", class_='"x"') == '<p class="&quot;x&quot;">a &lt; b</p>'
    assert escaped(tag("b", "x")) == "<b>x</b>"
    assert tag("p", tag("br"), None, 3, hidden=True, lang=None) == "<p hidden><br>3</p>"
    assert isinstance(tag("p"), Html)


def test_commands_in_a_message_are_shown_as_code() -> None:
    assert with_code("run `a <b>` & `c") == "run <code>a &lt;b&gt;</code> &amp; `c"


def test_embedded_json_cannot_close_its_script_element() -> None:
    value = {"</script><!--": "a & b \u2028", "n": [1, 2.5, None, True]}
    text = json_for_script(value)
    assert not set("<>&\u2028") & set(text)
    assert json.loads(text) == value
    with pytest.raises(ValueError):
        json_for_script(float("nan"))


def test_light_palette_values_are_unique() -> None:
    values = [pair[0] for pair in report_sheet.PALETTE.values()]
    assert len(set(values)) == len(values)


def test_figures_use_only_colours_with_a_dark_variant(results: dict[str, dict[str, Any]]) -> None:
    runs = list(results["comparison"].items())
    known = {pair[0] for pair in report_sheet.PALETTE.values()} | {"rgba(0,0,0,0)"}

    def colors(value: object, key: str = "") -> Iterator[str]:
        if isinstance(value, dict):
            for name, each in value.items():
                yield from colors(each, name)
        elif isinstance(value, list | tuple):
            for each in value:
                yield from colors(each, key)
        elif isinstance(value, str) and key.endswith("color"):
            yield value

    figures: list[go.Figure | None] = [
        plots.timeline(runs[0][1]),
        plots.comparison(runs),
        latency(runs),
    ]
    for figure in figures:
        assert figure is not None
        assert set(colors(json.loads(figure.to_json()))) <= known


def test_labels_passed_to_plotly_are_escaped(results: dict[str, dict[str, Any]]) -> None:
    run = hostile(results["single"])
    for figure in (plots.timeline(run), plots.nodes(run), plots.comparison([("<script>", run)])):
        text = figure.to_json().replace("\\u003c", "<")
        assert "&lt;script&gt;" in text
        assert "<script" not in text


def test_plotted_throughput_matches_the_json(results: dict[str, dict[str, Any]]) -> None:
    run = results["single"]
    figure = plots.timeline(run)
    for key in ("acked", "writes", "reads"):
        expected = [count * 10 for count in run["timeline"][key]]
        assert any(list(trace.y or ())[:-1] == expected for trace in figure.data)


def test_bands_of_many_overlapping_faults_are_merged(results: dict[str, dict[str, Any]]) -> None:
    run = deepcopy(results["single"])
    run["steps"] = [step(at, "pause", "0001-001", until_ms=at + 150) for at in range(1000, 3000, 100)]
    run["steps"].append(step(5000, "pause", "0001-001", until_ms=5100))
    shapes = json.loads(plots.timeline(run).to_json())["layout"]["shapes"]
    assert [(each["x0"], each["x1"]) for each in shapes if each["type"] == "rect"] == [(1, 3.05), (5, 5.1)]


def test_compared_runs_share_the_time_axis_and_scale(
    results: dict[str, dict[str, Any]],
) -> None:
    both = deepcopy(results["comparison"])
    both["async"]["timeline"]["acked"][5] *= 40
    layout = json.loads(plots.comparison(list(both.items())).to_json())["layout"]
    assert [key for key in layout if key.startswith("xaxis")] == ["xaxis"]
    rates = [
        axis["range"] for key, axis in layout.items() if key.startswith("yaxis") and axis.get("showgrid")
    ]
    assert len(rates) == 2 and rates[0] == rates[1]
    assert rates[0][1] >= both["async"]["timeline"]["acked"][5] * 10


# ------------------------------------------------------------------------------------------------ node states


def cluster() -> dict[str, Any]:
    nodes = [{"id": f"0001-00{n}", "az": f"az-{'abc'[n - 1]}"} for n in (1, 2, 3)]
    return {"shards": [{"id": "0001", "nodes": nodes}], "azs": ["az-a", "az-b", "az-c"]}


def step(at_ms: int, action: str, *nodes: str, until_ms: int | None = None) -> dict[str, Any]:
    return {"at_ms": at_ms, "until_ms": until_ms, "action": action, "nodes": list(nodes), "line": 1}


def lane(run: dict[str, Any], node: str) -> list[tuple[float, float, str]]:
    return [(each.from_ms, each.until_ms, each.state) for each in lanes.states_of(run)[node]]


def test_a_fault_lasts_until_the_step_that_ends_it() -> None:
    steps = [step(100, "isolate", "0001-001"), step(200, "kill", "0001-001"), step(500, "heal")]
    steps.append(step(700, "start", "0001-001"))
    run = {"cluster": cluster(), "duration_ms": 1000, "steps": steps}
    assert lane(run, "0001-001") == [
        (0, 100, "replica"),
        (100, 200, "isolated"),
        (200, 700, "dead"),
        (700, 1000, "replica"),
    ]
    assert lane(run, "0001-002") == [(0, 1000, "replica")]


def test_heal_of_other_nodes_does_not_end_a_fault() -> None:
    steps = [step(100, "isolate", "0001-001"), step(200, "heal", "0001-002"), step(300, "pause", "0001-002")]
    run = {"cluster": cluster(), "duration_ms": 400, "steps": steps}
    assert lane(run, "0001-001") == [(0, 100, "replica"), (100, 400, "isolated")]
    assert lane(run, "0001-002") == [(0, 300, "replica"), (300, 400, "paused")]


def test_logged_starts_and_exits_take_precedence_over_steps() -> None:
    events = [{"at_ms": 900, "node": "0001-001", "shard": "0001", "az": "az-a", "what": "node_started"}]
    events.append({"at_ms": 300, "node": "0001-002", "shard": "0001", "az": "az-b", "what": "node_stopped"})
    steps = [step(100, "kill", "0001-001", until_ms=600)]
    run = {"cluster": cluster(), "duration_ms": 1000, "steps": steps, "events": events}
    assert lane(run, "0001-001") == [(0, 100, "replica"), (100, 900, "dead"), (900, 1000, "replica")]
    assert lane(run, "0001-002") == [(0, 300, "replica"), (300, 1000, "dead")]


def test_transfer_is_not_a_node_start_and_a_dead_engine_only_impairs_the_node() -> None:
    logged = [(300, "transfer_started"), (400, "engine_died"), (600, "engine_booted")]
    events = [{"at_ms": at, "node": "0001-001", "shard": "0001", "what": what} for at, what in logged]
    steps = [step(100, "kill", "0001-001", until_ms=350)]
    run = {"cluster": cluster(), "duration_ms": 700, "steps": steps, "events": events}
    assert lane(run, "0001-001") == [
        (0, 100, "replica"),
        (100, 350, "dead"),
        (350, 400, "replica"),
        (400, 600, "impaired"),
        (600, 700, "replica"),
    ]


def test_primary_period_ends_with_death_demotion_or_a_new_primary() -> None:
    primaries = [
        {"at_ms": 0, "shard": "0001", "node": "0001-001"},
        {"at_ms": 400, "shard": "0001", "node": "0001-002"},
        {"at_ms": 800, "shard": "0001", "node": "0001-003"},
    ]
    steps = [step(100, "kill", "0001-001")]
    demoted = {"at_ms": 700, "node": "0001-002", "shard": "0001", "az": "az-b", "what": "demoted"}
    run = {"cluster": cluster(), "duration_ms": 1000, "steps": steps, "primaries": primaries}
    run["events"] = [demoted]
    reigns = [(each.node, each.az, each.from_ms, each.until_ms) for each in lanes.primary_periods(run)]
    assert reigns == [
        ("0001-001", "az-a", 0, 100),
        ("0001-002", "az-b", 400, 700),
        ("0001-003", "az-c", 800, 1000),
    ]


def test_initial_primary_is_the_last_one_elected_before_the_run() -> None:
    """A cluster that has just started may have held two elections."""
    seen = [
        {"at_ms": at, "shard": "0001", "node": node} for at, node in ((-90, "0001-002"), (-50, "0001-001"))
    ]
    run = {"cluster": cluster(), "duration_ms": 1000, "primaries": seen}
    assert [(each.node, each.from_ms, each.until_ms) for each in lanes.primary_periods(run)] == [
        ("0001-001", 0, 1000)
    ]


def test_reelected_primary_gets_a_new_period() -> None:
    logged = [(300, "quorum_lost"), (500, "became_leader"), (700, "quorum_lost")]
    run = {
        "cluster": cluster(),
        "duration_ms": 1000,
        "primaries": [{"at_ms": -50, "shard": "0001", "node": "0001-001"}],
        "events": [{"at_ms": at, "node": "0001-001", "shard": "0001", "what": what} for at, what in logged],
    }
    assert [(each.from_ms, each.until_ms) for each in lanes.primary_periods(run)] == [(0, 300), (500, 700)]


def test_throughput_without_a_known_primary_is_still_drawn() -> None:
    line = {"step_ms": 100, "acked": [3] * 10, "by_shard": {"0001": [3] * 10}, "reads": [], "writes": []}
    primaries = [{"at_ms": 300, "shard": "0001", "node": "0001-001"}]
    run = {"cluster": cluster(), "duration_ms": 1000, "timeline": line, "primaries": primaries}
    areas = [
        trace for trace in plots.timeline(run).data if trace.type == "scatter" and trace.fill == "toself"
    ]
    assert sorted((min(filter(None, area.x), default=0), max(filter(None, area.x))) for area in areas) == [
        (0.1, 0.3),
        (0.3, 1.0),
    ]


def test_isolated_primary_is_shown_as_isolated_and_primary() -> None:
    primaries = [{"at_ms": 0, "shard": "0001", "node": "0001-001"}]
    steps = [step(100, "isolate", "0001-001", until_ms=200)]
    run = {"cluster": cluster(), "duration_ms": 300, "steps": steps, "primaries": primaries}
    states = [(each.state, each.leads) for each in lanes.states_of(run)["0001-001"]]
    assert states == [("primary", True), ("isolated", True), ("primary", True)]


def test_target_label_names_whole_zones_instead_of_their_nodes() -> None:
    run = {"cluster": cluster()}
    assert lanes.target_text(["0001-001"], run) == "az-a"
    assert lanes.target_text(["0001-001", "0001-002", "0001-003"], run) == "all nodes"
    run["cluster"]["shards"].append({"id": "0002", "nodes": [{"id": "0002-001", "az": "az-a"}]})
    assert lanes.target_text(["0001-001"], run) == "0001-001"
    assert lanes.target_text(["0002-001", "0001-001", "0001-002"], run) == "az-a, az-b"
    assert lanes.target_text([], run) == ""


def test_a_value_that_is_missing_is_none() -> None:
    assert value_at({"a": {"b": 0}}, ("a", "b")) == 0
    assert value_at({"a": 1}, ("a", "b")) is None
    assert value_at({}, ("a",)) is None
