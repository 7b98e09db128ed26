"""A clock for code that polls with `control.waiting`."""


class SleepClock:
    """A clock that advances only by sleeping, and sleeps without delay."""

    def __init__(self) -> None:
        self.now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds
