"""Backpressure on the clients that write to moving slots faster than a move can copy their writes.

While the *backlog* of uncopied writes exceeds its limit, each client may send one write to those slots in
each period. Reads never wait, and neither does a client that writes less often. The periods get longer for as
long as the backlog stays above the limit, so that any number of clients is slowed enough.
"""

from typing import Final

from azimuth.cluster.types import Slot

PERIOD_SHARE: Final = 4  # a period lasts for this fraction of the time since the throttling began
PERIOD_US_MAX: Final = 1_000_000


class Throttle:
    def __init__(self) -> None:
        self.slots: frozenset[Slot] = frozenset()  # empty while no client is throttled
        self.period_ends_us = 0
        self.is_at_limit = False  # the periods cannot get longer
        self._began_us = 0
        self._writers: set[int] = set()  # the clients that have written in this period

    def apply(self, slots: frozenset[Slot], now_us: int) -> None:
        """Begin or continue to throttle the writers of `slots`. Call this on every tick."""
        if not self.slots:
            self.slots, self._began_us = slots, now_us
        if now_us >= self.period_ends_us:
            period_us = min((now_us - self._began_us) // PERIOD_SHARE, PERIOD_US_MAX)
            self.period_ends_us, self.is_at_limit = now_us + period_us, period_us == PERIOD_US_MAX
            self._writers.clear()

    def release(self) -> None:
        self.slots, self.period_ends_us, self.is_at_limit = frozenset(), 0, False

    def maybe_admit(self, client_id: int, slot: Slot | None) -> bool:
        """Count a client's write to `slot`. Returns False if it must wait for the next period."""
        if slot not in self.slots:
            return True
        is_first = client_id not in self._writers
        self._writers.add(client_id)
        return is_first
