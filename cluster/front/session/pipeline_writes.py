"""The rules that replace an error with REFUSED if a library would otherwise repeat a write that has run.

1. redis-py repeats a whole pipeline after LOADING. So that code is replaced once a write of the pipeline may
   have run. cluster/native/c/delivery.c keeps the same rule.
2. go-redis repeats a whole pipeline whose first reply is CLUSTERDOWN or TRYAGAIN. A router still runs the
   commands for other shards, so it replaces the code of that reply if a write may follow.

The protocol does not mark the end of a pipeline. One begins with input from a client whose earlier commands
are all answered. But libraries send a long pipeline in pieces of at least 4 kB, and each may be answered
before the next arrives. So large input soon after a write continues the pipeline (`ConnectionRecord`).

A forwarder's own connection gets the original errors, because only that forwarder knows its client.
"""

from collections.abc import Callable, Iterable
from typing import Final

from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.protocol.resp import reply_end

_LOADING: Final = b"-LOADING "
_NO_PRIMARY: Final = b"-LOADING The shard has no serving primary"  # a script's own LOADING stays unchanged
_RETRIED_IF_FIRST: Final = (
    b"-CLUSTERDOWN The shard has no serving primary",
    b"-CLUSTERDOWN Shard ",
    b"-TRYAGAIN Not executed, because a later",
)


class PipelineWrites:
    """The record of whether a write of one client's current pipeline may have run."""

    def __init__(
        self, client: Client, now_us: Callable[[], int], may_write_later: Callable[[], bool]
    ) -> None:
        """Start without a write. `may_write_later` must return whether a router with several shards may run a
        write behind the client's oldest unanswered command."""
        self._client = client
        self._record = client.connection_record
        self._now_us = now_us
        self._may_write_later = may_write_later
        self._last_write_us = 0  # the record's field is also cleared by input for a session that is busy
        self._answered_input_us = -1  # the record's `fresh_input_us` at the last reply

    @property
    def has_run(self) -> bool:
        return bool(self._last_write_us or self._record.last_write_us) and not self._client.farewell

    def on_input(self, *, is_idle: bool) -> None:
        """Continue the pipeline, unless the input has found both the session and the native path idle."""
        if self._last_write_us > self._record.last_write_us and not is_idle:
            self._record.last_write_us = self._last_write_us
        self._last_write_us = self._record.last_write_us

    def on_write_answered(self) -> None:
        self._last_write_us = self._record.last_write_us = self._now_us()

    def convert_first(self, data: bytes) -> bytes:
        """Return the replies to send in place of `data`, which may begin with a pipeline's first reply."""
        record = self._record
        answered_us, self._answered_input_us = self._answered_input_us, record.fresh_input_us
        if answered_us == self._answered_input_us or not data.startswith(_RETRIED_IF_FIRST):
            return data
        has_c_answered = record.bytes_out > record.replies_start and not record.state.tracking
        return (
            data if has_c_answered or not self._may_write_later() else b"-REFUSED " + data.partition(b" ")[2]
        )

    def convert_own(self, reply: bytes) -> bytes:
        """Return the reply to send in place of a `reply` that this process has produced."""
        return b"-REFUSED " + reply[len(_LOADING) :] if reply.startswith(_LOADING) and self.has_run else reply

    def convert(self, data: bytes, are_writes: Iterable[bool]) -> bytes:
        """Record the replies in `data`, and return those to send. `are_writes` has a flag for each reply."""
        if _NO_PRIMARY not in data:
            if any(are_writes):
                self.on_write_answered()
            return data
        replies, at = [], 0
        for is_write in are_writes:
            reply = data[at : (at := reply_end(data, at))]
            replies.append(self.convert_own(reply) if reply.startswith(_NO_PRIMARY) else reply)
            if is_write and not reply.startswith(_NO_PRIMARY):
                self.on_write_answered()
        return b"".join([*replies, data[at:]])
