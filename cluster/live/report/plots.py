"""The plots of a report, as plotly figures built from a result.

`timeline` stacks panels over one time axis: the faults; the operations acknowledged per second; lost writes
and writes in doubt; each shard's throughput, in the colour of its primary's zone; and each node's state,
grouped by zone. `comparison` stacks two runs on the same axis and scale.

Colour only identifies the zone. Everything else is shown by shape, pattern or position, so that no
information depends on distinguishing two colours. `bad` (lost writes) always comes with a cross and a number.

Figures are built in the light palette. In dark mode the page replaces each colour with its dark counterpart,
so `PALETTE` holds both values for each name, and the light values must be unique.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import plotly.graph_objects as go  # type: ignore[import-untyped]

from azimuth.cluster.live.report import node_states as lanes
from azimuth.cluster.live.report.figure import (
    Result,
    Sheet,
    az_color,
    light,
    plain,
)
from azimuth.cluster.live.report.text import name_of, number_text, seconds_text
from azimuth.cluster.scenario.schema import MOVES_SLOTS

STEPS_NAMED_MAX: Final = 14  # more labels would overlap
GAPS_NAMED_MAX: Final = 3  # labels per shard, for gaps at least half as long as the longest of the run

ACTION_PX, PLOT_PX, COUNT_PX, SHARD_PX, NODE_PX = 22, 170, 24, 46, 20


# ---------------------------------------------------------------------------------------------- timeline


def timeline(run: Result) -> go.Figure:
    """Plot the full timeline of one run: faults, throughput, lost writes, shards and nodes."""
    sheet = Sheet(lanes.duration_of(run))
    first = add_faults(sheet, run)
    if run.get("application"):
        add_program(sheet, run["application"]["timeline"])
    add_throughput(sheet, run, rate_max(run))
    add_counts(sheet, run)
    last = add_shards(sheet, run, shard_rate_max(run))
    if lanes.nodes_of(run):
        last = add_nodes(sheet, run)
    add_bands(sheet, run, first, last)
    return sheet.figure()


def nodes(run: Result) -> go.Figure:
    """Plot the injected faults and each node's state over time, for one run.

    Reports that compare several runs use this plot, because their main plot omits the node states.
    """
    sheet = Sheet(lanes.duration_of(run))
    first = last = add_faults(sheet, run)
    if lanes.nodes_of(run):
        last = add_nodes(sheet, run)
    add_bands(sheet, run, first, last)
    return sheet.figure()


def comparison(runs: Sequence[tuple[str, Result]]) -> go.Figure:
    """Plot the timelines of several runs above each other, with the same time axis and scale. Node states are
    left out."""
    sheet = Sheet(max(lanes.duration_of(run) for _, run in runs))
    top = max(rate_max(run) for _, run in runs)
    shard_top = max(shard_rate_max(run) for _, run in runs)
    for subject, run in runs:
        sheet.heading(name_of(subject))
        first = add_faults(sheet, run)
        add_throughput(sheet, run, top)
        add_counts(sheet, run)
        last = add_shards(sheet, run, shard_top)
        add_bands(sheet, run, first, last)
    return sheet.figure()


def add_bands(sheet: Sheet, run: Result, first: str, last: str) -> None:
    """Shade the background of the report's timeline plot during each fault.

    `first` and `last` name the y axes of the top and bottom panels to shade. If there are many faults,
    overlapping time ranges are merged so that the shading does not get too dark.
    """
    faults = lanes.faults_of(run)
    if len(faults) <= STEPS_NAMED_MAX:
        sheet.bands += [(fault.from_ms, fault.until_ms, first, last) for fault in faults]
        return
    joined: list[tuple[float, float]] = []
    for fault in sorted(faults, key=lambda each: each.from_ms):
        if joined and fault.from_ms <= joined[-1][1]:
            joined[-1] = (joined[-1][0], max(joined[-1][1], fault.until_ms))
        elif fault.until_ms > fault.from_ms:
            joined.append((fault.from_ms, fault.until_ms))
    sheet.bands += [(from_ms, until_ms, first, last) for from_ms, until_ms in joined]


def add_faults(sheet: Sheet, run: Result) -> str:
    """Add a panel that shows the injected faults over time, and return the name of its y axis. Each kind of
    fault has one row, in order of first occurrence."""
    faults = lanes.faults_of(run)
    actions = list(dict.fromkeys(fault.action for fault in faults)) or ["none"]
    row = {action: -number for number, action in enumerate(actions)}
    axis = sheet.panel(
        "Faults and operations",
        max(len(actions), 1) * ACTION_PX,
        tickvals=list(row.values()),
        ticktext=[plain(action) for action in actions],
        range=[0.6 - len(actions), 0.6],
    )
    lasting = [fault for fault in faults if fault.until_ms > fault.from_ms]
    sheet.traces.append(
        go.Bar(
            orientation="h",
            base=[fault.from_ms / 1000 for fault in lasting],
            x=[(fault.until_ms - fault.from_ms) / 1000 for fault in lasting],
            y=[row[fault.action] for fault in lasting],
            width=0.62,
            marker={"color": light("band"), "line": {"width": 0}, "opacity": 0.55},
            customdata=[fault_hover(fault) for fault in lasting],
            hovertemplate="%{customdata}<extra></extra>",
            yaxis=axis,
        )
    )
    sheet.traces.append(
        go.Scatter(
            mode="markers",
            x=[fault.from_ms / 1000 for fault in faults],
            y=[row[fault.action] for fault in faults],
            marker={"symbol": "triangle-right", "size": 10, "color": light("ink")},
            customdata=[fault_hover(fault) for fault in faults],
            hovertemplate="%{customdata}<extra></extra>",
            cliponaxis=False,
            yaxis=axis,
        )
    )
    if len(faults) <= STEPS_NAMED_MAX:
        sheet.notes += [fault_label(fault, row[fault.action], axis, sheet.end_ms) for fault in faults]
    return axis


def fault_hover(fault: lanes.Fault) -> str:
    until = f" to {seconds_text(fault.until_ms)}" if fault.until_ms > fault.from_ms else ""
    nodes = f"<br>{plain(', '.join(fault.nodes))}" if fault.nodes else ""
    return f"<b>{plain(fault.name)}</b><br>{seconds_text(fault.from_ms)}{until}{nodes}"


def fault_label(fault: lanes.Fault, row: int, axis: str, end_ms: float) -> dict[str, Any]:
    """Return a plotly annotation that names a fault's target. It is placed to the right of the fault's
    marker, or to the left near the end of the time axis."""
    left = fault.from_ms > 0.72 * end_ms
    return {
        "text": plain(fault.target),
        "x": fault.from_ms / 1000,
        "y": row,
        "xref": "x",
        "yref": axis,
        "xanchor": "right" if left else "left",
        "yanchor": "middle",
        "xshift": -7 if left else 8,
        "showarrow": False,
        "font": {"size": 11, "color": light("ink")},
    }


def per_second(counts: Sequence[float], step_ms: float) -> list[float]:
    return [count * 1000 / step_ms for count in counts]


def times(counts: Sequence[float], step_ms: float) -> list[float]:
    """Return the start time in seconds of each bucket of the time series `counts`. A bucket is `step_ms`
    wide."""
    return [round(number * step_ms / 1000, 3) for number in range(len(counts))]


def rate_max(run: Result) -> float:
    line = run.get("timeline") or {}
    return max(per_second(line.get("acked") or (), line.get("step_ms") or 100), default=1.0) or 1.0


def shard_rate_max(run: Result) -> float:
    line = run.get("timeline") or {}
    rates = [
        rate
        for counts in (line.get("by_shard") or {}).values()
        for rate in per_second(counts, line.get("step_ms") or 100)
    ]
    return max(rates, default=1.0) or 1.0


def add_throughput(sheet: Sheet, run: Result, top: float) -> str:
    line = run.get("timeline") or {}
    step_ms = line.get("step_ms") or 100
    axis = sheet.panel(
        f"Acknowledged per second, each {number_text(step_ms)} ms",
        PLOT_PX,
        range=[0, top * 1.06],
        showgrid=True,
        gridcolor=light("faint"),
        nticks=5,
        separatethousands=True,
    )
    styles: tuple[tuple[str, str, dict[str, Any]], ...] = (
        (
            "acked",
            "all",
            {"fill": "tozeroy", "fillcolor": light("area"), "line": {"color": light("ink"), "width": 1.6}},
        ),
        ("writes", "writes", {"line": {"color": light("accent"), "width": 1.4}}),
        ("reads", "reads", {"line": {"color": light("muted"), "width": 1.4, "dash": "dot"}}),
    )
    for key, name, style in styles:
        counts = line.get(key) or ()
        style["line"] = {"shape": "hv", **style["line"]}
        sheet.traces.append(
            go.Scatter(
                mode="lines",
                x=times([*counts, 0], step_ms),
                y=per_second([*counts, *counts[-1:]], step_ms),
                hovertemplate=f"%{{x:.2f}} s: %{{y:,.0f}} {name}/s<extra></extra>",
                yaxis=axis,
                **style,
            )
        )
    return axis


def add_program(sheet: Sheet, line: Result) -> None:
    """Add a panel with the answered commands of the user's program, and marks for those that failed."""
    step_ms, answered = line["step_ms"], line["answered"]
    rates = {key: per_second(line[key], step_ms) for key in ("answered", "errors", "unanswered")}
    axis = sheet.panel(
        "Your program: commands per second (✕ errors, ○ without a reply)",
        PLOT_PX // 2,
        range=[0, max(1, *map(max, rates.values())) * 1.1],
        showgrid=True,
        gridcolor=light("faint"),
        nticks=4,
        separatethousands=True,
    )
    sheet.traces.append(
        go.Scatter(
            mode="lines",
            x=times([*answered, 0], step_ms),
            y=per_second([*answered, *answered[-1:]], step_ms),
            fill="tozeroy",
            fillcolor=light("area"),
            line={"shape": "hv", "color": light("ink"), "width": 1.6},
            hovertemplate="%{x:.2f} s: %{y:,.0f} answered/s<extra></extra>",
            yaxis=axis,
        )
    )
    for key, symbol, color in (("errors", "x", "bad"), ("unanswered", "circle-open", "ink")):
        points = [(at, rate) for at, rate in zip(times(answered, step_ms), rates[key], strict=True) if rate]
        sheet.traces.append(
            go.Scatter(
                mode="markers",
                x=[at for at, _ in points],
                y=[rate for _, rate in points],
                marker={"symbol": symbol, "size": 8, "color": light(color)},
                hovertemplate=f"%{{x:.2f}} s: %{{y:,.0f}} {key}/s<extra></extra>",
                cliponaxis=False,
                yaxis=axis,
            )
        )


