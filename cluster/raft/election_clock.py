"""One member's timers: when it starts an election, and until when it refuses to vote.

* **Leader stickiness.** After a message from a leader, a node refuses votes and pre-votes for
  `election_timeout_min`, unless the leader itself asked for the election. That time must pass both in
  absolute time and on the tick clock, so a clock that jumps ahead does not shorten it. A restarted node does
  not know when it last had a leader, so it refuses for the same time from its start. Leases depend on this.
* **Election timeout.** The election timer counts ticks. Each tick is capped at two tick lengths plus the time
  for which the caller meant to quiesce, so a process that was paused does not suspect the leader when it
  resumes.
* **Grace period.** The election timer does not run while the leader handles a large command that it has
  announced.
"""

import random

from azimuth.cluster.raft.config import RaftConfig

GRACE_US_MAX = 4_000_000
_MISSED_HEARTBEATS_MAX = (
    3  # missed heartbeats after which the native path returns the log (native_handoff.py)
)
_TIMEOUT_EXTENSIONS_MAX = 3  # the most that a slow election adds to the timeout, in maximum election timeouts


class ElectionClock:
    """The timers that decide when a Raft member starts an election and when it may vote.

    A member refuses votes for some time after each message from a leader (leader stickiness). Times are in
    microseconds. `now_us` is the monotonic time. `ticked_us` counts only a limited time per tick, so it
    excludes process pauses.
    """

    def __init__(self, config: RaftConfig, rng: random.Random, now_us: int, *, is_new: bool) -> None:
        """Start the timers. A restarted member refuses votes at first, because a leader may still hold a
        lease. A member with no term and no log (`is_new`) may vote immediately."""
        self._config = config
        self._rng = rng
        self.tick_us = config.tick_ms * 1000
        self.stickiness_us = config.election_timeout_min_ms * 1000
        self.timeout_max_us = config.election_timeout_max_ms * 1000
        self.now_us = now_us
        self._last_tick_us = now_us
        self._may_quiesce = True  # until the next tick
        self.ticked_us = 0
        self.ticked_before_us = 0  # `ticked_us` before the last tick, which may have covered a long idle time
        self.elapsed_us = 0
        self.grace_until_us = 0
        self.has_known_leader = False
        self.draw_timeout(is_new=is_new)
        self.sticky_until_us = now_us if is_new else now_us + self.stickiness_us
        self.stickiness_ticked_us = 0 if is_new else self.stickiness_us

    def advance_to(self, now_us: int) -> None:
        """Advance the current time to `now_us`. Time never moves backwards."""
        if now_us > self.now_us:
            self.now_us = now_us

    def tick(self, now_us: int, quiesced_us: int) -> int:
        """Add the time since the last tick to the `ticked_us` clock, and return the microseconds added.

        The added time is capped, so that a process pause does not trigger an election. The cap is two tick
        intervals plus `quiesced_us`, the idle time during which the caller deliberately skipped ticks.
        """
        self.advance_to(now_us)
        passed_us, idle_us = self.now_us - self._last_tick_us, quiesced_us * self._may_quiesce
        ticked_us = min(passed_us, 2 * self.tick_us + idle_us)
        if idle_us and passed_us > ticked_us and self.ticked_us < self.stickiness_ticked_us:
            # The clock may have jumped, and a message may have ended the idle time at its very beginning.
            self.stickiness_ticked_us += ticked_us
        self._last_tick_us, self._may_quiesce = self.now_us, True
        self.ticked_before_us = self.ticked_us
        self.ticked_us += ticked_us
        return ticked_us

    def grace_us(self) -> int:
        """Return the microseconds for which failure detection remains suspended, or 0. It is suspended when a
        member announces a long operation, during which that member may not respond."""
        return max(0, self.grace_until_us - self.now_us)

    def restart(self, *, is_new: bool = False) -> None:
        """Restart the election timer with a new random timeout, and end any grace period."""
        self.elapsed_us = self.grace_until_us = 0
        self.draw_timeout(is_new=is_new)

    def draw_timeout(self, *, is_new: bool = False) -> None:
        config = self._config
        low, high = config.election_timeout_min_ms, config.election_timeout_max_ms
        if config.preferred and not self.has_known_leader:
            high = low + (high - low) // 8
        drawn = self._rng.randint(low * 1000, high * 1000)
        if is_new and not self.has_known_leader:
            drawn += config.yield_ms * 1000
        self.timeout_us = self._drawn_us = drawn + self.timeout_max_us if config.reluctant else drawn

    def extend_timeout(self, extra_us: int) -> None:
        """Restart the election timer, and add `extra_us` to its timeout. The extensions have a limit, and end
        when the timer expires or a leader is heard."""
        self.elapsed_us = 0
        most_us = self._drawn_us + _TIMEOUT_EXTENSIONS_MAX * self.timeout_max_us
        self.timeout_us = min(self.timeout_us + extra_us, most_us)

    def shorten_timeout(self) -> None:
        """Shorten the election timeout after a rejected pre-vote. An early retry is harmless, because
        pre-votes change no state."""
        self.timeout_us = self._rng.randint(self.stickiness_us // 2, self.stickiness_us)

    def skip_to_now(self) -> None:
        """Prevent the next tick from counting the time that has passed so far, including deliberately skipped
        ticks.

        Call this when Python takes log replication back from the C extension. The extension has already
        accounted for that time, so the tick would count it twice.
        """
        self._last_tick_us, self._may_quiesce = self.now_us, False

    def on_leader_contact(self, leader_contact_us: int, min_elapsed_us: int) -> None:
        """Restart the election timer, and extend the period in which votes are refused, after a message from
        the leader. A timeout that was extended returns to its drawn length.

        Both count from `leader_contact_us`, the message's arrival time. A process pause or a clock jump can
        put that time far in the past, so the elapsed time is capped:

        * The election timer counts at most a few heartbeat intervals as elapsed.
        * The tick-based timer for refusing votes counts at most `min_elapsed_us`, the time that has certainly
          passed since the message.
        """
        self.timeout_us = min(self.timeout_us, self._drawn_us)
        ago_us = self.now_us - leader_contact_us
        self.elapsed_us = min(ago_us, _MISSED_HEARTBEATS_MAX * self._config.heartbeat_ms * 1000)
        self.sticky_until_us = max(self.sticky_until_us, leader_contact_us + self.stickiness_us)
        left_us = self.stickiness_us - min(ago_us, min_elapsed_us)
        self.stickiness_ticked_us = max(self.stickiness_ticked_us, self.ticked_us + left_us)

    def is_leader_sticky(self) -> bool:
        """Return whether votes must be refused now because a leader may still hold a lease."""
        return self.now_us < self.sticky_until_us or self.ticked_us < self.stickiness_ticked_us
