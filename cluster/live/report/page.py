"""The report: one HTML file with the scenario, its result, and the commands that repeat it.

`write_report(result, path)` takes the JSON of a live run, or of several runs of one scenario keyed by
subject, and writes a self-contained page. It embeds plotly's script, compressed, and the unchanged JSON as
`<script type="application/json" id="result">`.

1. Every number is readable without JavaScript: it is in a table, in an element whose `data-field` is the
   number's path in the JSON. The plots add no facts.
2. Nothing from the result is interpreted as markup. `html.tag` escapes it for the page, `figure.plain` for
   plotly and `json_for_script` for the embedded JSON, and the content security policy allows only the page's
   own two scripts.
3. Values missing from the result are omitted or shown as a dash, so an interrupted run has a report too.

The details of one run are in `run_section`, the wording and choice of metrics in `text`, node states in
`node_states`, and the figures in `plots`. Style and behaviour are in `page.css` and `page.js`.
"""

import base64
import functools
import gzip
import json
from collections.abc import Mapping, Sequence
from importlib import resources
from pathlib import Path
from typing import Any, Final

from plotly.offline import get_plotlyjs  # type: ignore[import-untyped]

from azimuth.cluster.live.app.report import program_sections
from azimuth.cluster.live.report import node_states as lanes
from azimuth.cluster.live.report import plots
from azimuth.cluster.live.report.figure import AZ_COLORS, PALETTE
from azimuth.cluster.live.report.html import Child, Html, content_hash, join, json_for_script, tag, with_code
from azimuth.cluster.live.report.latency import latency
from azimuth.cluster.live.report.run_section import brand, drawing, field, plot, run_details, states_seen
from azimuth.cluster.live.report.text import (
    MARKS,
    NOTHING,
    Measure,
    Result,
    deviations,
    has_figure,
    is_comparison,
    measures_of,
    name_of,
    repeat_commands,
    runs_of,
    seconds_text,
    timeouts_text,
    value_at,
    verdict,
)

TILES: Final = (
    ("lost", "acknowledged writes lost", ""),
    ("stale_reads", "stale reads", ""),
    ("linearizable", "linearizable", ""),
    ("recovery_ms", "recovery time", "ms"),
    ("acked", "operations acknowledged", ""),
    ("in_doubt", "in doubt", ""),
    ("failed", "refused or failed", ""),
    ("write_gap_ms.max", "longest write gap", "ms"),
)
PERCENTILES: Final = (("p50", "p50"), ("p99", "p99"), ("p999", "p99.9"), ("max", "longest"))
PHASES: Final = ("reads", "writes", "before", "during", "after")
FAULT_VIEWS_MAX: Final = 6  # limit on the buttons that zoom to a fault
VIEW_MARGIN_MS: Final = 700
TIMELINE_NOTE: Final = (
    "The curves show the workloads, whose clients may wait for a lost node until their timeout. Write gaps "
    "also count the probe clients, so they can be shorter."
)


def write_report(result: Mapping[str, Any], path: Path) -> None:
    """Write the HTML report to `path`, creating its directory if needed.

    Raises OSError if writing fails, and ValueError if the result is not valid JSON.
    """
    text = page(result)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")


def page(result: Result) -> str:
    drawn = figures(result)
    return document(page_title(result), body(result, drawn), result, drawn)


def document(title: str, body: Html, result: Result, drawn: Mapping[str, Any]) -> str:
    """Return a self-contained HTML page with `body`, and with `result` embedded as JSON. `drawn` maps the ids
    of placeholder elements in `body` to the plotly figures to draw there."""
    script = part("page.js")
    library = get_plotlyjs()
    slots = {
        "title": tag("title", title)[len("<title>") : -len("</title>")],
        "script-hashes": f"{content_hash(script)} {content_hash(library)}",
        "colors": color_rules(),
        "style": part("page.css"),
        "body": body,
        "result": json_for_script(result),
        "figures": json_for_script({"figures": drawn, "dark": dict(PALETTE.values())}),
        "plotly": packed_library(),
        "script": script,
    }
    text = part("page.html")
    # Substitute in a single pass, so that inserted text is never searched for placeholders.
    pieces = text.split("{{")
    return pieces[0] + "".join(
        slots[name] + rest for name, rest in (piece.split("}}", 1) for piece in pieces[1:])
    )


