"""The parts that all figures of the report share: colours, and a stack of panels over one time axis."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import plotly.graph_objects as go  # type: ignore[import-untyped]

from azimuth.cluster.live.report import node_states as lanes

Result = Mapping[str, Any]

GAP_PX, HEAD_PX, AXIS_PX = 36, 34, 30
PALETTE: Final[dict[str, tuple[str, str]]] = {  # name: (light, dark)
    "page": ("#f3f5f7", "#0d1116"),
    "surface": ("#ffffff", "#151b22"),
    "sunken": ("#eceff3", "#0f141a"),
    "ink": ("#141a21", "#e9edf2"),
    "muted": ("#566270", "#9dabba"),
    "line": ("#d5dbe2", "#2b343e"),
    "faint": ("#e6eaef", "#212932"),
    "band": ("#6a7480", "#a8b4c2"),
    "area": ("rgba(86,98,112,0.16)", "rgba(157,171,186,0.18)"),
    "bad": ("#b3261e", "#ff8a73"),
    "badtint": ("#fbeceb", "#35191a"),
    "good": ("#0b6470", "#5fc9d6"),
    "goodtint": ("#e4f3f4", "#10292d"),
    "accent": ("#1d4fc4", "#86aefc"),
    "az0": ("#2f6fd0", "#6ba4f7"),
    "az1": ("#d98200", "#f2b24c"),
    "az2": ("#00877a", "#43c7b8"),
    "az3": ("#8a4fc7", "#b994f2"),
    "az4": ("#b93f7c", "#ee8bbb"),
    "az5": ("#5c7616", "#a9c656"),
    "az0tint": ("#cfdff7", "#1f3a5f"),
    "az1tint": ("#fae3bf", "#553d17"),
    "az2tint": ("#c3e8e3", "#164a45"),
    "az3tint": ("#e4d6f5", "#3f2d5b"),
    "az4tint": ("#f4d2e3", "#562c43"),
    "az5tint": ("#dee7bf", "#3b461b"),
}
AZ_COLORS: Final = 6
FONT: Final = "system-ui, -apple-system, 'Segoe UI', Roboto, 'Helvetica Neue', Arial, sans-serif"


def light(name: str) -> str:
    return PALETTE[name][0]


def plain(text: object) -> str:
    """Escape `text` for plotly, which interprets some HTML tags in every label."""
    return str(text).replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")


def az_color(run: Result, az: str, tint: bool = False) -> str:
    azs = lanes.azs_of(run)
    number = azs.index(az) % AZ_COLORS if az in azs else 0
    return light(f"az{number}tint" if tint else f"az{number}")


@dataclass
class Sheet:
    """A plotly figure under construction: a vertical stack of panels that share one time axis in seconds."""

    end_ms: float
    panels: list[tuple[int, int]] = field(default_factory=list)  # top and height in px
    axes: dict[str, dict[str, Any]] = field(default_factory=dict)
    traces: list[Any] = field(default_factory=list)
    titles: list[tuple[int, str, bool]] = field(
        default_factory=list
    )  # top in px, text, whether it is a heading
    bands: list[tuple[float, float, str, str]] = field(
        default_factory=list
    )  # from, until, first and last axis
    notes: list[dict[str, Any]] = field(default_factory=list)
    height: int = 8

    def heading(self, text: str) -> None:
        self.height += 14
        self.titles.append((self.height, text, True))
        self.height += HEAD_PX - 6

    def panel(self, title: str, height: int, **axis: Any) -> str:
        """Add a panel below the others, and return the name by which traces refer to its y axis."""
        self.titles.append((self.height, title, False))
        self.height += 20
        self.panels.append((self.height, height))
        self.height += height + GAP_PX - 20
        number = len(self.panels)
        suffix = "" if number == 1 else str(number)
        self.axes[f"yaxis{suffix}"] = {
            "zeroline": False,
            "fixedrange": True,
            "showgrid": False,
            "ticks": "",
            "showline": False,
            **axis,
        }
        return f"y{suffix}"

    def figure(self) -> go.Figure:
        self.height = plot_height = sum(self.panels[-1])
        total = plot_height + AXIS_PX
        domains = [(1 - (top + height) / plot_height, 1 - top / plot_height) for top, height in self.panels]
        layout: dict[str, Any] = base_layout(total)
        last = "y" if len(self.panels) == 1 else f"y{len(self.panels)}"
        layout["xaxis"] = {
            "range": [0, self.end_ms / 1000],
            "anchor": last,
            "ticksuffix": " s",
            "showgrid": True,
            "gridcolor": light("faint"),
            "zeroline": False,
            "showspikes": True,
            "spikemode": "across",
            "spikesnap": "cursor",
            "spikethickness": 1,
            "spikedash": "solid",
            "spikecolor": light("muted"),
            "minallowed": 0,
            "maxallowed": self.end_ms / 1000,
        }
        for (key, axis), domain in zip(self.axes.items(), domains, strict=True):
            layout[key] = {"anchor": "x", "domain": list(domain), **axis}
        layout["annotations"] = [*map(self._title, self.titles), *self.notes]
        layout["shapes"] = [shape for band in self.bands for shape in self._band(*band, domains=domains)]
        return go.Figure(data=self.traces, layout=layout)

    def _title(self, title: tuple[int, str, bool]) -> dict[str, Any]:
        top, text, heading = title
        return {
            "text": f"<b>{plain(text)}</b>" if heading else plain(text),
            "x": 0,
            "y": 1 - top / self.height,
            "xref": "paper",
            "yref": "paper",
            "xanchor": "left",
            "yanchor": "top",
            "showarrow": False,
            "align": "left",
            "font": {"size": 16 if heading else 12, "color": light("ink" if heading else "muted")},
        }

    def _band(
        self, from_ms: float, until_ms: float, first: str, last: str, domains: Sequence[tuple[float, float]]
    ) -> Iterator[dict[str, Any]]:
        top = domains[int(first[1:] or 1) - 1][1]
        bottom = domains[int(last[1:] or 1) - 1][0]
        where = {"xref": "x", "yref": "paper", "y0": bottom, "y1": top, "layer": "below"}
        x0, x1 = from_ms / 1000, until_ms / 1000
        if until_ms > from_ms:
            fill = {"fillcolor": light("band"), "opacity": 0.09, "line": {"width": 0}}
            yield {"type": "rect", "x0": x0, "x1": x1, **where, **fill}
        edges = {"opacity": 0.55, "line": {"width": 1, "color": light("band"), "dash": "dot"}}
        yield {"type": "line", "x0": x0, "x1": x0, **where, **edges}


def base_layout(height: int) -> dict[str, Any]:
    return {
        "template": "none",  # plotly's default template would be most of the figure's JSON
        "height": height,
        "autosize": True,
        "margin": {"l": 92, "r": 14, "t": 0, "b": AXIS_PX, "pad": 6},
        "paper_bgcolor": "rgba(0,0,0,0)",
        "plot_bgcolor": "rgba(0,0,0,0)",
        "font": {"family": FONT, "size": 12, "color": light("ink")},
        "showlegend": False,
        "barmode": "overlay",
        "bargap": 0,
        "hovermode": "closest",
        "hoverdistance": 24,
        "dragmode": "zoom",
        "hoverlabel": {
            "bgcolor": light("surface"),
            "bordercolor": light("muted"),
            "font": {"family": FONT, "size": 12, "color": light("ink")},
            "align": "left",
        },
    }
