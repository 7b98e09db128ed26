"""The open sessions of a node or a router: their limits, their timeouts and their lost subscriptions."""

from collections.abc import Callable
from functools import partial

from azimuth.cluster.engine.protocol import OpensLanes
from azimuth.cluster.forwarder.caches.guard import CacheGuard
from azimuth.cluster.forwarder.caches.option import LostTracking
from azimuth.cluster.forwarder.forwarder import Forwarder
from azimuth.cluster.forwarder.idle_timeout import IdleTimeout
from azimuth.cluster.front.clients.client_errors import ContainedLanes, call_for
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.clients.connection_limit import ConnectionLimit
from azimuth.cluster.front.clients.memory_budget import MemoryBudget
from azimuth.cluster.front.clients.pending_logins import PendingLogins
from azimuth.cluster.front.clients.timers import Scheduler
from azimuth.cluster.front.clients.work_budget import COMMAND_WORK, RecurringPass, Turns
from azimuth.cluster.front.session.host import ChangeSource
from azimuth.cluster.front.session.session import Session, give_up_all
from azimuth.cluster.types import Log

HOLDS_SHARED_STATE = False


class OpenSessions:
    """The owner of the table `sessions`, and of the limits that all sessions share."""

    def __init__(
        self,
        host: Scheduler,
        log: Log,
        sessions: dict[int, Session],
        turns: Turns,
        forwarder: Forwarder | None,
        *,
        sessions_max: Callable[[], int],
        memory_bytes_max: int,
        cached_bytes: Callable[[], int],
        lost_tracking: LostTracking,
        own_log: ChangeSource | None = None,
    ) -> None:
        """Start without sessions. `forwarder` is None at a node in Redis cluster mode, and `own_log` at a
        router."""
        self.memory_budget = MemoryBudget(memory_bytes_max, host, log, cached_bytes, sessions.values())
        self.pending_logins = PendingLogins(host.now_us, log)
        self.connection_limit = ConnectionLimit(sessions_max, sessions, self.pending_logins)
        self.caches = CacheGuard(host, sessions, forwarder, own_log, self.memory_budget, lost_tracking)
        self._host = host
        self._sessions = sessions
        self._turns = turns
        self._forwarder = forwarder
        self._sweep, self._renewal = RecurringPass(host), RecurringPass(host)
        self._idle_timeout = IdleTimeout()
        self._unsubscribed: dict[int, Client] = {}  # their subscriptions or BCAST tracking must be renewed

    def add(self, session: Session) -> None:
        """Register a new session. The caller must have checked `connection_limit`."""
        self._sessions[session.id] = session
        self.connection_limit.count(session.address, 1)
        self.pending_logins.on_opened(session)

    def remove(self, session: Session) -> None:
        """Release a session whose client has disconnected."""
        self._turns.spend(COMMAND_WORK)
        session.connection_lost()
        if self._forwarder is not None:
            self._forwarder.on_session_closed(session)
        self.memory_budget.on_closed(session)
        self.pending_logins.on_closed(session)
        self._idle_timeout.on_closed(session)
        self.caches.forget(session)
        if self._sessions.get(session.id) is session:  # not a forwarded client's second connection
            del self._sessions[session.id]
            self.connection_limit.count(session.address, -1)
        session.release_memory()

    def disconnect_all(self, reason: CloseReason = CloseReason.STOPPED) -> None:
        give_up_all(self._sessions.values(), reason)

    # -- timeouts ------------------------------------------------------------------------------------------

    def sweep(self, check: Callable[[Session], None], idle_timeout_s: int) -> None:
        """Enforce the timeouts of all sessions, and pass each to the owner's `check`. The caller must call
        this once a second. `idle_timeout_s` is the parameter `timeout`."""
        self._idle_timeout.set_timeout(idle_timeout_s)
        self.memory_budget.sweep()
        self._sweep.maybe_start(lambda: list(self._sessions.values()), partial(self._sweep_session, check))

    def _sweep_session(self, check: Callable[[Session], None], session: Session) -> None:
        if not session.closed:
            session.sweep()
            call_for(session, self._close_if_idle, session)
            call_for(session, check, session)
            call_for(session, self.caches.sweep, session)
            if self._forwarder is not None:
                self._forwarder.review(session)

    def _close_if_idle(self, session: Session) -> None:
        if self._forwarder is not None and not self._forwarder.pause_detector.may_forward:
            return  # the input that arrived during a pause may not have been read yet
        if self._idle_timeout.count_second(session, self._host.now_us(), self._has_commands_in_c):
            session.give_up(CloseReason.TIMEOUT)

    def _has_commands_in_c(self, session: Session) -> bool:
        return self._forwarder is not None and self._forwarder.has_commands_in_c(session)

    # -- lost subscriptions --------------------------------------------------------------------------------

    @property
    def has_lost_subscriptions(self) -> bool:
        return bool(self._unsubscribed)

    def on_subscriptions_lost(self, session: Client) -> None:
        self._unsubscribed[session.id] = session

    def renew_subscriptions(
        self, engine_of: Callable[[Client], tuple[OpensLanes, str | None]], is_serving: Callable[[], bool]
    ) -> None:
        """Begin to restore the lost subscriptions and BCAST tracking. `engine_of` returns the target and the
        user name for a client's new connection. That must work while `is_serving()` is true."""

        def renew(number: int) -> None:
            if not is_serving() or self._turns.holds_commands:  # the client may have lost its access
                return
            session = self._unsubscribed.pop(number)
            if not session.closed and session.subscriptions is not None and session.subscriptions.lost:
                engine, user = engine_of(session)
                lanes = ContainedLanes(engine, session)
                call_for(session, session.subscriptions.renew, lanes, user, session.protocol)
            session.renew_tracking()

        self._renewal.maybe_start(lambda: list(self._unsubscribed), renew)