def part(name: str) -> str:
    return resources.files("azimuth.cluster.live.report").joinpath(name).read_text(encoding="utf-8")


@functools.cache
def packed_library() -> str:
    """Return the plotly.js library for embedding in a report. It is gzipped and base64-encoded, which more
    than halves its size."""
    return base64.b64encode(gzip.compress(get_plotlyjs().encode(), 9, mtime=0)).decode()


def color_rules() -> str:
    def rules(number: int) -> str:
        return "".join(f"--{name}:{values[number]};" for name, values in PALETTE.items())

    dark = f"@media screen and (prefers-color-scheme: dark){{:root{{{rules(1)}}}}}"
    return f":root{{color-scheme:light dark;{rules(0)}}}\n{dark}"


def figures(result: Result) -> dict[str, Any]:
    """Return the report's plotly figures as JSON, keyed by the id of their placeholder element."""
    runs = runs_of(result)
    found: dict[str, Any] = {}
    if is_comparison(result):
        found["timeline"] = plots.comparison(runs)
        for subject, run in runs:
            found[f"nodes-{subject}"] = plots.nodes(run)
    else:
        found["timeline"] = plots.timeline(runs[0][1])
    if (drawn := latency(runs)) is not None:
        found["latency"] = drawn
    return {name: json.loads(figure.to_json()) for name, figure in found.items()}


def page_title(result: Result) -> str:
    title = str(runs_of(result)[0][1].get("title") or "A run")
    return f"{MARKS[verdict(result).verdict]} {title} · Azimuth"


# ------------------------------------------------------------------------------------------------- the page


def body(result: Result, drawn: Mapping[str, Any]) -> Html:
    runs = runs_of(result)
    comparing = is_comparison(result)
    # Reserve the plots' heights, so that the layout does not shift when they are drawn.
    heights = {name: int(figure["layout"]["height"]) for name, figure in drawn.items()}
    first = runs[0][1]
    parts = [
        verdict_section(result),
        join(contrast(runs), comparison_section(runs)) if comparing else tiles(first),
        timeline_section(runs, heights, comparing),
        program_sections(first),
        None if comparing else numbers_section(first),
        latency_section(runs, heights, comparing),
        *(run_details(subject, run, heights, runs, comparing) for subject, run in runs),
        what_was_run(runs, comparing),
        repeat_section(result),
    ]
    return join(
        page_header(first, comparing),
        tag("main", *parts, id="main", tabindex="-1"),
        tag(
            "footer", tag("p", "Drawn by Azimuth from the JSON in this file. It loads nothing from anywhere.")
        ),
    )


def page_header(run: Result, comparing: bool) -> Html:
    where = [
        str(run.get("scenario") or ""),
        "compared on real processes" if comparing else "on real processes",
    ]
    if run.get("on") not in (None, "live"):
        where[1] = "in the simulator"
    if run.get("began"):
        where.append(str(run["began"]))
    return tag(
        "header",
        brand(" · ".join(filter(None, where))),
        tag("h1", run.get("title") or "A run"),
        tag("p", str(run.get("story") or "").strip(), class_="story") if run.get("story") else None,
    )


def verdict_section(result: Result) -> Html:
    found = verdict(result)
    return tag(
        "section",
        drawing(found.verdict.value),
        tag("h2", found.title, id="verdict"),
        tag("p", with_code(found.text)),
        *(tag("p", with_code(line), class_="deviation") for line in deviations(result)),
        class_=f"verdict {found.verdict.value}",
        aria_labelledby="verdict",
    )


