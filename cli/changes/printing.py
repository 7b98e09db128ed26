"""Prints a change feed: as JSON lines, for a terminal, or as a summary."""

import shutil
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

import click
from rich.table import Table

from azimuth.cli.output import make_console, print_json, progress
from azimuth.cluster.changes.commands.feed import Feed
from azimuth.cluster.changes.commands.json_lines import event_time, json_line
from azimuth.cluster.changes.events import Change

MINUTE_MS: Final = 60_000
SHOWN_BYTES_MAX: Final = 200  # of one argument on a terminal


def print_lines(feed: Feed, batches: Iterable[list[Change]]) -> None:
    """Print each batch as JSON lines, and then the token from which a later reader continues."""
    printed = ""

    def write(changes: list[Change]) -> str:
        token = feed.reader.token()
        text = "" if token is None else token.encode()
        if text:
            sys.stdout.write("\n".join([*map(json_line, changes), f'{{"token":"{text}"}}\n']))
            sys.stdout.flush()
        return text

    for changes in batches:
        printed = write(changes)
    if (token := feed.reader.token()) and token.encode() != printed:
        write([])


def print_for_terminal(feed: Feed, batches: Iterable[list[Change]], *, follows: bool) -> None:
    """Print one shortened line for each change. A feed that `follows` ends with its token."""
    token, count = None, 0
    try:
        for changes in batches:
            if changes:
                width = shutil.get_terminal_size().columns
                click.echo("\n".join(readable_line(change, width) for change in changes))
            elif follows and token is None and feed.reader.token():
                click.echo("Following the changes until Ctrl-C.", err=True)
            token, count = feed.reader.token(), count + len(changes)
    finally:
        if follows and token is not None:
            click.echo(f"\nTo continue here: --from {token.encode()}", err=True)
    if not count:
        click.echo("No changes.", err=True)


def readable_line(change: Change, width: int) -> str:
    """Describe `change` in at most `width` characters, none of which controls a terminal."""
    words = [_quoted(word) for word in change.arguments[: width // 2]]
    if change.slots:
        words.append(f"(slots {', '.join(map(str, change.slots))})")
    database = f"db {change.database}  " if change.database else ""
    time = event_time(change.time_ms) if change.time_ms else "(time unknown)"
    line = f"{time}  {database}{_quoted(change.name)} {' '.join(words)}"
    return line if len(line) <= width else line[: max(width, 40) - 1] + "…"


def _quoted(word: bytes) -> str:
    text = word[:SHOWN_BYTES_MAX].decode(errors="backslashreplace") + "…" * (len(word) > SHOWN_BYTES_MAX)
    return text if text and text.isprintable() and " " not in text else repr(text)


@dataclass(slots=True)
class _Count:
    count: int
    first_ms: int
    last_ms: int


def print_summary(feed: Feed, batches: Iterable[list[Change]], *, as_json: bool) -> None:
    """Print the number of changes for each minute and command."""
    counts: dict[tuple[int, bytes], _Count] = {}
    with progress("reading the changes") as on_progress:
        for changes in batches:
            for change in changes:
                time_ms = change.time_ms
                if (found := counts.get(row := (time_ms - time_ms % MINUTE_MS, change.name))) is None:
                    found = counts[row] = _Count(0, time_ms, time_ms)
                found.count += 1
                if not found.first_ms <= time_ms <= found.last_ms:
                    found.first_ms, found.last_ms = min(found.first_ms, time_ms), max(found.last_ms, time_ms)
            if feed.reader.time_ms:
                on_progress(f"reading the changes of {event_time(feed.reader.time_ms)}")
    table = Table("minute", "command", "changes", "first", "last", box=None, padding=(0, 2, 0, 0))
    table.columns[2].justify = "right"
    for (minute_ms, name), it in sorted(counts.items(), key=lambda row: (row[0][0], -row[1].count)):
        minute, first, last = (
            event_time(each) if each else None for each in (minute_ms, it.first_ms, it.last_ms)
        )
        if as_json:
            print_json(
                {"time": minute, "command": _quoted(name), "count": it.count, "first": first, "last": last}
            )
        else:
            table.add_row(minute[:16] if minute else "unknown", _quoted(name), f"{it.count:,}", first, last)
    if not as_json:
        make_console().print(table if counts else "No changes.")
