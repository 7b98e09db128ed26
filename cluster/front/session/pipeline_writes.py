"""The rule that a client gets REFUSED instead of LOADING once a write of its pipeline may have run.

redis-py repeats a whole pipeline after LOADING, but not after an unknown code. A pipeline begins with input
from a client whose earlier commands are all answered. A forwarder's own connection keeps getting LOADING,
because only that forwarder knows its client's pipeline. cluster/native/c/delivery.c keeps the same rule.
"""

from collections.abc import Iterable
from typing import Final

from azimuth.cluster.front.engine.client_state import Client
from azimuth.cluster.front.protocol.resp import reply_end

_LOADING: Final = b"-LOADING "
_NO_PRIMARY: Final = b"-LOADING The shard has no serving primary"  # a script's own LOADING stays unchanged


class PipelineWrites:
    """The record of whether a write of one client's current pipeline may have run."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._record = client.connection_record
        self._has_run = False  # the record's flag is also cleared by input for a session that is busy

    @property
    def has_run(self) -> bool:
        return (self._has_run or self._record.has_run_write) and not self._client.farewell

    def on_input(self, *, is_idle: bool) -> None:
        """Continue the pipeline, unless the input has found both the session and the native path idle."""
        if self._has_run and not is_idle:
            self._record.has_run_write = True
        self._has_run = self._record.has_run_write

    def on_write_answered(self) -> None:
        self._has_run = self._record.has_run_write = True

    def convert_own(self, reply: bytes) -> bytes:
        """Return the reply to send in place of a `reply` that this process has produced."""
        return b"-REFUSED " + reply[len(_LOADING) :] if reply.startswith(_LOADING) and self.has_run else reply

    def convert(self, data: bytes, are_writes: Iterable[bool]) -> bytes:
        """Record the replies in `data`, and return those to send. `are_writes` has a flag for each reply."""
        if _NO_PRIMARY not in data:
            if not self._has_run and any(are_writes):
                self.on_write_answered()
            return data
        replies, at = [], 0
        for is_write in are_writes:
            reply = data[at : (at := reply_end(data, at))]
            replies.append(self.convert_own(reply) if reply.startswith(_NO_PRIMARY) else reply)
            if is_write and not reply.startswith(_NO_PRIMARY):
                self.on_write_answered()
        return b"".join([*replies, data[at:]])
