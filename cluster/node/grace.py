"""Work that cannot be divided into turns is announced to the shard's members, so that it costs no election.

A large command, reply or log entry is copied in one piece, and heartbeats wait behind it on the loop and on
the stream. No size is safe: on a busy virtual machine, fresh pages for 8 MB have taken 0.3 s. So before a
node begins, it asks for a grace in proportion to the size (`RaftNode.grant_grace`). The price: a primary that
falls silent just then is replaced so much later. Safety does not depend on it, for no lease grows longer.
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.front.engine.work_budget import LARGE_BYTES
from azimuth.cluster.raft.election_clock import GRACE_US_MAX

BYTES_A_US: Final = 8  # 8 MB a second, for copies, network and disk together


class Grace:
    def __init__(self, now_us: Callable[[], int], ask: Callable[[int], None]) -> None:
        """`ask`: tells the members at once, for how many microseconds."""
        self._now_us = now_us
        self._ask = ask
        self._until_us = 0

    def forget(self) -> None:
        """What was granted has ended with its term or its leader."""
        self._until_us = 0

    def expect(self, size: int) -> None:
        """So many bytes may be handled in one piece from now on. To be said again while that lasts."""
        if size < LARGE_BYTES:
            return
        now_us, grace_us = self._now_us(), min(size // BYTES_A_US, GRACE_US_MAX)
        if self._until_us - now_us < grace_us * 3 // 4:
            self._until_us = now_us + grace_us
            self._ask(grace_us)
