"""The report's text about one run: the results of the checks, and all events."""

from collections.abc import Iterator, Mapping, Sequence

from azimuth.cluster.live.report import node_states as lanes
from azimuth.cluster.live.report.html import Child, Html, join, tag, with_code
from azimuth.cluster.live.report.text import (
    MARKS,
    Result,
    expectation_text,
    findings_of,
    name_of,
    number_text,
    seconds_text,
    step_text,
    value_at,
    verdict_of,
)
from azimuth.cluster.scenario.result.verdict import Verdict

EXPECTATION_WORDS = {  # the word and the CSS class
    Verdict.HELD: ("met", "met"),
    Verdict.BROKEN: ("not met", "unmet"),
    Verdict.NOT_VERIFIED: ("not verified", "unverified"),
}


def field(path: str, value: object, class_: str | None = None) -> Html:
    """Render a value from a run's JSON result as a `<span>`. The `data-field` attribute holds `path`, the
    value's location in that JSON."""
    return tag("span", number_text(value), data_field=path, class_=class_)


def states_seen(runs: Sequence[Result]) -> Iterator[tuple[str, str]]:
    seen = {each.state for run in runs for lane in lanes.states_of(run).values() for each in lane}
    for state in (lanes.ISOLATED, lanes.PAUSED, lanes.IMPAIRED, lanes.DEAD):
        if state in seen:
            yield state, state


def drawing(name: str, style: str | None = None) -> Html:
    """Render one of the SVG icons in page.html. Icons are decorative, so they are hidden from screen
    readers."""
    use = tag("use", href=f"#{name}")
    return tag("svg", use, aria_hidden="true", style=style, class_=f"drawing {name}")


def brand(where: str) -> Html:
    """Render the logo and name at the top of a report, with `where` as the subtitle."""
    return tag(
        "div",
        drawing("logo"),
        tag("span", "Azimuth"),
        tag("span", where, class_="where"),
        class_="brand",
    )


def plot(name: str, heights: Mapping[str, int], label: str, timed: bool = False) -> Html:
    place = tag(
        "div",
        class_="plot",
        id=name,
        style=f"height:{heights[name]}px",
        data_timed="" if timed else None,
        role="img",
        aria_label=label,
    )
    return tag("div", place, class_="figure")


def run_details(
    subject: str,
    run: Result,
    heights: Mapping[str, int],
    runs: Sequence[tuple[str, Result]],
    comparing: bool,
) -> Html:
    prefix = f"{subject}." if comparing else ""
    lanes_of_it: list[Child] = []
    if comparing:
        lanes_of_it = [
            legend_of_nodes(run),
            plot(f"nodes-{subject}", heights, f"{name_of(subject)} and its nodes over time.", timed=True),
        ]
    return tag(
        "section",
        tag("h2", f"{name_of(subject)} in detail" if comparing else "What was judged"),
        *lanes_of_it,
        tag(
            "div",
            tag("div", expectations(run), step_outcomes(run), gaps(prefix, run)),
            tag("div", violations(run), digests(run)),
            class_="columns",
        ),
        log(run),
    )


def legend_of_nodes(run: Result) -> Html:
    entries = [("primary", "primary"), ("replica", "replica"), *states_seen([run])]
    return tag(
        "ul", *(tag("li", drawing(key), text) for key, text in entries), class_="legend", aria_label="Legend"
    )


def expectations(run: Result) -> Html:
    rows = []
    for each in run.get("expectations") or ():
        found = verdict_of(each, "met")
        word, class_ = EXPECTATION_WORDS[found]
        mark = tag("span", f"{MARKS[found]} {word}", class_=class_)
        rows.append(tag("tr", tag("td", mark), tag("td", with_code(expectation_text(each)))))
    shown = tag("table", tag("tbody", *rows)) if rows else tag("p", "The file names none.", class_="note")
    return join(tag("h3", "Expected"), shown)


def step_outcomes(run: Result) -> Html | None:
    rows = [
        tag(
            "tr",
            tag("th", f"line {each.get('line')}, {each.get('action')}", scope="row"),
            tag("td", with_code(step_text(each))),
        )
        for each in run.get("step_outcomes") or ()
    ]
    return join(tag("h3", "Steps"), tag("table", tag("tbody", *rows))) if rows else None


