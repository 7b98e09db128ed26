"""Clients whose command can be neither executed nor redirected now, and when to look at them again."""

from collections.abc import Callable

from azimuth.cluster.front.engine.client_state import Client


class HeldClients:
    def __init__(self, conditions: Callable[[], object]) -> None:
        """`conditions`: all that can change about whether a command waits."""
        self._conditions = conditions
        self._clients: list[Client] = []
        self._held_under: object = None  # their conditions; None: not all under the same

    def __bool__(self) -> bool:
        return bool(self._clients)

    def add(self, client: Client) -> None:
        conditions = self._conditions()
        self._held_under = None if self._clients and conditions != self._held_under else conditions
        self._clients.append(client)

    def retry(self) -> None:
        clients, self._clients = self._clients, []
        for client in clients:
            client.retry()  # one that must wait on adds itself again

    def retry_due(self, now_us: int, *, may_time_out: bool) -> None:
        """Thousands may wait, and to find out for each that nothing has changed is no work for a node without
        a primary."""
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
