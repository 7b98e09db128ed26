"""Lets the user choose among the histories that a point-in-time restore could mean."""

import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import click

from azimuth.cli.snapshot.stores import bar, size_text
from azimuth.cluster.errors import AzimuthError, ConfigError, counted

if TYPE_CHECKING:
    from azimuth.cluster.archive.commands.ends import HistoryEnd
    from azimuth.cluster.archive.commands.replayer import Replayer

COUNTED_BYTES_MAX = 2 << 30  # counting keys needs a replay, which should take no more than minutes


def ask_for_history(
    location: str, ends: Sequence["HistoryEnd"], open_replayer: Callable[["HistoryEnd"], "Replayer"]
) -> "HistoryEnd":
    """List `ends` with their key counts on stderr, and return the one that the user chooses. Raises
    ConfigError, which names the options that choose one, if there is no terminal to ask on."""
    lines = [end.describe() + _keys_text(end, open_replayer) for end in ends]
    problem = f"the log archives in {location} have {len(ends)} histories"
    if not has_terminal():
        for end, line in zip(ends, lines, strict=True):
            click.echo(f"  {line}\n    {end.options()}", err=True)
        raise ConfigError(f"{problem}: choose one with --cluster ID --to-time TIME, as listed above")
    click.echo(f"{problem}:", err=True)
    for number, line in enumerate(lines, start=1):
        click.echo(f"  {number}. {line}", err=True)
    chosen: int = click.prompt("Which one", type=click.IntRange(1, len(ends)), err=True)
    return ends[chosen - 1]


def has_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()


def _keys_text(end: "HistoryEnd", open_replayer: Callable[["HistoryEnd"], "Replayer"]) -> str:
    if end.time_ms is None:
        return ""
    try:
        replayer = open_replayer(end)
        if replayer.size > COUNTED_BYTES_MAX:
            return f": {size_text(replayer.size)} (`azimuth snapshot verify` counts the keys)"
        with bar() as report:
            return f": {counted(replayer.count_keys(report), 'key')}"
    except AzimuthError as error:
        return f": its keys cannot be counted ({error})"
