"""Conditions on all shards or nodes that are cheap enough to be checked after every event.

A large cluster has more events and more to check, so checking everything each time would take quadratic time.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import filterfalse


class ForAll[Item]:
    """The condition that `holds` is true for each of `items()`. The item for which it was last false is
    checked first, so `holds` must have no side effects, and must be true for a removed item."""

    def __init__(self, items: Callable[[], Iterable[Item]], holds: Callable[[Item], bool]) -> None:
        self._items = items
        self._holds = holds
        self._counterexample: Item | None = None

    def __call__(self) -> bool:
        if self._counterexample is None or self._holds(self._counterexample):
            self._counterexample = next(self.counterexamples(), None)
        return self._counterexample is None

    def counterexamples(self) -> Iterator[Item]:
        """Return the items for which `holds` is false now."""
        return filterfalse(self._holds, self._items())