def tiles(run: Result) -> Html:
    found = []
    for path, label, unit in TILES:
        value = value_at(run, path.split("."))
        bad = value is False or (path in ("lost", "stale_reads") and isinstance(value, int) and value > 0)
        shown = join(
            field(path, value, "bad" if bad else None), tag("span", unit, class_="unit") if unit else None
        )
        found.append(tag("div", tag("dt", label), tag("dd", shown), class_="tile"))
    return tag("dl", *found, class_="tiles")


def contrast(runs: Sequence[tuple[str, Result]]) -> Html:
    """Render side-by-side HTML tiles that show how many acknowledged writes each compared system lost."""
    found = []
    for subject, run in runs:
        lost = value_at(run, ("lost",))
        shown = field(f"{subject}.lost", lost, "bad" if isinstance(lost, int) and lost > 0 else None)
        of = join(
            "of ", field(f"{subject}.checked_writes", run.get("checked_writes")), " checked writes lost"
        )
        found.append(
            tag(
                "div",
                tag("dt", name_of(subject)),
                tag("dd", shown),
                tag("dd", of, class_="of"),
                class_="tile",
            )
        )
    return tag("dl", *found, class_="tiles contrast")


def measured(prefix: str, run: Result, measure: Measure) -> Html:
    value = value_at(run, measure.path)
    broken = value is False or (measure.bad_above_zero and isinstance(value, int) and value > 0)
    fields = [
        field(prefix + ".".join(path), value_at(run, path), "bad" if broken else None)
        for path in measure.paths
    ]
    return tag(
        "td",
        *(join("/" if number else "", each) for number, each in enumerate(fields)),
        tag("span", measure.unit, class_="unit") if measure.unit and value is not None else None,
        class_="number",
    )


def measure_rows(runs: Sequence[tuple[str, str, Result]]) -> list[Html]:
    rows = []
    for measure in measures_of([run for _, _, run in runs]):
        classes = "main" if measure.path == ("lost",) else "group" if measure.opens_group else None
        cells = [measured(prefix, run, measure) for prefix, _, run in runs]
        rows.append(tag("tr", tag("th", measure.label, scope="row"), *cells, class_=classes))
    return rows


def comparison_section(runs: Sequence[tuple[str, Result]]) -> Html:
    named = [(f"{subject}.", name_of(subject), run) for subject, run in runs]
    head = [tag("th", name, scope="col", class_="number") for _, name, _ in named]
    return tag(
        "section",
        tag("h2", "The comparison"),
        tag(
            "table",
            tag("caption", "The same scenario, workloads and seed. Only the replication differs."),
            tag("colgroup", tag("col", class_="what"), *(tag("col") for _ in named)),
            tag("thead", tag("tr", tag("td"), *head)),
            tag("tbody", *measure_rows(named)),
            class_="compare",
        ),
    )


def numbers_section(run: Result) -> Html:
    """Render the report section on a run's throughput and on the duration of its read and write outages."""
    gap_keys = [(key, key) for key in ("p50", "p99") if has_figure(run, ("write_gap_ms", key))]
    gap_keys.append(("max", "longest"))
    gap_rows = (("write_gap_ms", "no write, ms"), ("read_gap_ms", "no read, ms"))
    rate_keys = (("before", "before"), ("during", "during"), ("after", "after"))
    return tag(
        "section",
        tag("h2", "Gaps and throughput"),
        tag("p", "How long a shard acknowledged nothing, and how many operations succeeded.", class_="note"),
        tag(
            "div",
            matrix(run, gap_rows, gap_keys),
            matrix(run, (("throughput", "operations/s"),), rate_keys),
            class_="columns",
        ),
    )


def grid(head: Sequence[Html], rows: Sequence[Html]) -> Html:
    """Render a table whose first column has no heading."""
    return tag("table", tag("thead", tag("tr", tag("td"), *head)), tag("tbody", *rows))


