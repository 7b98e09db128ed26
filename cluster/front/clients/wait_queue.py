"""The queue of clients whose command can be neither executed nor redirected yet."""

from collections import deque
from collections.abc import Callable, Iterator

from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.clients.timers import Timers
from azimuth.cluster.front.clients.work_budget import run_gradually

HOLDS_SHARED_STATE = True


class HeldClients:
    def __init__(self, timers: Timers, conditions: Callable[[], object]) -> None:
        """Create an empty queue for clients whose commands are delayed. `conditions()` returns the node state
        that can delay commands. The commands are retried when that value changes. A pass over many clients
        takes several iterations of the event loop."""
        self._timers = timers
        self._conditions = conditions
        self._clients: list[Client] = []
        self._held_under: object = None  # the conditions when the clients were added; None if they differed
        self._unvisited: deque[Client] = deque()  # by the current pass
        self._due_us: int | None = None  # that pass retries the waits that are over by then, or else all
        self._passes = 0  # a new pass takes over the rest of the last one

    def __bool__(self) -> bool:
        return bool(self._clients or self._unvisited)

    def add(self, client: Client) -> None:
        conditions = self._conditions()
        has_others = self._clients or (self._unvisited and self._due_us is not None)
        self._held_under = None if has_others and conditions != self._held_under else conditions
        self._clients.append(client)

    def retry(self) -> None:
        self._begin_pass(None)

    def retry_due(self, now_us: int, *, may_time_out: bool) -> None:
        """Retry the delayed client commands that may now succeed or have timed out.

        If the node state that delays commands has changed, all commands are retried. Otherwise only timed-out
        commands are retried, to save CPU. `may_time_out=False` suspends the timeouts.
        """
        if self._held_under != self._conditions():
            self.retry()
        elif may_time_out and not self._unvisited:
            self._begin_pass(now_us)

    def _begin_pass(self, due_us: int | None) -> None:
        self._unvisited.extend(self._clients)
        self._clients, self._due_us = [], due_us
        self._passes += 1
        run_gradually(self._timers, self._take_unvisited(self._passes), self._visit)

    def _take_unvisited(self, number: int) -> Iterator[Client]:
        while self._unvisited and number == self._passes:
            yield self._unvisited.popleft()

    def _visit(self, client: Client) -> None:
        if self._due_us is None or client.wait_is_over(self._due_us):
            client.retry()  # a client that must keep waiting adds itself again
        else:
            self._clients.append(client)
