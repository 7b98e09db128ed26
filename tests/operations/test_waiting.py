"""The waiter and its deadline."""

import pytest

from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.operations.waiting import NO_TIMEOUT, Deadline, Waiter
from tests.support.sleep_clock import SleepClock


def test_timeout_names_the_goal_the_last_observation_and_the_advice():
    clock, reports = SleepClock(), []
    waiter = Waiter(
        30, poll_s=10, error=ConfigError, advice="start it", on_progress=reports.append, clock=clock
    )
    with pytest.raises(ConfigError) as raised:
        while True:
            waiter.sleep_or_raise("a primary", f"term {clock.now:.0f}")
    assert str(raised.value) == "timed out after 30 s waiting for a primary (term 30): start it"
    assert reports == ["waiting for a primary"] * 3


def test_condition_that_holds_succeeds_without_any_time():
    clock = SleepClock()
    Waiter(0, clock=clock).until(lambda: True, "nothing")
    assert clock.now == 0
    with pytest.raises(AzimuthError, match=r"^timed out after 0 s waiting for the lock$"):
        Waiter(0, clock=clock).until(lambda: False, "the lock")


def test_last_poll_is_at_the_deadline():
    clock = SleepClock()
    assert [clock.now for _ in Waiter(5, poll_s=2, clock=clock).polls()] == [0, 2, 4, 5]
    Waiter(5, poll_s=2, clock=clock).until(lambda: clock.now == 10, "the last moment")


def test_slow_poll_is_not_repeated_after_the_deadline():
    clock = SleepClock()
    assert len([clock.sleep(60) for _ in Waiter(5, clock=clock).polls()]) == 1


def test_wait_without_timeout_keeps_polling():
    clock = SleepClock()
    Waiter(NO_TIMEOUT, poll_s=1e6, clock=clock).until(lambda: clock.now > 1e8, "the operator")


def test_progress_extends_the_wait_and_the_timeout_says_that_it_stopped():
    clock = SleepClock()
    waiter = Waiter(15, poll_s=5, clock=clock)
    with pytest.raises(AzimuthError, match="after 15 s without progress, waiting for the copy"):
        while True:
            waiter.deadline.extend_if_advanced(min(clock.now, 100))
            waiter.sleep_or_raise("the copy")
    assert clock.now == 115


def test_work_that_starts_over_does_not_extend_the_deadline():
    clock = SleepClock()
    deadline, passed = Deadline(15, clock), []
    for position in (10, 20, 30, 5, 25):
        clock.sleep(10)
        deadline.extend_if_advanced(position, "first node")
        passed.append(deadline.has_passed)
    assert passed == [False, False, False, False, True]
    deadline.extend_if_advanced(1, "second node")
    assert not deadline.has_passed
