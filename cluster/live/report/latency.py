"""The latency plot of a report: p50, p99, p99.9 and the maximum of each row, on a logarithmic axis."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import plotly.graph_objects as go  # type: ignore[import-untyped]

from azimuth.cluster.live.report.figure import AXIS_PX, Result, base_layout, light, plain
from azimuth.cluster.live.report.text import number_text

PHASES: Final = (
    ("reads", "reads"),
    ("writes", "writes"),
    ("before", "before"),
    ("during", "during"),
    ("after", "after"),
)
PERCENTILES: Final = (
    ("p50", "circle", 10),
    ("p99", "diamond", 10),
    ("p999", "triangle-up", 10),
    ("max", "line-ns", 11),
)


def latency(runs: Sequence[tuple[str, Result]]) -> go.Figure | None:
    rows: list[tuple[str, Mapping[str, Any]]] = []
    for key, label in PHASES:
        for subject, run in runs:
            found = (run.get("latency_ms") or {}).get(key)
            if isinstance(found, Mapping) and isinstance(found.get("p50"), int | float):
                rows.append((label if len(runs) == 1 else f"{label}, {subject}", found))
    if not rows:
        return None
    ticks = [plain(label) for label, _ in rows]
    traces = []
    for number, (_, found) in enumerate(rows):
        values = [found[key] for key, *_ in PERCENTILES if isinstance(found.get(key), int | float)]
        traces.append(
            go.Scatter(
                mode="lines",
                x=[min(values), max(values)],
                y=[-number, -number],
                line={"color": light("band"), "width": 2},
                hoverinfo="skip",
            )
        )
    for key, symbol, size in PERCENTILES:
        known = [
            (-n, found[key]) for n, (_, found) in enumerate(rows) if isinstance(found.get(key), int | float)
        ]
        name = "longest" if key == "max" else key.replace("p999", "p99.9")
        traces.append(
            go.Scatter(
                mode="markers",
                x=[value for _, value in known],
                y=[at for at, _ in known],
                marker={
                    "symbol": symbol,
                    "size": size,
                    "color": light("ink"),
                    "line": {"width": 2 if symbol == "line-ns" else 0, "color": light("ink")},
                },
                customdata=[number_text(value) for _, value in known],
                hovertemplate=f"{name} %{{customdata}} ms<extra></extra>",
            )
        )
    layout = base_layout(len(rows) * 26 + AXIS_PX + 12)
    layout["margin"] = {**layout["margin"], "t": 6, "l": 92 if len(runs) == 1 else 118}
    layout["dragmode"] = False
    layout["xaxis"] = {
        "type": "log",
        "ticksuffix": " ms",
        "gridcolor": light("faint"),
        "zeroline": False,
        "fixedrange": True,
        "dtick": 1,
        "separatethousands": True,
    }
    layout["yaxis"] = {
        "tickvals": [-number for number in range(len(rows))],
        "ticktext": ticks,
        "range": [0.5 - len(rows), 0.5],
        "showgrid": False,
        "zeroline": False,
        "fixedrange": True,
    }
    return go.Figure(data=traces, layout=layout)
