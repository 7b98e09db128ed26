"""A clock for code that polls with `operations.waiting`."""

from azimuth.cluster.operations.waiting import CommandClock


class SleepClock(CommandClock):
    """A clock that advances only by sleeping, and sleeps without delay."""

    def __init__(self) -> None:
        self.now = 0.0

    def monotonic(self) -> float:
        return self.now

    def unix_ms(self) -> int:
        return round(1000 * self.now)

    def sleep(self, seconds: float) -> None:
        self.now += seconds