def add_counts(sheet: Sheet, run: Result) -> str:
    """Add a panel that marks the times of lost writes, writes with an unknown outcome, and other violations.
    Each row's label shows its count. Return the name of the panel's y axis."""
    violations = run.get("violations") or ()
    others = [each for each in violations if each.get("kind") != "lost_write"]
    other = [at for each in others for at in each.get("at_ms") or ()]
    rows: list[tuple[str, object, Sequence[float], str, str, str]] = [
        ("lost", run.get("lost"), run.get("lost_at_ms") or (), "x", "bad", "lost: acknowledged"),
        (
            "in doubt",
            run.get("in_doubt"),
            run.get("in_doubt_at_ms") or (),
            "circle-open",
            "ink",
            "in doubt: begun",
        ),
    ]
    if others:
        rows.insert(1, ("other", len(others), other, "diamond", "bad", "another violation"))
    axis = sheet.panel(
        "Writes lost and in doubt",
        len(rows) * COUNT_PX,
        tickvals=[-number for number in range(len(rows))],
        ticktext=[f"{label} {number_text(count)}" for label, count, *_ in rows],
        range=[0.6 - len(rows), 0.6],
    )
    for number, (_, _, moments, symbol, color, hover_text) in enumerate(rows):
        marker: dict[str, Any] = {"symbol": symbol, "size": 8, "color": light(color)}
        if symbol == "circle-open":
            marker["line"] = {"width": 1.5}
        sheet.traces.append(
            go.Scatter(
                mode="markers",
                x=[at / 1000 for at in moments],
                y=[-number] * len(moments),
                marker=marker,
                hovertemplate=f"{hover_text} at %{{x:.3f}} s<extra></extra>",
                yaxis=axis,
            )
        )
    return axis


