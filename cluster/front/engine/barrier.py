"""A barrier that waits until all commands that clients have sent for some slots are executed and committed.

One more ROLE is sent on every lane that may still carry such commands. The engine answers in order, and the
gate releases the reply when everything before it is committed. A client that is blocked on a key in these
slots is unblocked, as for a planned failover. A lane that closes meanwhile counts as drained.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol

from azimuth.cluster.front.engine.lane import Receiver, ReplyTo, role_offset
from azimuth.cluster.front.protocol.resp import encode_command

_ROLE: Final = encode_command([b"ROLE"])


class Carries(Protocol):
    """A connection to the engine that may have clients' commands in flight, so that a barrier must wait for
    it."""

    @property
    def closed(self) -> bool: ...
    def submit(self, receiver: Receiver, raw: bytes) -> None: ...


class Settling:
    def __init__(
        self, lanes: Sequence[Carries], unblock_client: Callable[[], None], on_settled: Callable[[bool], None]
    ) -> None:
        """Start waiting until all commands sent on the engine connections `lanes` are executed and committed.

        `unblock_client` must end blocking commands such as BLPOP. It is called repeatedly, because a client
        may be about to block. `on_settled` receives True on success, or False if a script keeps the engine
        busy; it is never called from the constructor.
        """
        self._open = dict(enumerate(lanes))
        self._unblock_client = unblock_client
        self._on_settled: Callable[[bool], None] | None = on_settled
        for number, lane in list(self._open.items()):
            lane.submit(ReplyTo(partial(self._on_role, number)), _ROLE)
        unblock_client()

    def look(self) -> None:
        """Unblock any newly blocked clients, and stop waiting for engine connections that have closed. If no
        connection is left to wait for, report success. Call this on every tick."""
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
