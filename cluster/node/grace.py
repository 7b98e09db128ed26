"""Announce large indivisible work to the shard's members, so that it does not cause an election.

A large command, reply or log entry is copied in one piece, which delays heartbeats on the event loop and on
the stream. No size is safe: on a busy virtual machine, allocating 8 MB of fresh pages has taken 0.3 s. So
before it starts, a node requests a grace period proportional to the size (`RaftNode.grant_grace`). The cost
is that a primary that fails just then is replaced that much later. Safety is unaffected, because no lease is
extended.
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.front.clients.work_budget import LARGE_BYTES
from azimuth.cluster.raft.election_clock import GRACE_US_MAX

BYTES_A_US: Final = 8  # 8 MB a second, for copies, network and disk together


class Grace:
    def __init__(self, now_us: Callable[[], int], ask: Callable[[int], None]) -> None:
        """Set up the requests that keep a busy node from being treated as failed. `ask(grace_us)` must
        immediately ask the shard's members to tolerate that many microseconds of silence from this node."""
        self._now_us = now_us
        self._ask = ask
        self._until_us = 0

    def forget(self) -> None:
        """Forget that this node has asked its peers to tolerate missed heartbeats, so that it asks again
        before its next slow operation.

        Call this when the term or the leader changes, because earlier requests then no longer apply.
        """
        self._until_us = 0

    def expect(self, size: int) -> None:
        """Ask the shard's members to tolerate late heartbeats while this node processes `size` bytes at once.
        Does nothing for small sizes. The caller must repeat the call while the work lasts."""
        if size < LARGE_BYTES:
            return
        now_us, grace_us = self._now_us(), min(size // BYTES_A_US, GRACE_US_MAX)
        if self._until_us - now_us < grace_us * 3 // 4:
            self._until_us = now_us + grace_us
            self._ask(grace_us)
