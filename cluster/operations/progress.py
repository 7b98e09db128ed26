"""Progress reports of long operations: a text, and the amount done if it is known."""

from collections.abc import Callable

Progress = Callable[[str], None]


class Part(str):
    """A progress message (a `str`) with the numbers `done` and `total`, from which a progress bar can be
    drawn."""

    __slots__ = ("done", "total")
    done: float
    total: float

    def __new__(cls, text: str, done: float, total: float) -> "Part":
        part = super().__new__(cls, text)
        part.done, part.total = min(done, total), total
        return part


def within(on_progress: Progress, name: str, done: int, total: int) -> Progress:
    """Return a progress callback for one step of an operation that has `total` steps.

    `name` is the step's name, and `done` is the number of steps before it. The callback forwards each message
    to `on_progress`, adding the step's name and the progress of the whole operation.
    """
    share = 0.01  # non-zero at the start, because a time estimate needs a first data point

    def report_step(text: str) -> None:
        nonlocal share
        if isinstance(text, Part) and text.total:
            share = text.done / text.total
        on_progress(Part(f"{name} ({done + 1} of {total}): {text}", done + share, total))

    return report_step