def add_shards(sheet: Sheet, run: Result, top: float) -> str:
    shards = lanes.shards_of(run) or sorted((run.get("timeline") or {}).get("by_shard") or {})
    moves_slots = run.get("commands") or any(it.action in MOVES_SLOTS for it in lanes.faults_of(run))
    axis = sheet.panel(
        f"Each shard{' with its original keys' if moves_slots else ''}, in the colour of its primary's zone",
        max(len(shards), 1) * SHARD_PX,
        tickvals=[0.4 - number for number in range(len(shards))],
        ticktext=[plain(shard) for shard in shards],
        range=[0.94 - max(len(shards), 1), 1.06],
    )
    periods = lanes.primary_periods(run)
    for number, shard in enumerate(shards):
        floor = -float(number)
        add_shard_area(sheet, run, shard, floor, top, axis, [each for each in periods if each.shard == shard])
        add_gaps(sheet, run, shard, floor, axis)
    add_elections(sheet, run, {shard: -float(number) for number, shard in enumerate(shards)}, axis)
    return axis


def add_shard_area(
    sheet: Sheet,
    run: Result,
    shard: str,
    floor: float,
    top: float,
    axis: str,
    periods: Sequence[lanes.PrimaryPeriod],
) -> None:
    line = run.get("timeline") or {}
    step_ms = line.get("step_ms") or 100
    counts = (line.get("by_shard") or {}).get(shard) or ()
    rates = per_second(counts, step_ms)
    heights = [floor + 0.8 * rate / top for rate in rates]
    end = lanes.duration_of(run)
    # Also show operations that were acknowledged while no primary was known.
    edges = [0.0, *(edge for each in periods for edge in (each.from_ms, each.until_ms)), end]
    between = zip(edges[::2], edges[1::2], strict=True)
    unknown = [
        lanes.PrimaryPeriod(shard, "", "", from_ms, until_ms)
        for from_ms, until_ms in between
        if until_ms > from_ms
    ]
    for az in dict.fromkeys(each.az for each in (*periods, *unknown)):
        xs: list[float | None] = []
        ys: list[float | None] = []
        for period in (*periods, *unknown):
            if period.az == az:
                x, y = area_under(heights, step_ms, floor, period.from_ms, period.until_ms)
                xs += [*x, None]
                ys += [*y, None]
        color = az_color(run, az) if az else light("band")
        sheet.traces.append(
            go.Scatter(
                mode="lines",
                x=xs,
                y=ys,
                fill="toself",
                fillcolor=az_color(run, az, tint=True) if az else light("area"),
                line={"color": color, "width": 1.2},
                hoverinfo="skip",
                yaxis=axis,
            )
        )
    primary_labels = [primary_at(periods, number * step_ms) for number in range(len(rates))]
    sheet.traces.append(
        go.Scatter(
            mode="lines",
            x=times(counts, step_ms),
            y=heights,
            line={"width": 0, "color": light("muted")},
            customdata=[
                f"<b>shard {plain(shard)}</b>, {number_text(round(rate))}/s<br>{primary_labels[number]}"
                for number, rate in enumerate(rates)
            ],
            hovertemplate="%{customdata}<br>%{x:.2f} s<extra></extra>",
            yaxis=axis,
        )
    )


