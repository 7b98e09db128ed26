"""The queue of clients whose command can be neither executed nor redirected yet."""

from collections.abc import Callable

from azimuth.cluster.front.clients.client_state import Client

HOLDS_SHARED_STATE = True


class HeldClients:
    def __init__(self, conditions: Callable[[], object]) -> None:
        """Create an empty queue for clients whose commands are delayed. `conditions()` returns the node state
        that can delay commands. The commands are retried when that value changes."""
        self._conditions = conditions
        self._clients: list[Client] = []
        self._held_under: object = None  # the conditions when the clients were added; None if they differed

    def __bool__(self) -> bool:
        return bool(self._clients)

    def add(self, client: Client) -> None:
        conditions = self._conditions()
        self._held_under = None if self._clients and conditions != self._held_under else conditions
        self._clients.append(client)

    def retry(self) -> None:
        clients, self._clients = self._clients, []
        for client in clients:
            client.retry()  # a client that must keep waiting adds itself again

    def retry_due(self, now_us: int, *, may_time_out: bool) -> None:
        """Retry the delayed client commands that may now succeed or have timed out.

        If the node state that delays commands has changed, all commands are retried. Otherwise only timed-out
        commands are retried, to save CPU. `may_time_out=False` suspends the timeouts.
        """
        if self._held_under != self._conditions():
            self.retry()
            return
        if not may_time_out:
            return
        clients, self._clients = self._clients, []
        for client in clients:
            if client.wait_is_over(now_us):
                client.retry()
            else:
                self._clients.append(client)
