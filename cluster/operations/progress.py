"""Progress reports of long operations: a text, and the amount done if it is known."""

from collections.abc import Callable
from typing import Final, NamedTuple

Progress = Callable[[str], None]
FEW_BYTES: Final = 10_000  # a smaller copy would show too few steps in kB


class Part(str):
    """A progress message (a `str`) with the numbers `done` and `total`, from which a progress bar can be
    drawn."""

    __slots__ = ("done", "total")
    done: float
    total: float

    def __new__(cls, text: str, done: float, total: float) -> Part:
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


class CopyProgress(NamedTuple):
    """The progress of copying data whose size is an estimate."""

    copied_bytes: int = 0
    total_bytes: int = 0
    bytes_per_s: int = 0

    @property
    def remaining_s(self) -> float | None:
        """The estimated time until all bytes are copied, or None while the rate is unknown."""
        return (self.total_bytes - self.copied_bytes) / self.bytes_per_s if self.bytes_per_s else None

    def __str__(self) -> str:
        unit, name = (10**6, "MB") if self.total_bytes >= 10**8 else (1000, "kB")
        if self.total_bytes < FEW_BYTES:
            unit, name = 1, "bytes"
        text = f"{self.copied_bytes // unit:,} of {self.total_bytes // unit:,} {name}"
        if self.remaining_s is None:
            return text
        rest = f"about {duration_text(self.remaining_s)} left" if self.remaining_s else "finishing"
        return f"{text} at {size_text(self.bytes_per_s)}/s, {rest}"


def size_text(size: int) -> str:
    return f"{size / 1e6:,.1f} MB" if size >= 100_000 else f"{size:,} bytes"


def duration_text(seconds: float) -> str:
    return f"{seconds / 60:.0f} min" if seconds >= 90 else f"{max(seconds, 1):.0f} s"
