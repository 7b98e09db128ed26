"""`azimuth top`."""

import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import click
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from azimuth.cli.options import dir_option, json_option
from azimuth.cli.output import make_console, print_json, progress
from azimuth.cli.terminal import escape_controls
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.layout_refresh import refresh_layout
from azimuth.cluster.control.monitoring.top import Row, Top
from azimuth.cluster.operations.progress import size_text

SAMPLE_S: Final = 3  # the least time for which --once samples
ROUND_MS: Final = 1000
LIVE_WORK_MS: Final = 250  # of each round; only --once, which must end soon, works all the time
LAYOUT_ROUNDS: Final = 30  # between two looks for added and removed nodes


def _key(row: Row) -> str:
    name = "(hidden)" if row["key"] is None else row["key"].replace("\n", "\\n").replace("\t", "\\t")
    return f"{name} (database {row['database']})" if row.get("database") else name


def _memory(row: Row) -> str:
    if not row["maxmemory"]:
        return "?" if row["used_bytes"] is None else size_text(row["used_bytes"])
    return f"{size_text(row['used_bytes'])}, {row['used_bytes'] / row['maxmemory']:.0%} of maxmemory"


def _scanned(row: Row) -> str:
    return "all" if row["is_scan_complete"] else f"{min(row['scanned_keys'] / (row['keys'] or 1), 0.99):.0%}"


_CELLS: Final[Mapping[str, Callable[[Row], str]]] = {
    "key": _key,
    "client": lambda row: f"{row['client_name']} {row['client_address'] or 'unknown'}".strip(),
    "shard": lambda row: row.get("shard") or row["id"],
    "command": lambda row: row["command"],
    "type": lambda row: row["type"],
    "calls/s": lambda row: f"{row['calls_per_s']:,}",
    "keys": lambda row: "?" if row["keys"] is None else f"{row['keys']:,}",
    "memory": _memory,
    "scanned": _scanned,
    "size": lambda row: size_text(row["bytes"]),
    "calls": lambda row: f"{row['calls']:,}",
    "longest": lambda row: f"{row['max_us'] / 1000:,.0f} ms",
    "slow calls": lambda row: f"{row['slow_calls']:,}",
    "their time": lambda row: f"{row['slow_us'] / 1000:,.0f} ms",
    "unread replies": lambda row: size_text(row["unread_bytes"]),
}
_TEXTS: Final = ("key", "client", "shard", "command", "type")  # the other cells are numbers
# The title and the columns of each list. The title replaces the heading of the first column.
_TABLES: Final = {
    "shards": ("Shards", "shard", "calls/s", "keys", "memory", "scanned"),
    "hottest_keys": ("Hottest keys", "key", "shard", "calls/s"),
    "biggest_keys": ("Biggest keys", "key", "shard", "type", "size"),
    "busiest_clients": ("Busiest clients", "client", "calls/s"),
    "slowest_clients": ("Slowest clients", "client", "slow calls", "their time", "unread replies"),
    "slow_commands": ("Slow commands", "command", "key", "client", "shard", "calls", "longest"),
}


@click.command()
@click.option("--once", is_flag=True, help="Print one report and exit.")
@click.option(
    "--seconds",
    type=click.IntRange(min=1),
    default=7,
    show_default=True,
    help="With --once: how long to scan for the biggest keys, at most.",
)
@click.option(
    "-n", "--count", type=click.IntRange(1, 100), default=5, show_default=True, help="Rows in each list."
)
@click.option("--user", metavar="NAME", help="Show only the names of keys that this user may read.")
@dir_option
@json_option
def top(once: bool, seconds: int, count: int, user: str | None, directory: Path, as_json: bool) -> None:
    """Show the hottest and biggest keys, the busiest and slowest clients, and the slow commands.

    It covers all shards, and updates the screen until Ctrl-C. Calls are estimated from a sample of the last
    seconds. Sizes come from a slow scan of all keys. Slow commands are those of the last minute that took
    longer than the parameter slowlog-log-slower-than. Without --once, --json prints a line for each update.

    \b
    Examples:
        azimuth top
        azimuth top --once --user app
        azimuth top --once --seconds 120 --json | jq .biggest_keys
    """
    if user == "":
        raise click.BadParameter("the name is empty", param_hint="--user")
    launcher, console = Launcher(directory), make_console()
    with launcher.admin() as admin:
        observer = Top(admin, count, user or "")

        def reports() -> Iterator[Row]:
            topology, work_ms = launcher.topology, ROUND_MS if once else LIVE_WORK_MS
            while True:
                for _ in range(LAYOUT_ROUNDS):
                    observer.observe(topology, work_ms)
                    yield observer.report()
                    time.sleep((ROUND_MS - work_ms) / 1000)
                topology = refresh_layout(directory).topology
                admin.learn(topology.nodes)

        def show(report: Row) -> None:
            print_json(report) if as_json else console.print(top_view(report))

        if once:
            began_s = time.monotonic()
            with progress("sampling commands and scanning keys") as on_progress:
                for report in reports():
                    on_progress(f"scanned {sum(it['scanned_keys'] for it in report['shards']):,} keys")
                    if time.monotonic() - began_s >= min(
                        SAMPLE_S if observer.has_scanned_all else seconds, seconds
                    ):
                        break
            show(report)
        elif console.is_terminal and not as_json:
            with Live(Text("sampling…"), console=console, auto_refresh=False) as live:
                for report in reports():
                    live.update(fitted_view(report, console), refresh=True)
        else:
            for report in reports():
                show(report)


def fitted_view(report: Row, console: Console) -> RenderableType:
    """Return the screen for a report, with as many rows of each list as fit into the terminal."""
    lists = [name for name in _TABLES if name != "shards"]
    most = min(max(len(report[name]) for name in lists), console.height)
    view = top_view(report, is_live=True)
    for rows in range(most, 0, -1):
        if len(console.render_lines(view)) <= console.height:
            break
        view = top_view(report | {name: report[name][:rows] for name in lists}, is_live=True, has_gaps=False)
    return view


def top_view(report: Mapping[str, Any], *, is_live: bool = False, has_gaps: bool = True) -> RenderableType:
    """Return the screen for a report of `Top`. A live screen shortens long names instead of wrapping them."""
    parts: list[RenderableType] = []
    for name, (title, *columns) in _TABLES.items():
        table = Table(box=None, padding=(0, 2, 0, 0))
        for column in columns:
            heading = title if column == columns[0] else column
            table.add_column(heading, justify="left" if column in _TEXTS else "right", overflow="fold")
        for row in report[name]:
            # `Text` would drop some control characters, and measure the others as if they had no width.
            cells = (escape_controls(_CELLS[column](row)) for column in columns)
            table.add_row(
                *(Text(it, no_wrap=is_live, overflow="ellipsis" if is_live else None) for it in cells)
            )
        parts += [table if report[name] else Text.assemble((title, "bold"), ": none"), *[""] * has_gaps]
    notes = [
        f"Calls are estimated from a sample of {report['sampled_commands']:,} commands in "
        f"{report['seconds']} s. Slow commands are those of the last minute."
    ]
    if not all(shard["is_scan_complete"] for shard in report["shards"]):
        notes.append(
            "Not all keys are scanned yet, so there may be bigger ones. With --once, raise --seconds."
        )
    notes += [f"Figures of {node} are missing: {problem}." for node, problem in report["problems"].items()]
    return Group(*parts, *(Text(note, style="dim") for note in notes))
