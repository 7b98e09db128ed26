"""Exponential backoff for automatic failovers."""


class Backoff:
    """The factor by which a node lengthens its wait before the next automatic failover.

    The factor doubles with each attempt, because a node that must soon try again has either failed, or moved
    the primary in vain. It returns to 1 after twice the longest wait has passed without an attempt.
    """

    def __init__(self, wait_us: int, factor_max: int) -> None:
        self._reset_after_us = 2 * factor_max * wait_us
        self._factor_max = factor_max
        self._factor = 1
        self._attempted_us = 0

    def factor(self, now_us: int) -> int:
        return 1 if now_us - self._attempted_us > self._reset_after_us else self._factor

    def on_attempt(self, now_us: int) -> None:
        self._factor, self._attempted_us = min(2 * self.factor(now_us), self._factor_max), now_us
