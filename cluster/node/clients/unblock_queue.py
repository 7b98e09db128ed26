"""Unblocks clients for a planned failover or a move of slots, one batch at a time.

Each unblocked client costs the event loop a reply and a closed connection. Thousands at once would delay the
heartbeats and cost the node its leadership, so the next batch waits for the engine's reply to the last one.
"""

from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

from azimuth.cluster.front.lanes.lane import ClientLane, ReplyTo
from azimuth.cluster.front.protocol.resp import encode_command, encode_integer
from azimuth.cluster.front.session.session import Session

BATCH_CLIENTS_MAX: Final = 64


class UnblockQueue:
    def __init__(
        self, sessions: Mapping[int, Session], lane: Callable[[], ClientLane], on_progress: Callable[[], None]
    ) -> None:
        """Create the queue of clients to unblock in batches. `lane()` returns the engine connection on which
        to send CLIENT UNBLOCK. `on_progress` is called between batches."""
        self._sessions = sessions
        self._lane = lane
        self._on_progress = on_progress
        self._queue: deque[Session] = deque()
        self._is_wanted: Callable[[Session], bool] | None = None  # of the current run

    @property
    def is_busy(self) -> bool:
        return bool(self._queue)

    def start(self, is_wanted: Callable[[Session], bool]) -> None:
        """Start unblocking the blocked clients for which `is_wanted(session)` is true. Does nothing while an
        earlier run is in progress.

        A run misses blocking commands that have not reached the engine yet, so the caller must call this
        again on every tick.
        """
        if not self._queue:
            self._is_wanted = is_wanted
            self._queue.extend(one for one in self._sessions.values() if _is_blocked(one) and is_wanted(one))
            self._send_batch()

    def forget(self) -> None:
        """Discard the clients that are queued for unblocking. Call this after the connections to the engine
        were closed."""
        self._queue.clear()

    def _send_batch(self) -> None:
        assert self._is_wanted is not None, "a run has started"
        sent = 0
        while self._queue and sent < BATCH_CLIENTS_MAX:
            session = self._queue.popleft()
            engine_client = _begin_unblock(session) if self._is_wanted(session) else 0
            if not engine_client:
                continue
            sent += 1
            raw = encode_command([b"CLIENT", b"UNBLOCK", b"%d" % engine_client, b"ERROR"])
            if sent == BATCH_CLIENTS_MAX and self._queue:
                self._lane().submit(ReplyTo(self._on_batch_done), raw)
            else:
                self._lane().submit_and_discard(raw)

    def _on_batch_done(self, reply: bytes) -> None:
        if reply == encode_integer(1):
            self._on_progress()
        self._send_batch()


def _is_blocked(session: Session) -> bool:
    return session.lanes.can_be_unblocked or session.native.status.blocked


def _begin_unblock(session: Session) -> int:
    """Record that the client's blocking command is about to be interrupted, on whichever path it is. Returns
    the client ID to pass to CLIENT UNBLOCK, or 0 if the client is no longer blocked."""
    return session.lanes.begin_unblock() if session.lanes.can_be_unblocked else session.native.begin_unblock()
