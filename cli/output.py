"""The output of commands: JSON for programs, tables for people, and progress of long operations.

Strings are always printed as they are, never as rich's markup. To style a string, wrap it in `Text`. Create
consoles and the text columns of progress bars only with the functions here.
"""

import json
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import IO, TYPE_CHECKING, Any

import click
from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from azimuth.cli.terminal import EscapingStream, escape_controls
from azimuth.cluster.operations.progress import Part

if TYPE_CHECKING:
    from rich.progress import TextColumn

PIPED_COLUMNS = 200
PROGRESS_LINE_S = 5.0


class LiteralConsole(Console):
    """A rich console that interprets neither markup nor emoji codes, and escapes control characters."""

    def __init__(self, **options: Any) -> None:
        super().__init__(markup=False, emoji=False, **options)

    @property
    def file(self) -> IO[str]:
        """The stream to write to. It bypasses `EscapingStream`, which would escape the console's colours."""
        file = super().file
        return file.unescaped if isinstance(file, EscapingStream) else file

    @file.setter
    def file(self, new_file: IO[str]) -> None:
        self._file = new_file

    def render_str(self, text: str, **options: Any) -> Text:
        return super().render_str(escape_controls(text), **options)  # before the text is measured

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        for segment in super().render(renderable, options):
            yield segment if segment.control else Segment(escape_controls(segment.text), segment.style)


def print_json(value: object) -> None:
    click.echo(json.dumps(value, ensure_ascii=False))


def make_console() -> Console:
    """Return a console for standard output. If that is not a terminal, the console is wide enough for every
    table."""
    console = LiteralConsole()
    return console if console.is_terminal else LiteralConsole(width=PIPED_COLUMNS)


def stderr_console() -> Console:
    """Return a console for standard error."""
    return LiteralConsole(stderr=True)


def text_column(template: str) -> TextColumn:
    """Return a progress bar column that shows the format string `template` without interpreting markup."""
    from rich.progress import TextColumn

    return TextColumn(template, markup=False)


def two_columns() -> Table:
    table = Table(box=None, show_header=False, padding=(0, 2, 0, 0))
    table.add_column(style="dim", no_wrap=True)
    table.add_column()
    return table


@contextmanager
def progress_lines(text: str) -> Iterator[Callable[[str], None]]:
    """Print the latest progress to stderr every PROGRESS_LINE_S, and yield the callback that sets it."""
    latest, ended = [text], threading.Event()

    def print_lines() -> None:
        with suppress(OSError):  # the work goes on if the pipe's reader has left
            while not ended.wait(PROGRESS_LINE_S):
                part = latest[0]
                share = f" ({part.done / part.total:.0%})" if isinstance(part, Part) and part.total else ""
                click.echo(f"{part}{share}", err=True)

    printer = threading.Thread(target=print_lines, name="progress", daemon=True)
    printer.start()
    try:
        yield partial(latest.__setitem__, 0)
    finally:
        ended.set()
        printer.join()


@contextmanager
def progress(text: str, *, in_pipe: bool = False) -> Iterator[Callable[[str], None]]:
    """Show a spinner on stderr, and yield a callback that updates the spinner's text.

    If the callback gets a `Part` (a string with `done` and `total`), a progress bar and a time estimate
    appear too. If stderr is no terminal, nothing is shown, or with `in_pipe` a line every few seconds.
    """
    console = LiteralConsole(stderr=True, soft_wrap=True)  # commands printed above the bar stay one line
    if not console.is_terminal:
        with progress_lines(text) if in_pipe else nullcontext(lambda text: None) as on_text:
            yield on_text
        return
    from rich.progress import BarColumn, Progress, SpinnerColumn, TimeRemainingColumn

    known = (BarColumn(), TimeRemainingColumn(elapsed_when_finished=False))
    with Progress(SpinnerColumn(), text_column("{task.description}"), console=console, transient=True) as bar:
        task = bar.add_task(text, total=None)

        def on_progress(text: str) -> None:
            if isinstance(text, Part):
                bar.columns = (*bar.columns[:2], *known)
                bar.update(task, description=text, completed=text.done, total=text.total)
            else:
                bar.update(task, description=text)

        yield on_progress
