"""The rule that decides whether a component of a member is slow. It gets one sample per round.

A sample is slow if its latency, less the part that load explains, is above a floor and also `RATIO` times
the recent worst of the best other member. So nothing is slow if all members are equally slow, or if the
member is only busy.

Each slow sample raises a score by one, and each other sample lowers it. The component is *suspect* while the
score is above zero. It becomes *slow* when the score reaches `ROUNDS`, and stays so until the score is zero.
"""

from collections import deque
from enum import StrEnum
from typing import Final, NamedTuple

RATIO: Final = 4
ROUNDS: Final = 4


class Component(StrEnum):
    """A part of a member that can be slow. The values are sent to peers, so they never change."""

    DISK = "disk"
    ENGINE = "engine"
    LINKS = "links"


class Sample(NamedTuple):
    """One measurement of a component."""

    latency_us: int
    explained_us: int = 0  # how much of the latency may be due to load, which would follow the primary

    @property
    def excess_us(self) -> int:
        return self.latency_us - self.explained_us


class SlownessDetector:
    """The recent samples and the score of one component."""

    def __init__(self, floor_us: int) -> None:
        self._floor_us = floor_us
        self._recent_us: deque[int | None] = deque(maxlen=ROUNDS + 1)
        self._score = 0
        self.is_slow = False
        self.latency_us = self.reference_us = 0  # of the last slow sample, and what it was compared with

    @property
    def is_suspect(self) -> bool:
        return self._score > 0

    @property
    def worst_us(self) -> int | None:
        """The highest latency of the last rounds, or None if nothing was measured in them."""
        return max((latency for latency in self._recent_us if latency is not None), default=None)

    def add(self, sample: Sample | None, reference_us: int | None) -> None:
        """Score one round. `reference_us` is the lowest `worst_us` of the other members. The score stays as
        it is if the sample, or the reference that it needs, is None."""
        self._recent_us.append(None if sample is None else sample.latency_us)
        if sample is None:
            return
        if sample.excess_us <= max(self._floor_us, RATIO * (reference_us or 0)):
            self.decay()
        elif reference_us is not None:
            self._score = min(self._score + 1, ROUNDS)
            self.is_slow = self.is_slow or self._score == ROUNDS
            self.latency_us, self.reference_us = sample.latency_us, reference_us

    def decay(self) -> None:
        """Lower the score by one."""
        self._score = max(self._score - 1, 0)
        self.is_slow = self.is_slow and self.is_suspect

    def reset(self) -> None:
        """Forget all samples, because the component was replaced."""
        self._recent_us.clear()
        self._score, self.is_slow = 0, False
