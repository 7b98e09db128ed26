"""Passes the events of clients with CLIENT TRACKING to the parts that invalidate their keys by name, and
closes their connections if the names are incomplete, or if the operator has asked for that."""

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Final

from azimuth.cluster.forwarder.caches.broadcasts import Broadcasts
from azimuth.cluster.forwarder.caches.option import LostTracking
from azimuth.cluster.forwarder.caches.read_keys import ReadKeys
from azimuth.cluster.forwarder.forwarder import Forwarder
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.clients.memory_budget import MemoryBudget
from azimuth.cluster.front.clients.timers import Scheduler
from azimuth.cluster.front.session.host import ChangeSource
from azimuth.cluster.front.session.session import Session

HOLDS_SHARED_STATE = False

READ_KEYS_SHARE: Final = 8  # the keys of all clients get 1/8 of the memory budget
POLL_US: Final = 10_000  # while a connection waits to be closed
QUIET_US: Final = 50_000  # without input, after which the rest of a pipeline is not expected
QUIET_WAIT_US: Final = 1_000_000  # a client that is never quiet is then closed between two commands
IDLE_WAIT_US: Final = 2_000_000  # a cluster client that is never idle is then closed too


class CacheGuard:
    """The `CacheObserver` of a router or a node. It ignores the clients of another forwarder."""

    def __init__(
        self,
        host: Scheduler,
        sessions: Mapping[int, Session],
        forwarder: Forwarder | None,
        own_log: ChangeSource | None,
        budget: MemoryBudget,
        lost_tracking: LostTracking,
    ) -> None:
        """Start without clients. `forwarder` is None in Redis cluster mode, and `own_log` in a router."""
        self._host = host
        self._sessions = sessions
        self._is_cluster = forwarder is None
        self._closes_connections = lost_tracking == "close"
        self._read_keys = ReadKeys(lambda: budget.bytes_max // READ_KEYS_SHARE)
        self._broadcasts = None if forwarder is None else Broadcasts(forwarder, own_log, self._close_soon)
        self._closing: set[Session] = set()

    def sweep(self, session: Session) -> None:
        """Advance the positions of a client with BCAST. The caller must call this once a second."""
        if self._broadcasts is not None:
            self._broadcasts.sweep(session)

    def forget(self, session: Session) -> None:
        self._read_keys.forget(session)
        if self._broadcasts is not None:
            self._broadcasts.forget(session)

    def _own_session(self, client: Client) -> Session | None:
        return None if client.closed or client.farewell else self._sessions.get(client.id)

    # -- CacheObserver -------------------------------------------------------------------------------------

    def bytes_of(self, client: Client) -> int:
        session = self._own_session(client)
        return 0 if session is None else self._read_keys.bytes_of(session)

    def on_mode_changed(self, client: Client) -> None:
        if (session := self._own_session(client)) is None:
            return
        if not session.tracking.gets_invalidations:
            self.forget(session)
        elif session.tracking.is_broadcast and self._broadcasts is not None:
            self._broadcasts.add(session)

    def on_read(self, client: Client, keys: Iterable[bytes]) -> None:
        if (session := self._own_session(client)) is not None:
            self._read_keys.add(session, keys)

    def on_invalidated(self, client: Client, frame: bytes) -> None:
        if (session := self._own_session(client)) is not None:
            self._read_keys.on_invalidated(session, frame)

    def on_all_invalidated(self, client: Client) -> None:
        if (session := self._own_session(client)) is None:
            return
        self._read_keys.invalidate(session)
        if session.tracking.is_broadcast and self._broadcasts is not None:
            self._broadcasts.on_gap(session)
            self._host.call_soon(partial(call_for, session, self._broadcasts.advance, session))
        if self._closes_connections:
            self._close_soon(session)

    def on_tracking_lost(self, client: Client) -> None:
        if (session := self._own_session(client)) is None:
            return
        if (relay := session.tracking.relay) is None:
            if self._broadcasts is not None:
                self._broadcasts.on_loss(session)
            if session.tracking.has_unnamed_keys:
                self._close_soon(session)
        elif self._is_cluster:
            self._close_soon(session)
            if (target := self._sessions.get(relay.listener.id)) is not None:
                self._close_soon(target)

    # -- closing -------------------------------------------------------------------------------------------

    def _close_soon(self, session: Session) -> None:
        if session not in self._closing:
            self._closing.add(session)
            self._close_later(session, self._host.now_us())

    def _close_later(self, session: Session, since_us: int) -> None:
        session.lanes.postpone_move()  # the commands of the native path are not visible here
        self._host.call_later(POLL_US, partial(call_for, session, self._close_if_idle, session, since_us))

    def _close_if_idle(self, session: Session, since_us: int) -> None:
        """Close the connection if the client awaits no reply, so that it repeats no executed command. Only
        the close corrects a cluster client's cache, so that wait is limited."""
        now_us = self._host.now_us()
        is_quiet = now_us >= min(session.pipeline.last_input_us + QUIET_US, since_us + QUIET_WAIT_US)
        if session.closed or session.pipeline.is_finished:
            self._closing.remove(session)
            return
        if is_quiet and _is_idle(session):
            session.disconnect_if_silent(CloseReason.CACHE_OUTDATED)
        if self._is_cluster and now_us >= since_us + IDLE_WAIT_US:
            session.give_up(CloseReason.CACHE_OUTDATED)
        self._close_later(session, since_us)


def _is_idle(session: Session) -> bool:
    """Return whether the client has got all its replies, and is not in a transaction."""
    is_busy = session.replies or session.may_block or session.native.measure_memory().awaits_replies
    is_in_transaction = session.watched or "x" in session.flags
    return not (is_busy or is_in_transaction or session.output.send_progress().unsent)