def primary_at(periods: Sequence[lanes.PrimaryPeriod], at_ms: float) -> str:
    for each in periods:
        if each.from_ms <= at_ms < each.until_ms:
            return f"primary {plain(each.node)} in {plain(each.az)}"
    return "no primary seen"


def area_under(
    heights: Sequence[float], step_ms: float, floor: float, from_ms: float, until_ms: float
) -> tuple[list[float], list[float]]:
    """Return the x and y coordinates of a polygon that fills the area under a step curve, from `from_ms` to
    `until_ms`.

    `heights` holds the curve's value for each `step_ms`, and `floor` is the y of the baseline. The x
    coordinates are in seconds.
    """
    x = [from_ms / 1000]
    y = [floor]
    for number in range(int(from_ms // step_ms), len(heights)):
        begin = max(number * step_ms, from_ms)
        end = min((number + 1) * step_ms, until_ms)
        if begin >= until_ms:
            break
        x += [begin / 1000, end / 1000]
        y += [heights[number], heights[number]]
    x += [x[-1], from_ms / 1000]
    y += [floor, floor]
    return x, y


def add_gaps(sheet: Sheet, run: Result, shard: str, floor: float, axis: str) -> None:
    """Draw the write outages of `shard` as horizontal bars in the report's timeline plot.

    `floor` is the y position of the bars. The longest bars are labelled with their duration.
    """
    gaps = [
        each for each in (run.get("write_gap_ms") or {}).get("each") or () if str(each.get("shard")) == shard
    ]
    sheet.traces.append(
        go.Bar(
            orientation="h",
            base=[each["at_ms"] / 1000 for each in gaps],
            x=[each["ms"] / 1000 for each in gaps],
            y=[floor] * len(gaps),
            width=0.1,
            marker={"color": light("ink"), "line": {"width": 0}},
            customdata=[number_text(each["ms"]) for each in gaps],
            hovertemplate="no write for <b>%{customdata} ms</b><br>from %{base:.3f} s<extra></extra>",
            yaxis=axis,
        )
    )
    longest = max(
        (float(each["ms"]) for each in (run.get("write_gap_ms") or {}).get("each") or ()), default=0
    )
    named = [each for each in gaps if each["ms"] * 2 >= longest]
    named = sorted(named, key=lambda each: -float(each["ms"]))[:GAPS_NAMED_MAX]
    sheet.notes += [
        {
            "text": f"{number_text(each['ms'])} ms",
            "x": min(each["at_ms"] + each["ms"], sheet.end_ms) / 1000,
            "y": floor + 0.17,
            "xref": "x",
            "yref": axis,
            "xanchor": "right" if each["at_ms"] + each["ms"] > 0.9 * sheet.end_ms else "left",
            "yanchor": "middle",
            "xshift": 3,
            "showarrow": False,
            "bgcolor": light("surface"),
            "borderpad": 1,
            "font": {"size": 11, "color": light("ink")},
        }
        for each in named
    ]


def add_elections(sheet: Sheet, run: Result, floors: Mapping[str, float], axis: str) -> None:
    """Mark leadership changes above each shard's throughput curve in the report's timeline plot.

    A marker shows that a node was elected, became primary or stepped down. If markers overlap, "became
    primary" is drawn on top. `floors` maps each shard to the y position of its baseline.
    """
    changes: list[tuple[float, str, str, str, str]] = []  # at_ms, shard, symbol, color, text
    for event in run.get("events") or ():
        what = str(event.get("what", ""))
        symbol = "diamond-open" if what in lanes.STEPPED_DOWN else "circle" if what in lanes.ELECTED else ""
        if symbol:
            text = f"<b>{plain(event.get('node', ''))}</b> in {plain(event.get('az', ''))}: {plain(what)}"
            at_ms = float(event.get("at_ms") or 0)
            changes.append((at_ms, str(event.get("shard")), symbol, light("ink"), text))
    for period in lanes.primary_periods(run):
        if period.from_ms > 0:
            text = f"<b>{plain(period.node)}</b> in {plain(period.az)} is primary of {plain(period.shard)}"
            changes.append((period.from_ms, period.shard, "diamond", az_color(run, period.az), text))
    shown = [each for each in changes if each[1] in floors]
    sheet.traces.append(
        go.Scatter(
            mode="markers",
            x=[each[0] / 1000 for each in shown],
            y=[floors[each[1]] + 0.88 for each in shown],
            marker={
                "symbol": [each[2] for each in shown],
                "size": [6 if each[2] == "circle" else 10 for each in shown],
                "color": [each[3] for each in shown],
                "line": {"width": 1.2, "color": light("ink")},
            },
            customdata=[each[4] for each in shown],
            hovertemplate="%{customdata}<br>%{x:.3f} s<extra></extra>",
            cliponaxis=False,
            yaxis=axis,
        )
    )


PATTERNS: Final[dict[str, dict[str, Any]]] = {
    lanes.DEAD: {"shape": "x", "size": 6, "solidity": 0.28},
    lanes.PAUSED: {"shape": ".", "size": 6, "solidity": 0.4},
    lanes.ISOLATED: {"shape": "/", "size": 8, "solidity": 0.25},
    lanes.IMPAIRED: {"shape": "-", "size": 6, "solidity": 0.3},
}


def add_nodes(sheet: Sheet, run: Result) -> str:
    nodes = lanes.nodes_of(run)
    zones = list(dict.fromkeys(az for az, _, _ in nodes))
    row = {node: -number - 0.5 * zones.index(az) for number, (az, _, node) in enumerate(nodes)}
    rows = len(nodes) + 0.5 * (len(zones) - 1)
    axis = sheet.panel(
        "Each zone and its nodes",
        round(rows * NODE_PX),
        tickvals=list(row.values()),
        ticktext=[f"{plain(az)}  {plain(node)}" for az, _, node in nodes],
        tickfont={"size": 11},
        range=[0.5 - rows, 0.5],
    )
    lane_of = lanes.states_of(run)
    alike: dict[tuple[str, str, bool], list[tuple[str, lanes.Interval]]] = {}
    for az, _, node in nodes:
        for each in lane_of.get(node, ()):
            alike.setdefault((az, each.state, each.leads), []).append((node, each))
    for (az, state, leads), bars in alike.items():
        sheet.traces.append(node_bars(run, az, state, leads, bars, row, axis))
    add_node_events(sheet, run, row, axis)
    return axis


def node_bars(
    run: Result,
    az: str,
    state: str,
    leads: bool,
    each_of: Sequence[tuple[str, lanes.Interval]],
    row: Mapping[str, float],
    axis: str,
) -> go.Bar:
    """Return a plotly bar trace that shows when the nodes of the zone `az` were in `state`, such as paused or
    dead.

    `each_of` holds a (node, time interval) pair for each bar. `leads` selects the colour for primaries. `row`
    maps each node to its y position.

    The bars of different zones or states cannot share a trace, because plotly allows only one pattern colour
    per trace.
    """
    color = light("surface") if state == lanes.DEAD else az_color(run, az, tint=not leads)
    marker: dict[str, Any] = {"color": color, "line": {"width": 0}}
    if state in PATTERNS:
        stroke = light("band" if state == lanes.DEAD else "ink")
        marker["pattern"] = {**PATTERNS[state], "bgcolor": color, "fgcolor": stroke}
    return go.Bar(
        orientation="h",
        base=[each.from_ms / 1000 for _, each in each_of],
        x=[(each.until_ms - each.from_ms) / 1000 for _, each in each_of],
        y=[row[node] for node, _ in each_of],
        width=0.72,
        marker=marker,
        customdata=[
            f"<b>{plain(node)}</b> in {plain(az)}: {state}"
            + (", primary" if leads and state != lanes.PRIMARY else "")
            + (f" ({plain(each.why)})" if each.why else "")
            + f"<br>{seconds_text(each.from_ms)} to {seconds_text(each.until_ms)}"
            for node, each in each_of
        ],
        hovertemplate="%{customdata}<extra></extra>",
        yaxis=axis,
    )


def add_node_events(sheet: Sheet, run: Result, row: Mapping[str, float], axis: str) -> None:
    """Mark node starts, node stops and Valkey (engine) crashes in the report's timeline plot.

    `row` maps each node to its y position.
    """
    ends = lanes.STOPPED | lanes.ENGINE_DIED
    seen = [
        event
        for event in run.get("events") or ()
        if event.get("node") in row and event.get("what") in lanes.STARTED | ends
    ]
    sheet.traces.append(
        go.Scatter(
            mode="markers",
            x=[(event.get("at_ms") or 0) / 1000 for event in seen],
            y=[row[event["node"]] for event in seen],
            marker={
                "symbol": ["x-thin" if each["what"] in ends else "triangle-right" for each in seen],
                "size": 9,
                "color": light("ink"),
                "line": {"width": 2, "color": light("ink")},
            },
            customdata=[f"<b>{plain(each['node'])}</b>: {plain(each['what'])}" for each in seen],
            hovertemplate="%{customdata}<br>%{x:.3f} s<extra></extra>",
            yaxis=axis,
        )
    )
