"""Waits until all that clients have sent to the engine for some slots is executed, and committed.

Every lane that may still carry some of it is asked for its ROLE once more: the engine answers in order, and
the gate lets the answer out when everything before it is committed. A client blocked on a key of these slots
is taken back, as for a planned failover. A lane that is closed meanwhile carries nothing any more.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol

from azimuth.cluster.front.engine.lane import Receiver, ReplyTo, role_offset
from azimuth.cluster.front.protocol.resp import encode_command

_ROLE: Final = encode_command([b"ROLE"])


class Carries(Protocol):
    """A connection to the engine."""

    @property
    def closed(self) -> bool: ...
    def submit(self, receiver: Receiver, raw: bytes) -> None: ...


class Settling:
    def __init__(
        self, lanes: Sequence[Carries], unblock_client: Callable[[], None], on_settled: Callable[[bool], None]
    ) -> None:
        """`unblock_client` unblocks clients; it is called again, as one may be about to block. `on_settled`
        hears False if the engine did not do what it was asked: a script keeps it busy. Never called at
        once."""
        self._open = dict(enumerate(lanes))
        self._unblock_client = unblock_client
        self._on_settled: Callable[[bool], None] | None = on_settled
        for number, lane in list(self._open.items()):
            lane.submit(ReplyTo(partial(self._on_role, number)), _ROLE)
        unblock_client()

    def look(self) -> None:
        """Call it every tick."""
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
