"""Work for many clients is spread over iterations of the event loop, by the time that it takes."""

from collections import deque

from azimuth.cluster.front.clients.wait_queue import HeldClients
from azimuth.cluster.front.clients.work_budget import SLICE_US, TURN_WORK, RecurringPass, Turns, run_gradually

PER_TURN = 4


class Loop:
    """A clock and timers. Each call of `work` takes a part of a slice."""

    def __init__(self) -> None:
        self.time_us, self.done, self._due = 0, [], deque()

    def now_us(self) -> int:
        return self.time_us

    def call_later(self, delay_us, callback) -> None:
        self._due.append(callback)

    def work(self, item) -> None:
        self.time_us += SLICE_US // PER_TURN
        self.done.append(item)

    def finish(self) -> int:
        """Run all iterations, and return the most items that one has handled."""
        most = 0
        while self._due:
            before = len(self.done)
            for _ in range(len(self._due)):
                self._due.popleft()()
            most = max(most, len(self.done) - before)
        return most


class Held:
    def __init__(self, loop: Loop, number: int, until_us: int = 1 << 60) -> None:
        self.retry = lambda: loop.work(number)
        self.wait_is_over = lambda now_us: now_us >= until_us


def test_items_are_handled_in_order_and_a_slice_at_a_time():
    loop = Loop()
    run_gradually(loop, range(50), loop.work)
    assert len(loop.done) == loop.finish() == PER_TURN and loop.done == list(range(50))


def test_recurring_pass_is_skipped_while_the_last_one_runs():
    loop = Loop()
    sweep = RecurringPass(loop)
    for _ in range(2):
        sweep.maybe_start(lambda: range(10), loop.work)
        sweep.maybe_start(lambda: range(10, 20), loop.work)
        loop.finish()
    assert loop.done == [*range(10)] * 2


def test_held_clients_are_retried_once_each_even_if_the_conditions_change_again():
    loop, conditions = Loop(), [0]
    held = HeldClients(loop, lambda: conditions[0])
    for number in range(50):
        held.add(Held(loop, number))
    for conditions[0] in (1, 2):
        held.retry_due(0, may_time_out=False)
    assert held and len(loop.done) == 2 * PER_TURN
    assert loop.finish() == PER_TURN and loop.done == list(range(50)) and not held


def test_change_of_the_conditions_during_a_pass_for_timeouts_reaches_all_clients():
    loop, conditions = Loop(), [0]
    held = HeldClients(loop, lambda: conditions[0])
    for number in range(50):
        held.add(Held(loop, number, until_us=0 if number < 20 else 1 << 60))
    held.retry_due(0, may_time_out=True)
    conditions[0] = 1
    held.add(Held(loop, 50))
    loop.finish()
    assert loop.done == list(range(20))
    held.retry_due(0, may_time_out=True)
    loop.finish()
    assert sorted(loop.done) == list(range(51))


def test_work_that_takes_longer_than_its_estimate_uses_up_the_turn():
    turns = Turns(lambda callback: None, lambda size: None)
    turns.spend(100)
    turns.correct(TURN_WORK, 50)
    assert turns.left == TURN_WORK - 100
    turns.correct(TURN_WORK, 1_000_000)
    assert turns.left == 0


def test_costly_work_waits_behind_later_work_but_is_not_starved():
    loop, served = Loop(), []
    turns = Turns(lambda callback: loop.call_later(0, callback), expect=lambda size: None)

    class Waiter:
        def __init__(self, name: str) -> None:
            self.name = name

        def take_turn(self) -> None:
            if self.name.startswith("cheap") or not turns.maybe_wait_last(self):
                served.append(self.name)
                turns.spend(TURN_WORK)

    assert not turns.maybe_wait_last(Waiter("alone"))
    turns.wait(Waiter("cheap 1"))
    assert turns.maybe_wait_last(Waiter("costly 1")) and turns.maybe_wait_last(Waiter("costly 2"))
    turns.wait(Waiter("cheap 2"))
    turns.wait(Waiter("cheap 3"))
    loop.finish()
    assert served == ["cheap 1", "costly 1", "cheap 2", "costly 2", "cheap 3"]