def violations(run: Result) -> Html:
    found = findings_of(run)
    if not found:
        return join(
            tag("h3", "Violations"),
            tag(
                "p",
                "None: some order of all operations explains every reply."
                if value_at(run, ("linearizable",))
                else "None.",
                class_="note",
            ),
        )
    items = [
        tag(
            "li",
            tag("span", each.get("kind"), class_="kind"),
            " · ",
            tag("code", each.get("key")),
            tag(
                "span",
                f" at {', '.join(map(seconds_text, each['at_ms']))}" if each.get("at_ms") else "",
                class_="muted",
            ),
            tag("br"),
            each.get("text"),
            *(join(tag("br"), tag("code", line, class_="muted")) for line in each.get("proof") or ()),
            class_="violation",
        )
        for each in found
    ]
    many = len(items) > 5
    rest = (
        tag(
            "details",
            tag("summary", f"The other {len(items) - 5}"),
            tag("ol", *items[5:], class_="violations"),
        )
        if many
        else None
    )
    return join(tag("h3", f"Violations: {len(items)}"), tag("ol", *items[:5], class_="violations"), rest)


def gaps(prefix: str, run: Result) -> Html | None:
    each = value_at(run, ("write_gap_ms", "each")) or ()
    if not each:
        return None
    longest = sorted(enumerate(each), key=lambda numbered: -float(numbered[1].get("ms") or 0))[:8]
    rows = [
        tag(
            "tr",
            tag("td", gap.get("shard")),
            tag("td", seconds_text(gap.get("at_ms")), class_="number"),
            tag(
                "td",
                field(f"{prefix}write_gap_ms.each.{number}.ms", gap.get("ms")),
                tag("span", "ms", class_="unit"),
                class_="number",
            ),
        )
        for number, gap in longest
    ]
    head = tag(
        "tr",
        tag("th", "shard", scope="col"),
        tag("th", "from", scope="col", class_="number"),
        tag("th", "lasted", scope="col", class_="number"),
    )
    title = "Write gaps" if len(each) <= 8 else f"The longest of {len(each)} write gaps"
    return join(tag("h3", title), tag("table", tag("thead", head), tag("tbody", *rows)))


def digests(run: Result) -> Html | None:
    found = run.get("digests")
    if not isinstance(found, Mapping) or not found:
        return None
    rows = [
        tag("tr", tag("th", key, scope="row"), tag("td", tag("code", digest_text(value))))
        for key, value in sorted(found.items())
    ]
    return join(tag("h3", "Digests"), tag("table", tag("tbody", *rows)))


def digest_text(value: object) -> str:
    if isinstance(value, Mapping):
        return ", ".join(f"{key}: {digest_text(each)}" for key, each in value.items())
    if isinstance(value, list | tuple):
        return ", ".join(map(digest_text, value))
    return number_text(value) if not isinstance(value, int) or isinstance(value, bool) else str(value)


def log(run: Result) -> Html:
    """Render all injected faults and node events of a run as a chronological table. The table is a text
    alternative to the timeline plot."""
    lines: list[tuple[float, str, str]] = []
    for fault in lanes.faults_of(run):
        until = f", until {seconds_text(fault.until_ms)}" if fault.until_ms > fault.from_ms else ""
        nodes = f" ({', '.join(fault.nodes)})" if fault.nodes and list(fault.nodes) != [fault.target] else ""
        lines.append((fault.from_ms, fault.name, f"step{until}{nodes}"))
    for event in run.get("events") or ():
        text = f"{event.get('node', '')} {str(event.get('what', '')).replace('_', ' ')}"
        lines.append(
            (float(event.get("at_ms") or 0), text, f"shard {event.get('shard', '')}, {event.get('az', '')}")
        )
    for period in lanes.primary_periods(run):
        lines.append((period.from_ms, f"{period.node} is primary", f"shard {period.shard}, {period.az}"))
    rows = [
        tag(
            "tr",
            tag("td", seconds_text(at), class_="mono"),
            tag("td", what),
            tag("td", more, class_="muted"),
            class_="row-lines",
        )
        for at, what, more in sorted(lines, key=lambda line: line[0])
    ]
    table = tag("table", tag("tbody", *rows))
    return tag("details", tag("summary", f"All {len(rows)} steps and events in order of time"), table)
