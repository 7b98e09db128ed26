"""How much is done for clients before the event loop goes round.

Everything of a node runs on one loop: a client's million elements, and the heartbeat without which its shard
elects another primary. So work for clients is counted, in units of about a microsecond of plain Python, by
bytes and elements: one command can be as much as a thousand others. When `TURN_WORK` is done, whatever is
left waits until the loop has gone round once, and so until all that came from peers, from the disk and from
the clock has been looked at.

Rounds of the loop are not counted. While little is to do, one command in some hundred waits for an empty
one, which costs nothing.

Work that cannot be divided may go beyond what is left. If it is large, `expect` announces it before.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

TURN_WORK: Final = 5_000
LARGE_BYTES: Final = 2 << 20  # less than that needs no `expect`
BYTES_A_WORK: Final = 128  # that take as long to get through a shard
COMMAND_WORK: Final = 16  # of the smallest command, its reply included


def work_of(arguments: int, size: int) -> int:
    """Of one command with so many arguments and bytes."""
    return COMMAND_WORK + (arguments >> 1) + (size >> 10)


class Waiting(Protocol):
    def take_turn(self) -> None:
        """Go on, and say with `Turns.spend` how much was done. To be called again if `wait` is."""
        ...


class Turns:
    def __init__(self, call_soon: Callable[[Callable[[], None]], None]) -> None:
        """`call_soon`: when the loop has gone round."""
        self.left = TURN_WORK  # nothing may begin unless it is positive
        self.expect: Callable[[int], None] = lambda size: None  # as in node/grace.py
        self._call_soon = call_soon
        self._waiting: deque[Waiting] = deque()
        self._called = False

    def spend(self, work: int) -> None:
        self.left -= work
        if self.left <= 0:
            self._call()

    def wait(self, waiting: Waiting) -> None:
        """In the order of these calls, each once a call."""
        self._waiting.append(waiting)
        self._call()

    def _call(self) -> None:
        # The loop reads all clients that speak, and closes all that leave, before it goes round.
        self.expect((len(self._waiting) * COMMAND_WORK - self.left) * BYTES_A_WORK)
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
