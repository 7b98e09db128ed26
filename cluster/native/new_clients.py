"""The queue of the new clients whose first commands need Python.

A new client costs Python as much as fifty commands, and thousands can arrive at once. So Python gets only a
few in each iteration of the event loop, and the events of all other clients overtake the rest. A client that
has waited is first offered to C again, which can repeat a login that Python has checked in the meantime.
"""

from collections import deque
from collections.abc import Iterator
from typing import Final

from azimuth.cluster.front.clients.work_budget import SLICE_US
from azimuth.cluster.front.session.abandonment import WAIT_US_MAX
from azimuth.cluster.native._native import lib
from azimuth.cluster.native.calls import Pointer

NEW_CLIENTS_MAX: Final = 8  # for Python, in one iteration; only one while the iterations are slow
NOTED_MAX: Final = 256  # that are examined in one iteration


class NewClients:
    """The clients that C has noted for Python, and that wait. The caller must hold the data thread's lock."""

    def __init__(self, thread: Pointer, front: Pointer) -> None:
        self._thread, self._front = thread, front
        self._waiting: deque[tuple[int, int]] = deque()  # their ids, and when their wait began
        self._taken_us = 0

    @property
    def are_due(self) -> bool:
        """Whether a waiting client can continue. None can while a forwarder delays commands after a pause."""
        return bool(self._waiting) and not self._is_paused

    @property
    def _is_paused(self) -> bool:
        return bool(lib.is_forwarder(self._front) and lib.forward_is_paused(self._front))

    def take_noted(self, noted: Pointer) -> Iterator[Pointer]:
        """Yield the clients for one iteration: some that have waited, and then those in C's list `noted`."""
        now_us = lib.now_us()
        room = 1 if self._waiting and now_us - self._taken_us > SLICE_US else NEW_CLIENTS_MAX
        self._taken_us = now_us
        while room and self.are_due:
            number, since_us = self._waiting.popleft()
            client = lib.client_find(self._front, number)
            if client and not self._maybe_continue_in_c(client, now_us - since_us):
                room -= 1
                yield client
            if lib.now_us() - now_us >= SLICE_US:
                break
        for _ in range(NOTED_MAX):
            if not (client := lib.client_next(self._front, noted)):
                return
            if not _is_new(client):
                yield client
            elif room and not self._waiting:
                room -= 1
                yield client
            else:  # input that is read just after a pause of the process may be old
                self._waiting.append((client.id, now_us - self._is_paused * WAIT_US_MAX))

    def _maybe_continue_in_c(self, client: Pointer, waited_us: int) -> bool:
        """Record the client's wait, after which a forwarder may have to drop its commands (abandonment.py).
        Then return whether C has repeated its login, so that it needs no session."""
        if waited_us >= WAIT_US_MAX:
            client.record.waited_bytes = client.record.bytes_in
        if _is_new(client) and client.lacks_session and client.needs_login and not client.ended:
            client.holder = lib.HERE
            lib.front_take_commands(self._front, client)
            if not client.needs_login:
                client.noted = False
                lib.client_has_events(self._front, client)
                lib.thread_wake(self._thread)
                return True
        return False


def _is_new(client: Pointer) -> bool:
    """Return whether the client's input waits for Python, and it has run no command that could block."""
    if client.holder != lib.HANDED_OFF or client.python_notified or client.lost:
        return False
    return bool(not client.record.commands or (client.lacks_session and client.needs_login))
