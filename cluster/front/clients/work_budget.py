"""Limits the work that is done for clients in one iteration of the event loop.

A node runs everything on one loop: a client's million elements, and the heartbeat without which its shard
elects another primary. So work for clients is counted from bytes and elements, in units of about a
microsecond of pure Python; one command can cost as much as a thousand others. Once `TURN_WORK` is spent, the
remaining work waits for one loop iteration, in which input from peers, the disk and timers is handled.

The budget is refilled only when it is spent or work is waiting, not on each iteration. Under light load one
command in a few hundred waits for an empty iteration, which costs nothing.

Work that cannot be divided may exceed the remaining budget. If it is large, `expect` announces it first.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

HOLDS_SHARED_STATE = True

TURN_WORK: Final = 5_000
LARGE_BYTES: Final = 2 << 20  # smaller work needs no `expect`
BYTES_PER_WORK: Final = 128  # bytes that pass through a shard in one unit of work
COMMAND_WORK: Final = 16  # the cost of the smallest command, including its reply


def work_of(arguments: int, size: int) -> int:
    """Estimate the cost of handling one command, in units of about a microsecond. `arguments` is its number
    of arguments, and `size` its length in bytes."""
    return COMMAND_WORK + (arguments >> 1) + (size >> 10)


class Waiting(Protocol):
    def take_turn(self) -> None:
        """Resume work that was deferred because the event loop iteration had used up its work budget. The
        implementation must report its cost with `Turns.spend`. Called once for each call of `Turns.wait`."""
        ...


class Turns:
    def __init__(
        self, call_soon: Callable[[Callable[[], None]], None], expect: Callable[[int], None]
    ) -> None:
        """Create the budget that limits the work done for clients in one iteration of the event loop.
        `call_soon` must defer its callback to the next iteration. `expect(size)` announces that `size` bytes
        will be processed at once (node/grace.py)."""
        self.left = TURN_WORK  # work may start only while this is positive
        self.expect = expect
        self._call_soon = call_soon
        self._waiting: deque[Waiting] = deque()
        self._called = False

    def spend(self, work: int) -> None:
        self.left -= work
        if self.left <= 0:
            self._call()

    def wait(self, waiting: Waiting) -> None:
        """Defer work to a later iteration of the event loop. `waiting.take_turn` is called once, when work
        budget is available. Waiters are called in FIFO order."""
        self._waiting.append(waiting)
        self._call()

    def _call(self) -> None:
        # Before the next iteration, the loop reads from all active clients and closes all that have
        # disconnected.
        self.expect((len(self._waiting) * COMMAND_WORK - self.left) * BYTES_PER_WORK)
        if not self._called:
            self._called = True
            self._call_soon(self._next)

    def _next(self) -> None:
        self._called = False
        self.left = TURN_WORK
        for _ in range(len(self._waiting)):
            if self.left <= 0:
                break
            self._waiting.popleft().take_turn()
        if self._waiting:
            self._call()
