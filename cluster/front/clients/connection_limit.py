"""The limits on client connections: in total, and from one address that is not on loopback."""

from collections import Counter
from collections.abc import Callable, Sized

from azimuth.cluster.front.clients.pending_logins import PendingLogins
from azimuth.cluster.front.session.sessionless import SessionlessClients

HOLDS_SHARED_STATE = True


class ConnectionLimit:
    """The count of the connections from each address, and the decision whether another one fits."""

    def __init__(
        self, sessions_max: Callable[[], int], sessions: Sized, pending_logins: PendingLogins
    ) -> None:
        self.sessionless: SessionlessClients | None = None  # only at a node; they count too
        self._sessions_max = sessions_max
        self._sessions = sessions
        self._pending_logins = pending_logins
        self._hosts: Counter[str] = Counter()

    def count(self, address: str, change: int) -> None:
        """Add `change` to the number of connections from the host of `address`, which is host:port."""
        host = address.rpartition(":")[0]
        self._hosts[host] += change
        if not self._hosts[host]:
            del self._hosts[host]

    def unlimited_below(self, host: str) -> int:
        """Return the total number of clients below which no limit applies to a new client from `host`."""
        return self._sessions_max() if is_loopback(host) else self._sessions_max() // 2

    def check(self, host: str, arriving: int = 0, arriving_from_there: int = 0) -> str:
        """Check the limits for a new client from `host`. Returns an error message, or "" if the client may
        connect.

        Connections that are still being set up count towards the limits. `arriving` is their total number,
        and `arriving_from_there` is the number from `host`. At the total limit, this closes a connection that
        has not logged in, if that makes room.
        """
        sessions_max = self._sessions_max()
        sessionless = self.sessionless
        total = len(self._sessions) + arriving + (0 if sessionless is None else len(sessionless))
        if total < self.unlimited_below(host):
            return ""
        is_full = total >= sessions_max
        if sessionless is not None and is_full:
            sessionless.open_those_with_timeouts()  # so that those without a login can be closed
        from_there = self._hosts.get(host, 0) + arriving_from_there
        if sessionless is not None and not is_loopback(host):
            from_there += sessionless.count_from(host)
        has_its_share = from_there * 2 >= sessions_max and not is_loopback(host)
        if is_full and (has_its_share or not self._pending_logins.maybe_evict_oldest()):
            return "max number of clients reached"
        return "max number of clients from one address reached" if has_its_share else ""


def is_loopback(host: str) -> bool:
    return host.startswith("127.") or host in ("::1", "localhost", "")
