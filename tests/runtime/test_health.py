"""Test when a node reports that its engine is in a crash loop."""

from types import SimpleNamespace

from azimuth.cluster.runtime.health import STABLE_US, CrashLoop
from azimuth.cluster.shard.replica_host import Serving


def test_deaths_during_long_rebuilds_add_up_and_are_forgotten_once_the_engine_is_stable():
    engine = SimpleNamespace(deaths=0, last_death="was killed by SIGKILL")
    loop, now_us = CrashLoop(engine), 0
    for _ in range(3):
        assert loop.problem() == ""
        engine.deaths += 1
        for _ in range(3):
            now_us += STABLE_US
            loop.update(Serving.REBUILDING, now_us)
    loop.update(Serving.REPLICA, now_us + STABLE_US - 1)
    assert loop.problem() == "its engine keeps crashing (3 times; the last one was killed by SIGKILL)"
    loop.update(Serving.REPLICA, now_us + STABLE_US)
    assert loop.problem() == ""


def test_deaths_with_stable_service_between_them_are_no_crash_loop():
    engine = SimpleNamespace(deaths=0, last_death="")
    loop = CrashLoop(engine)
    for round_ in range(5):
        engine.deaths += 1
        loop.update(Serving.REPLICA, 2 * round_ * STABLE_US)
        assert loop.problem() == ""
        loop.update(Serving.REPLICA, (2 * round_ + 1) * STABLE_US)
