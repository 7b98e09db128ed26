"""Backpressure for blocking commands that need a new connection to the engine or to the leader.

After a failover thousands of blocked clients need one at the same moment. Opened all at once, the connections
would overflow the listener's backlog and delay the heartbeats. So only a few are being opened at any time,
and the other clients wait in their order. Commands that do not block never wait here.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, Protocol

HOLDS_SHARED_STATE = True

CONNECTING_MAX: Final = 32
CONNECT_TIMEOUT_US: Final = 1_000_000  # after that, a connection no longer holds the others back
POLL_US: Final = 1_000


class Connecting(Protocol):
    """A client session that needs a new connection to the engine or the leader, and may have to queue for
    it."""

    @property
    def is_connecting(self) -> bool: ...
    def retry(self) -> None: ...


class LaneQueue:
    def __init__(
        self, now_us: Callable[[], int], call_later: Callable[[int, Callable[[], None]], None]
    ) -> None:
        self._now_us = now_us
        self._call_later = call_later
        self._connecting: dict[Connecting, int] = {}  # when each session began to connect
        self._waiting: OrderedDict[Connecting, None] = OrderedDict()
        self._is_polling = False

    def __len__(self) -> int:
        return len(self._waiting)

    def admit(self, session: Connecting) -> bool:
        """Return whether the session may open its connection to the engine or the leader now. If too many are
        being opened, queue the session, and call its `retry` when its turn comes."""
        if session in self._connecting:
            return True
        if not self._waiting and self._free_places() > 0:
            self._connecting[session] = self._now_us()
            return True
        self._waiting[session] = None
        self._poll_later()
        return False

    def _free_places(self) -> int:
        oldest_us = self._now_us() - CONNECT_TIMEOUT_US
        self._connecting = {
            session: since_us
            for session, since_us in self._connecting.items()
            if session.is_connecting and since_us > oldest_us
        }
        return CONNECTING_MAX - len(self._connecting)

    def _poll_later(self) -> None:
        if self._waiting and not self._is_polling:
            self._is_polling = True
            self._call_later(POLL_US, self._poll)

    def _poll(self) -> None:
        self._is_polling = False
        for _ in range(min(self._free_places(), len(self._waiting))):
            session, _ = self._waiting.popitem(last=False)
            self._connecting[session] = self._now_us()
            session.retry()
        self._poll_later()
