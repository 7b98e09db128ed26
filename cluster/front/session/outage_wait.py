"""The rule that an outage costs a forwarder's client one wait, however long its pipeline is.

The wait does not begin with each command. It begins with the pipeline, or with the shard's outage if that is
later. So the commands for several shards without a primary wait at the same time, and a command that was in
flight at a silent primary does not wait again. A pipeline begins with input from an idle client.

A client that sends nothing during its wait gets a new wait when it tries again. A client that is still
sending when its wait ends may have any number of commands left, so it does not wait again in that outage.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from azimuth.cluster.front.clients.connection_record import ConnectionRecord
from azimuth.cluster.types import ShardId, Slot

# Below the 5 s after which redis-py gives up on a reply and sends its command again.
REPLY_WAIT_US: Final = 4_000_000
GAP_US_MAX: Final = 250_000  # between two pieces of one pipeline
# For this long after a timeout, the rest of a pipeline does not wait for a primary that the forwarder knows
# but cannot use.
TIMEOUT_APPLIES_US: Final = 1_000_000


class Outages(NamedTuple):
    """A forwarder's knowledge of the shards that lack a primary."""

    shard_of: Callable[[Slot | None], ShardId]  # None stands for a command without keys
    began_us: Callable[[ShardId], int | None]  # returns None while the shard has a primary


class OutageWait:
    """The time that one client's pipeline has already waited for each shard."""

    def __init__(
        self,
        now_us: Callable[[], int],
        outages: Outages | None,
        record: ConnectionRecord,
        *,
        real_us: Callable[[], int],
        is_idle: Callable[[], bool],
    ) -> None:
        """Begin without a wait. With None for `outages`, no command shares the wait of another. `real_us` is
        the clock of the client's `record`. `is_idle` returns whether its session has answered all input."""
        self._now_us = now_us
        self._outages = outages
        self._record = record
        self._real_us = real_us
        self._is_idle = is_idle
        self._fresh_input_us = -1  # the last value of the record's field that has been handled
        self._pipeline_began_us = self._last_input_us = 0
        self._continues_until_us = 0  # until then, input from an idle client belongs to the same pipeline
        self._timed_out_sending_us: int | None = None  # the last timeout during which the client was sending
        self._timed_out_us: dict[ShardId, int] = {}  # the pipeline's last timeout for each shard
        self._lacked_primary: dict[ShardId, bool] = {}  # whether no primary was known at that timeout

    @property
    def is_still_sending(self) -> bool:
        """Whether the client has kept sending although its wait has ended."""
        last_us = self._timed_out_sending_us
        return last_us is not None and self._now_us() < last_us + GAP_US_MAX

    @property
    def has_timed_out(self) -> bool:
        """Whether a timeout still applies to the rest of the pipeline."""
        return any(self._now_us() < at_us + TIMEOUT_APPLIES_US for at_us in self._timed_out_us.values())

    @property
    def silence_us(self) -> int:
        """The time since the client's last input, from which its library counts a timeout."""
        return self._real_us() - self._record.received_us

    def outage_us(self, shard: ShardId) -> int:
        """Return for how long `shard` has lacked a primary that answers, or 0."""
        began_us = None if self._outages is None else self._outages.began_us(shard)
        return 0 if began_us is None else self._now_us() - began_us

    def on_input(self) -> None:
        """Record that the session gets input. The caller must call this before it buffers that input."""
        if self._outages is not None:
            self._last_input_us = self._now_us()
            self._maybe_begin_pipeline()
            self._fresh_input_us = self._record.fresh_input_us

    def _maybe_begin_pipeline(self) -> None:
        """Begin a pipeline if input has arrived from an idle client. The native path may have handled that
        input for a long time, so a handoff alone begins none."""
        fresh_us = self._record.fresh_input_us
        if fresh_us == self._fresh_input_us or not self._is_idle():
            return
        self._fresh_input_us = fresh_us
        began_us = self._now_us() - max(0, self._real_us() - fresh_us)
        if began_us >= self._continues_until_us:
            self._pipeline_began_us = began_us
            self._timed_out_us.clear()

    def shard_of(self, slot: Slot | None) -> ShardId:
        return ShardId("") if self._outages is None else self._outages.shard_of(slot)

    def time_left_us(self, shard: ShardId, wait_us: int) -> int:
        """Return how much of the wait `wait_us` is left for a command that cannot be sent to `shard`."""
        if self._outages is None:
            return wait_us
        self._maybe_begin_pipeline()
        now_us, began_us = self._now_us(), self._outages.began_us(shard)
        if began_us is None and self._lacked_primary.get(shard):
            return wait_us  # that outage is over, and the connection to the new primary needs time
        if shard in self._timed_out_us and now_us < self._timed_out_us[shard] + TIMEOUT_APPLIES_US:
            return 0
        if began_us is None:
            return wait_us
        if self._timed_out_sending_us is None or self._timed_out_sending_us < began_us:
            began_us = max(began_us, self._pipeline_began_us)
        return max(0, began_us + wait_us - now_us)

    def on_timeout(self, shard: ShardId, *, has_more: bool, is_throttled: bool) -> None:
        """Record that a command for `shard` has failed because its wait was over.

        `has_more` is whether the client has sent further commands. `is_throttled` is whether so much input is
        waiting that the client may have been unable to send more.
        """
        if self._outages is None:
            return
        now_us = self._timed_out_us[shard] = self._now_us()
        self._lacked_primary[shard] = self._outages.began_us(shard) is not None
        has_sent_lately = self._last_input_us > max(self._pipeline_began_us, now_us - GAP_US_MAX)
        if is_throttled or (has_more and has_sent_lately) or self.is_still_sending:
            self._timed_out_sending_us, self._continues_until_us = now_us, now_us + GAP_US_MAX

    def on_executed(self, shard: ShardId) -> None:
        """Record that `shard` has executed a command, so that its next outage gets a new wait."""
        self._timed_out_us.pop(shard, None)
