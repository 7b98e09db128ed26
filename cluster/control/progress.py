"""What long work says of itself: words, and where it is known also how far it is."""

from collections.abc import Callable

Progress = Callable[[str], None]


class Part(str):
    """Words about work of which so much is done."""

    __slots__ = ("done", "total")
    done: float
    total: float

    def __new__(cls, text: str, done: float, total: float) -> "Part":
        part = super().__new__(cls, text)
        part.done, part.total = min(done, total), total
        return part


def within(say: Progress, name: str, done: int, total: int) -> Progress:
    """For one of several steps: what it says of itself, and how far the whole is."""
    share = 0.01  # to have begun counts: an estimate needs a first point

    def tell(text: str) -> None:
        nonlocal share
        if isinstance(text, Part) and text.total:
            share = text.done / text.total
        say(Part(f"{name} ({done + 1} of {total}): {text}", done + share, total))

    return tell
