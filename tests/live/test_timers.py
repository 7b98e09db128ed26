"""A callback that blocks delays only those that need the same resources."""

import threading

import pytest

from azimuth.cluster.live.clients.oplog import now_us
from azimuth.cluster.live.timers import ConcurrentTimers
from tests.support.waiting import DEADLINE_S, wait_until


@pytest.fixture
def timers():
    made = ConcurrentTimers()
    yield made
    assert made.close(DEADLINE_S)


def run_until(timers, condition):
    wait_until(lambda: timers.run_until(now_us() + 10_000) or condition(), "the callbacks have run")


def add(timers, log, name, resources, release=None):
    def callback():
        timers.reserve(resources)
        with timers.blocking():
            assert release is None or release.wait(DEADLINE_S)
        log.append(name)

    timers.after(0, callback)


def test_blocked_callback_delays_only_later_ones_on_its_resources_and_they_keep_their_order(timers):
    log, release = [], threading.Event()
    add(timers, log, "start a", ["a"], release)
    add(timers, log, "kill a and b", ["a", "b"])
    add(timers, log, "start b", ["b"])
    add(timers, log, "kill c", ["c"])
    run_until(timers, lambda: log)
    assert log == ["kill c"]
    release.set()
    run_until(timers, lambda: len(log) == 4)
    assert log[1:] == ["start a", "kill a and b", "start b"]


def test_close_cancels_the_callbacks_that_wait(timers):
    log, release = [], threading.Event()
    add(timers, log, "start", ["a"], release)
    add(timers, log, "kill", ["a"])
    add(timers, log, "other", [])
    run_until(timers, lambda: log)
    assert not timers.close(0)
    release.set()
    assert timers.close(DEADLINE_S)
    assert log == ["other", "start"]


def test_exception_of_a_callback_reaches_the_caller(timers):
    timers.after(0, lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        run_until(timers, timers.check)
