"""The timers that run the steps of a scenario in real time.

`ConcurrentTimers` keeps a step that blocks, such as the start of a zone, from delaying the others. It keeps
two rules:

1. Only one callback runs at a time, except inside `blocking`. So the step runner needs no locks.
2. Callbacks that `reserve` the same resource, such as a node, use it in the order in which they asked.
"""

import heapq
import itertools
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

from azimuth.cluster.live.clients.oplog import now_us

Callback = Callable[[], None]


class Timers:
    """Timers whose callbacks run one after another, in the thread that calls `run_until`."""

    def __init__(self) -> None:
        self._due: list[tuple[int, int, Callback]] = []
        self._order = itertools.count()
        self._due_changed = threading.Condition()

    def after(self, delay_us: int, callback: Callback) -> None:
        with self._due_changed:
            heapq.heappush(self._due, (now_us() + delay_us, next(self._order), callback))
            self._due_changed.notify()

    def run_until(self, end_us: int) -> None:
        """Run the callbacks as they become due, until the time `end_us`."""
        while (now := now_us()) < end_us:
            with self._due_changed:
                next_us = self._due[0][0] if self._due else end_us
                if next_us > now:
                    self._due_changed.wait((min(next_us, end_us) - now) / 1e6)
                    continue
                callback = heapq.heappop(self._due)[2]
            self._call(callback)

    def _call(self, callback: Callback) -> None:
        callback()

    def reserve(self, resources: Collection[str]) -> None:
        """Wait until earlier callbacks have finished with `resources`, and keep them until this one ends."""

    def is_reserved(self, resource: str) -> bool:
        return False

    @contextmanager
    def blocking(self) -> Iterator[None]:
        """Let other callbacks run during the `with` block, if these timers can."""
        yield


class _Closed(Exception):
    """Raised in a callback that still waited for a resource when the timers were closed."""


class ConcurrentTimers(Timers):
    """Timers that give each callback a thread. `run_until` raises the exceptions of callbacks. Always call
    `close`."""

    def __init__(self) -> None:
        super().__init__()
        self._turn = threading.Condition(threading.Lock())  # held by the callback that runs
        self._threads: list[threading.Thread] = []
        self._reservations: list[tuple[threading.Thread, frozenset[str]]] = []  # oldest first
        self._errors: list[BaseException] = []
        self._is_closed = False

    def _call(self, callback: Callback) -> None:
        self.check()
        has_turn = threading.Event()
        thread = threading.Thread(target=self._run, args=(callback, has_turn), name="step", daemon=True)
        self._threads = [*(each for each in self._threads if each.is_alive()), thread]
        thread.start()
        has_turn.wait()  # so that callbacks begin in the order in which they are due

    def _run(self, callback: Callback, has_turn: threading.Event) -> None:
        with self._turn:
            has_turn.set()
            try:
                callback()
            except _Closed:
                pass
            except BaseException as error:
                self._errors.append(error)
            own = threading.current_thread()
            self._reservations = [each for each in self._reservations if each[0] is not own]
            self._turn.notify_all()

    def reserve(self, resources: Collection[str]) -> None:
        own = threading.current_thread()
        earlier = [each for each in self._reservations if each[0] is not own and each[1] & set(resources)]
        self._reservations.append((own, frozenset(resources)))
        self._turn.wait_for(lambda: not any(each in self._reservations for each in earlier))
        if self._is_closed:
            raise _Closed

    def is_reserved(self, resource: str) -> bool:
        return any(resource in resources for _, resources in self._reservations)

    @contextmanager
    def blocking(self) -> Iterator[None]:
        self._turn.release()
        try:
            yield
        finally:
            self._turn.acquire()

    def check(self) -> None:
        """Raise the exception of the first callback that failed, if any."""
        if self._errors:
            raise self._errors[0]

    def close(self, timeout_s: float) -> bool:
        """Cancel the callbacks that wait for a resource, and return whether the others ended in time."""
        self._is_closed = True
        deadline = time.monotonic() + timeout_s
        for thread in filter(threading.Thread.is_alive, self._threads):
            thread.join(max(0.0, deadline - time.monotonic()))
        return not any(thread.is_alive() for thread in self._threads)