def matrix(run: Result, rows: Sequence[tuple[str, str]], columns: Sequence[tuple[str, str]]) -> Html:
    head = [tag("th", label, scope="col", class_="number") for _, label in columns]
    lines = [
        tag(
            "tr",
            tag("th", label, scope="row"),
            *(
                tag("td", field(f"{row}.{column}", value_at(run, (row, column))), class_="number")
                for column, _ in columns
            ),
        )
        for row, label in rows
    ]
    return grid(head, lines)


# ------------------------------------------------------------------------------------------------- timeline


def timeline_section(runs: Sequence[tuple[str, Result]], heights: Mapping[str, int], comparing: bool) -> Html:
    hint = (
        "On one time axis and one scale. Drag over a plot to look closer, double-click to go back."
        if comparing
        else "Drag over a plot to look closer, double-click to go back."
    )
    return tag(
        "section",
        tag("h2", "What happened"),
        tag("p", f"{TIMELINE_NOTE} {hint}", class_="note"),
        views(runs),
        legend(runs, nodes=not comparing),
        plot(
            "timeline",
            heights,
            "The run over time; all that it shows is also in the tables below.",
            timed=True,
        ),
    )


def views(runs: Sequence[tuple[str, Result]]) -> Html:
    """Render buttons that zoom the timeline to each fault, for readers who cannot drag with a mouse."""
    end = max(lanes.duration_of(run) for _, run in runs)
    wanted: dict[str, tuple[float, float]] = {"The whole run": (0.0, end)}
    for fault in lanes.faults_of(runs[0][1]):
        if fault.action in lanes.STATE_OF or fault.action in ("transfer", "engine_kill", "clock_jump"):
            name = f"{fault.name}, {fault.from_ms / 1000:.1f} s"
            wanted.setdefault(
                name, (max(fault.from_ms - VIEW_MARGIN_MS, 0.0), min(fault.from_ms + 3 * VIEW_MARGIN_MS, end))
            )
    buttons = [
        tag(
            "button",
            name,
            type="button",
            data_range=f"{from_ms / 1000},{until_ms / 1000}",
            aria_pressed="true" if number == 0 else "false",
        )
        for number, (name, (from_ms, until_ms)) in enumerate(wanted.items())
        if number <= FAULT_VIEWS_MAX
    ]
    return tag(
        "div",
        tag("span", "Show", class_="label"),
        *buttons,
        class_="views",
        role="group",
        aria_label="Part of the run",
    )


def legend(runs: Sequence[tuple[str, Result]], nodes: bool) -> Html:
    run = runs[0][1]
    entries: list[tuple[str, str]] = [("total", "all operations"), ("writes", "writes"), ("reads", "reads")]
    entries += [
        ("unknown", "no primary seen"),
        ("band", "while a fault lasts"),
        ("gap", "no write acknowledged"),
        ("led", "elected"),
        ("elected", "becomes primary"),
    ]
    entries += [("stepped_down", "steps down"), ("lost", "lost write"), ("in_doubt", "write in doubt")]
    if nodes:
        entries += [("primary", "primary"), ("replica", "replica"), *states_seen([run])]
    items = [zone_item(run, az) for az in lanes.azs_of(run)]
    items += [tag("li", drawing(key), text) for key, text in entries]
    return tag("ul", *items, class_="legend", aria_label="Legend")


def zone_item(run: Result, az: str) -> Html:
    number = lanes.azs_of(run).index(az) % AZ_COLORS
    colors = f"--zone:var(--az{number});--tint:var(--az{number}tint)"
    return tag("li", drawing("zone", colors), az)


