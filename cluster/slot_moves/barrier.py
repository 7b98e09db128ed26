"""A barrier that waits until all commands that clients have sent for some slots are executed and committed.

One more ROLE is sent on every lane that may still carry such commands. The engine answers in order, and the
gate releases the reply when everything before it is committed. A client that is blocked on a key in these
slots is unblocked, as for a planned failover. A lane that closes meanwhile counts as drained.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol

from azimuth.cluster.front.lanes.lane import Receiver, ReplyTo, role_offset
from azimuth.cluster.front.protocol.resp import encode_command

HOLDS_SHARED_STATE = True

_ROLE: Final = encode_command([b"ROLE"])


class Carries(Protocol):
    """The interface of an engine connection that can be drained: a caller can wait for its commands in flight
    to commit."""

    @property
    def closed(self) -> bool: ...
    def submit(self, receiver: Receiver, raw: bytes) -> None: ...


class Settling:
    def __init__(
        self, lanes: Sequence[Carries], unblock_client: Callable[[], None], on_settled: Callable[[bool], None]
    ) -> None:
        """Start draining the engine connections `lanes`: wait until their commands in flight are committed.

        `unblock_client` must interrupt blocking commands such as BLPOP, which would otherwise never drain. It
        is called repeatedly, because more clients may block during the wait.

        `on_settled` is called once, after the constructor has returned. It receives True if the connections
        have drained, or False if a running script blocks the engine.
        """
        self._open = dict(enumerate(lanes))
        self._unblock_client = unblock_client
        self._on_settled: Callable[[bool], None] | None = on_settled
        for number, lane in list(self._open.items()):
            lane.submit(ReplyTo(partial(self._on_role, number)), _ROLE)
        unblock_client()

    def look(self) -> None:
        """Check whether the engine connections have drained, and call the `on_settled` callback if so. A
        closed connection counts as drained. Also unblocks clients that have blocked since the last check. The
        caller must call this on every tick."""
        if self._on_settled is not None:
            self._unblock_client()
            for number in [number for number, lane in self._open.items() if lane.closed]:
                del self._open[number]
            self._end_if_settled()

    def _on_role(self, number: int, reply: bytes) -> None:
        if role_offset(reply) is None:
            self._end(False)
            return
        self._open.pop(number, None)
        self._end_if_settled()

    def _end_if_settled(self) -> None:
        if not self._open:
            self._end(True)

    def _end(self, settled: bool) -> None:
        on_settled, self._on_settled = self._on_settled, None
        if on_settled is not None:
            on_settled(settled)
