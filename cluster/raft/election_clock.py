"""One member's timers: when it starts an election, and until when it refuses to vote.

* **Promise.** A node that heard from a leader refuses votes and pre-votes for `election_timeout_min`, both in
  absolute time and on the tick clock (so a clock that jumps ahead breaks no promise), unless the leader
  itself asked for the election. After a restart it cannot remember which leader it promised, so it refuses
  for the same time from its start. Leases rest on this.
* **Patience.** The election timer counts ticks, each capped at two tick lengths more than the caller meant to
  rest: a process that was itself stopped does not blame the leader on waking.
* **Grace.** While a leader works on something large that it has announced, the election timer stands still.
"""

import random

from azimuth.cluster.raft.config import RaftConfig

GRACE_US_MAX = 4_000_000
_SILENCE_MAX = 3  # heartbeats that did not come before the log's borrower calls us (native_handoff.py)


class ElectionClock:
    """All in microseconds. The tick clock is the sum of capped ticks."""

    def __init__(self, config: RaftConfig, rng: random.Random, now_us: int, *, is_new: bool) -> None:
        """`is_new`: the member has neither a term nor a log, so it has promised nothing."""
        self._config = config
        self._rng = rng
        self.tick_us = config.tick_ms * 1000
        self.stickiness_us = config.election_timeout_min_ms * 1000
        self.patience_us = config.election_timeout_max_ms * 1000
        self.now_us = now_us
        self._last_tick_us = now_us
        self._may_quiesce = True  # until the next tick
        self.ticked_us = 0
        self.ticked_before_us = 0  # likewise, without the last tick: that may have been a long rest
        self.elapsed_us = 0
        self.grace_until_us = 0
        self.heard_of_leader = False
        self.draw_timeout(is_new=is_new)
        self.sticky_until_us = now_us if is_new else now_us + self.stickiness_us
        self.stickiness_ticked_us = 0 if is_new else self.stickiness_us

    def see(self, now_us: int) -> None:
        if now_us > self.now_us:
            self.now_us = now_us

    def tick(self, now_us: int, quiesced_us: int) -> int:
        """How much of the time since the last tick counts."""
        self.see(now_us)
        ticked_us = min(self.now_us - self._last_tick_us, 2 * self.tick_us + quiesced_us * self._may_quiesce)
        self._last_tick_us, self._may_quiesce = self.now_us, True
        self.ticked_before_us = self.ticked_us
        self.ticked_us += ticked_us
        return ticked_us

    def grace_us(self) -> int:
        """How much of it is left."""
        return max(0, self.grace_until_us - self.now_us)

    def restart(self, *, is_new: bool = False) -> None:
        """Be patient again, for a time drawn anew."""
        self.elapsed_us = self.grace_until_us = 0
        self.draw_timeout(is_new=is_new)

    def draw_timeout(self, *, is_new: bool = False) -> None:
        config = self._config
        low, high = config.election_timeout_min_ms, config.election_timeout_max_ms
        if config.preferred and not self.heard_of_leader:
            high = low + (high - low) // 8
        drawn = self._rng.randint(low * 1000, high * 1000)
        if is_new and not self.heard_of_leader:
            drawn += config.yield_ms * 1000
        self.timeout_us = drawn + self.patience_us if config.reluctant else drawn

    def ask_again_soon(self) -> None:
        """After a pre-vote that was refused: that disturbs no member, for it promises nothing."""
        self.timeout_us = self._rng.randint(self.stickiness_us // 2, self.stickiness_us)

    def skip_to_now(self) -> None:
        """The next tick counts from here, and no rest: the log's borrower has kept the time so far."""
        self._last_tick_us, self._may_quiesce = self.now_us, False

    def hear_leader(self, heard_at_us: int, surely_ago_us: int) -> None:
        """The leader was last heard then. If that seems long ago, this process may have been paused, or the
        clock has jumped: some patience is left, and of the promise all that has not surely passed."""
        ago_us = self.now_us - heard_at_us
        self.elapsed_us = min(ago_us, _SILENCE_MAX * self._config.heartbeat_ms * 1000)
        self.sticky_until_us = max(self.sticky_until_us, heard_at_us + self.stickiness_us)
        left_us = self.stickiness_us - min(ago_us, surely_ago_us)
        self.stickiness_ticked_us = max(self.stickiness_ticked_us, self.ticked_us + left_us)

    def is_leader_sticky(self) -> bool:
        """Votes are refused now, for the sake of a leader that may hold a lease."""
        return self.now_us < self.sticky_until_us or self.ticked_us < self.stickiness_ticked_us
