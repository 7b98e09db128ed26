"""The output of commands: JSON for programs, tables for people, and progress of long operations."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from azimuth.cluster.control.progress import Part

PIPED_COLUMNS = 200


def print_json(value: object) -> None:
    click.echo(json.dumps(value, ensure_ascii=False))


def make_console() -> Console:
    """Return a console for standard output. If that is not a terminal, the console is wide enough for every
    table."""
    console = Console()
    return console if console.is_terminal else Console(width=PIPED_COLUMNS)


def two_columns() -> Table:
    table = Table(box=None, show_header=False, padding=(0, 2, 0, 0))
    table.add_column(style="dim", no_wrap=True)
    table.add_column()
    return table


@contextmanager
def progress(text: str) -> Iterator[Callable[[str], None]]:
    """Show a spinner on stderr if that is a terminal, and yield a callback that updates the spinner's text.

    If the callback gets a `Part` (a string with `done` and `total`), a progress bar and a time estimate
    appear too.
    """
    console = Console(stderr=True, soft_wrap=True)  # commands printed above the bar stay one line
    if not console.is_terminal:
        yield lambda text: None
        return
    from rich.progress import BarColumn, Progress, SpinnerColumn, TextColumn, TimeRemainingColumn

    known = (BarColumn(), TimeRemainingColumn(elapsed_when_finished=False))
    with Progress(SpinnerColumn(), TextColumn("{task.description}"), console=console, transient=True) as bar:
        task = bar.add_task(escape(text), total=None)

        def on_progress(text: str) -> None:
            if isinstance(text, Part):
                bar.columns = (*bar.columns[:2], *known)
                bar.update(task, description=escape(text), completed=text.done, total=text.total)
            else:
                bar.update(task, description=escape(text))

        yield on_progress