def latency_section(
    runs: Sequence[tuple[str, Result]], heights: Mapping[str, int], comparing: bool
) -> Html | None:
    if "latency" not in heights:
        return None
    rows = []
    for phase in PHASES:
        for subject, run in runs:
            found = value_at(run, ("latency_ms", phase))
            if not isinstance(found, Mapping):
                continue
            prefix = f"{subject}." if comparing else ""
            cells = [
                tag("td", field(f"{prefix}latency_ms.{phase}.{key}", found.get(key)), class_="number")
                for key, _ in PERCENTILES
            ]
            label = f"{phase}, {subject}" if comparing else phase
            rows.append(tag("tr", tag("th", label, scope="row"), *cells))
    head = [tag("th", name, scope="col", class_="number") for _, name in PERCENTILES]
    return tag(
        "section",
        tag("h2", "Latency"),
        tag(
            "p",
            "Latency of acknowledged operations in milliseconds, measured by clients: ● p50, ◆ "
            "p99, ▲ p99.9, | the longest. The rows show it before, during and after the faults.",
            class_="note",
        ),
        plot("latency", heights, "Latency percentiles as ranges; the same numbers are in the table below."),
        tag("div", grid(head, rows), class_="scroll"),
    )


# ------------------------------------------------------------------ run description and commands to repeat it


def what_was_run(runs: Sequence[tuple[str, Result]], comparing: bool) -> Html:
    run = runs[0][1]
    prefix = f"{runs[0][0]}." if comparing else ""
    facts: list[tuple[str, Child]] = [
        ("Scenario", tag("code", run.get("scenario"))),
        ("Where", "real processes on this machine" if run.get("on") in (None, "live") else "the simulator"),
        (
            "Seed",
            tag("span", NOTHING if run.get("seed") is None else str(run["seed"]), data_field=f"{prefix}seed"),
        ),
    ]
    for subject, each in runs:
        when = f"{each.get('began') or '–'}, for {seconds_text(each.get('ran_ms', each.get('duration_ms')))}"
        facts.append((f"Began, {name_of(subject)}" if comparing else "Began", when))
    facts.append(
        ("Versions", ", ".join(f"{key} {value}" for key, value in (run.get("versions") or {}).items()) or "–")
    )
    if run.get("means"):
        facts.append(("Fault injection", "; ".join(map(str, run["means"]))))
    if timeouts := timeouts_text(run):
        facts.append(("Timeouts", timeouts))
    pairs = [join(tag("dt", label), tag("dd", value)) for label, value in facts]
    azs = lanes.azs_of(run)
    rows = []
    for shard in (run.get("cluster") or {}).get("shards") or ():
        cells = [
            tag(
                "td",
                ", ".join(str(node.get("id")) for node in shard.get("nodes") or () if node.get("az") == az),
            )
            for az in azs
        ]
        rows.append(tag("tr", tag("th", f"shard {shard.get('id')}", scope="row"), *cells))
    head = [
        tag(
            "th",
            tag("span", class_="swatch", style=f"background:var(--az{number % AZ_COLORS})"),
            az,
            scope="col",
        )
        for number, az in enumerate(azs)
    ]
    return tag(
        "section",
        tag("h2", "What was run"),
        tag("dl", *pairs, class_="facts"),
        tag("h3", "The cluster"),
        tag("div", grid(head, rows), class_="scroll"),
    )


def repeat_section(result: Result) -> Html:
    commands = [
        join(
            tag("p", label, class_="muted"),
            tag(
                "div",
                tag("pre", command),
                tag("button", "Copy", type="button", data_copy=command),
                class_="command",
            ),
        )
        for label, command in repeat_commands(result)
    ]
    name = Path(str(runs_of(result)[0][1].get("scenario") or "result")).stem
    button = tag("button", "Download the JSON", type="button", data_download=f"{name}.json")
    return tag(
        "section",
        tag("h2", "See for yourself"),
        *commands,
        tag(
            "p",
            "Everything on this page comes from one JSON object, which is embedded in the file.",
            class_="note",
        ),
        tag("p", button, style="margin-top:.6rem"),
    )
