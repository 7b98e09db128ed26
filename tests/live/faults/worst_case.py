"""The random choices of the worst power cut."""

import random
from typing import Any


class NothingSurvives(random.Random):
    """A random generator that makes a power cut lose every unsynced change."""

    def choice(self, seq: Any) -> Any:
        return seq[0]

    def randint(self, a: int, b: int) -> int:
        return a
