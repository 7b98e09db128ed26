"""Limits the work that is done for clients in one iteration of the event loop.

A node runs everything on one loop: a client's million elements, and the heartbeat without which its shard
elects another primary. So work for clients is counted from bytes and elements, in units of about a
microsecond of pure Python; one command can cost as much as a thousand others. Once `TURN_WORK` is spent, the
remaining work waits for one loop iteration, in which input from peers, the disk and timers is handled.

The budget is refilled only when it is spent or work is waiting, not on each iteration. Under light load one
command in a few hundred waits for an empty iteration, which costs nothing.

Work that cannot be divided may exceed the remaining budget. If it is large, `expect` announces it first.

Work for each of many clients has no predictable cost, so `run_gradually` limits it by the clock. That also
keeps the turns short in a process that gets only a part of a core. If clients must not see such work half
done, `Turns.run_exclusively` also holds their commands until its end.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final, Protocol

from azimuth.cluster.front.clients.timers import Timers
from azimuth.cluster.types import Subscribers

HOLDS_SHARED_STATE = True

TURN_WORK: Final = 5_000
SLICE_US: Final = 2_000  # of one `run_gradually` in one iteration
BATCH_ITEMS_MIN: Final = 4  # so that new clients, which come first in a batch, leave room for others
LARGE_BYTES: Final = 2 << 20  # smaller work needs no `expect`
BYTES_PER_WORK: Final = 128  # bytes that pass through a shard in one unit of work
COMMAND_WORK: Final = 16  # the cost of the smallest command, including its reply


def work_of(arguments: int, size: int) -> int:
    """Estimate the cost of handling one command, in units of about a microsecond. `arguments` is its number
    of arguments, and `size` its length in bytes."""
    return COMMAND_WORK + (arguments >> 1) + (size >> 10)


def run_gradually[Item](timers: Timers, items: Iterable[Item], action: Callable[[Item], object]) -> None:
    """Call `action` with each of `items`: now for `SLICE_US`, and with the rest in later iterations of the
    event loop. `items` must therefore be a copy, or a generator that tolerates changes."""
    rest, end_us = iter(items), timers.now_us() + SLICE_US
    for item in rest:
        action(item)
        if timers.now_us() >= end_us:
            timers.call_later(0, partial(run_gradually, timers, rest, action))
            return


class RecurringPass:
    """A pass over many clients that is due again and again. A busy process skips a pass while the last one
    runs, so that passes do not pile up."""

    def __init__(self, timers: Timers) -> None:
        self._timers = timers
        self._is_running = False

    def maybe_start[Item](self, find: Callable[[], Iterable[Item]], action: Callable[[Item], object]) -> None:
        """Do what `run_gradually` does with the items of `find()`, unless the last pass is still running."""
        if not self._is_running:
            self._is_running = True
            run_gradually(self._timers, self._until_end(find()), action)

    def _until_end[Item](self, items: Iterable[Item]) -> Iterator[Item]:
        yield from items
        self._is_running = False


class BatchSize:
    """The limit on the items that are taken for one iteration of the event loop, if a taken item cannot wait
    for the next. It follows the time that the last batch has needed."""

    def __init__(self) -> None:
        self.count_max = TURN_WORK

    def record(self, count: int, elapsed_us: int) -> None:
        if count:
            self.count_max = max(BATCH_ITEMS_MIN, count * TURN_WORK // max(1, elapsed_us))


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
        self._waiting_last: deque[Waiting] = deque()
        self._called = self._serves_last = False
        self._exclusive_passes = 0
        self.on_hold_changed = Subscribers[[]]()

    @property
    def holds_commands(self) -> bool:
        """Whether `run_exclusively` has work left. The native path must then run no command either."""
        return self._exclusive_passes > 0

    def run_exclusively(self, now_us: Callable[[], int], steps: Iterable[Callable[[], object]]) -> None:
        """Call `steps` now for `SLICE_US`, and the rest in later iterations of the event loop. No client's
        command starts in between, but peers, the disk and timers are served."""
        rest = deque(steps)

        def run_slice() -> None:
            end_us = now_us() + SLICE_US
            while rest:
                rest.popleft()()
                if now_us() >= end_us:
                    return

        def resume() -> None:
            run_slice()
            if rest:
                self._call_soon(resume)
            else:
                self._exclusive_passes -= 1
                self.on_hold_changed.notify()
                self._call()

        run_slice()
        if rest:
            self._exclusive_passes, self.left = self._exclusive_passes + 1, 0
            self.on_hold_changed.notify()
            self._call_soon(resume)

    def spend(self, work: int) -> None:
        self.left -= work
        if self.left <= 0:
            self._call()

    def correct(self, left_before: int, elapsed_us: int) -> None:
        """Spend the rest of the `elapsed_us` that some work has taken, if its estimate was too low. A login
        or a new connection costs as much as many commands, and a throttled process is slow at everything."""
        if (missing := min(elapsed_us, TURN_WORK) - (left_before - self.left)) > 0:
            self.spend(missing)

    def wait(self, waiting: Waiting) -> None:
        """Defer work to a later iteration of the event loop. `waiting.take_turn` is called once, when work
        budget is available. Waiters are called in FIFO order."""
        self._waiting.append(waiting)
        self._call()

    def maybe_wait_last(self, waiting: Waiting) -> bool:
        """Defer costly work behind all other waiters, also later ones, and return True. Returns False if
        nobody waits, or if it is the caller's turn. Each iteration serves at least one such waiter."""
        if must_wait := bool(self._waiting or self._waiting_last) and not self._serves_last:
            self._waiting_last.append(waiting)
            self._call()
        return must_wait

    def _call(self) -> None:
        # Before the next iteration, the loop reads from all active clients and closes all that have
        # disconnected.
        self.expect((len(self._waiting) * COMMAND_WORK - self.left) * BYTES_PER_WORK)
        if not self._called:
            self._called = True
            self._call_soon(self._next)

    def _next(self) -> None:
        self._called = False
        if self.holds_commands:
            return
        self.left = TURN_WORK
        self._serve(self._waiting)
        if self._waiting_last and not self.holds_commands:
            self.left, self._serves_last = max(self.left, 1), True
            self._serve(self._waiting_last)
            self._serves_last = False
        if self._waiting or self._waiting_last:
            self._call()

    def _serve(self, queue: deque[Waiting]) -> None:
        for _ in range(len(queue)):
            if self.left <= 0:
                break
            queue.popleft().take_turn()
