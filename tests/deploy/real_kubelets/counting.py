"""Checks and measures the history of a client that increments counters, one attempt at a time."""

import json
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

# After any other error, the increment must not have taken effect.
IN_DOUBT = ("ConnectionError:", "TimeoutError:", "ResponseError: INDOUBT")


class Attempt(NamedTuple):
    """One INCR, with either its reply or the name and text of redis-py's exception."""

    key: str
    started_s: float
    ended_s: float
    value: int | None = None
    error: str = ""


class Pause(NamedTuple):
    """The time from the first attempt to increment a counter until an increment of it is acknowledged."""

    duration_s: float
    ended_s: float


class History:
    """The attempts in a growing file, which has one JSON object on each line."""

    def __init__(self, path: Path) -> None:
        self._path, self._offset = path, 0
        self._attempts: list[Attempt] = []

    def read(self) -> list[Attempt]:
        """Return all attempts so far."""
        with self._path.open("rb") as file:
            file.seek(self._offset)
            for line in file.read().split(b"\n")[:-1]:
                self._attempts.append(Attempt(**json.loads(line)))
                self._offset += len(line) + 1
        return self._attempts


def wrong_values(attempts: Sequence[Attempt]) -> list[str]:
    """Describe each reply that shows a lost or doubled increment. All counters start at 0."""
    values, in_doubt, problems = Counter[str](), Counter[str](), []
    for attempt in attempts:
        key = attempt.key
        if attempt.value is None:
            in_doubt[key] += attempt.error.startswith(IN_DOUBT)
            continue
        if not 1 <= attempt.value - values[key] <= 1 + in_doubt[key]:
            problems.append(f"{attempt} follows the value {values[key]} and {in_doubt[key]} writes in doubt")
        values[key], in_doubt[key] = attempt.value, 0
    return problems


def longest_pause(attempts: Sequence[Attempt]) -> Pause:
    """Return the longest pause of any counter. At least one attempt must have succeeded."""
    waiting_since_s: dict[str, float] = {}
    pauses = []
    for attempt in attempts:
        waiting_since_s.setdefault(attempt.key, attempt.started_s)
        if attempt.value is not None:
            pauses.append(Pause(attempt.ended_s - waiting_since_s.pop(attempt.key), attempt.ended_s))
    return max(pauses)
