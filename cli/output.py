"""The output of commands: JSON for programs, tables for people, and progress of long operations.

Strings are always printed as they are, never as rich's markup. To style a string, wrap it in `Text`. Create
consoles and the text columns of progress bars only with the functions here.
"""

import json
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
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
def progress(text: str) -> Iterator[Callable[[str], None]]:
    """Show a spinner on stderr if that is a terminal, and yield a callback that updates the spinner's text.

    If the callback gets a `Part` (a string with `done` and `total`), a progress bar and a time estimate
    appear too.
    """
    console = LiteralConsole(stderr=True, soft_wrap=True)  # commands printed above the bar stay one line
    if not console.is_terminal:
        yield lambda text: None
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
