"""The work that a router and its nodes do for a request grows no faster than the request."""

import cProfile
import pstats
from typing import NamedTuple

import hiredis
import pytest

from azimuth.cluster.router.host import CrossSlotMode
from tests.router.router_world import WorldRouter, unreplicated_world
from tests.support.node_world import text_code

pytestmark = pytest.mark.nightly

COUNT, FACTOR = 300, 5
VALUE = "x" * 100
MODEL = "cluster/sim/model/"  # the work of the simulated engine is not counted


def names(count, tag=""):
    return [f"{tag}key{number}" for number in range(count)]


def writes(count, tag=""):
    return [("SET", name, VALUE) for name in names(count, tag)]


def pairs(count):
    return [word for name in names(count) for word in (name, VALUE)]


# Each function returns the commands, and the number of their replies.
REQUESTS = {
    "MSET": lambda count: ([("MSET", *pairs(count))], 1),
    "MGET": lambda count: ([("MGET", *names(count))], 1),
    "DEL": lambda count: ([("DEL", *names(count))], 1),
    "EXISTS": lambda count: ([("EXISTS", *names(count))], 1),
    "KEYS": lambda count: ([("MSET", *pairs(count)), ("KEYS", "*")], 2),
    "SUBSCRIBE": lambda count: ([("SUBSCRIBE", name) for name in names(count)], count),
    "transaction": lambda count: ([("MULTI",), *writes(count, "{a}"), ("EXEC",)], count + 2),
    "transaction with a script": lambda count: (
        [("MULTI",), *writes(count, "{a}"), ("EVAL", "return 1", 1, "{a}"), ("EXEC",)],
        count + 3,
    ),
}


class Work(NamedTuple):
    calls: int
    moved_bytes: int  # at most; hiredis may move all its buffered input after each value


def count_work(name, count, monkeypatch):
    """Return the work for one of REQUESTS, as the first request of a connection."""
    world, moved_bytes = unreplicated_world(), 0
    client = WorldRouter(world, cross_slot=CrossSlotMode.SPLIT).client()
    commands, replies = REQUESTS[name](count)

    class CountingReader(hiredis.Reader):
        def gets(self):
            nonlocal moved_bytes
            moved_bytes += self.len()
            return super().gets()

    with monkeypatch.context() as patch, cProfile.Profile() as profile:
        patch.setattr(hiredis, "Reader", CountingReader)
        client.send_all(*commands)
        world.run_until(lambda: len(client.replies) == replies)
    assert not any(map(text_code, client.replies))
    functions = pstats.Stats(profile).stats.items()
    return Work(sum(calls for (path, *_), (calls, *_) in functions if MODEL not in path), moved_bytes)


@pytest.mark.parametrize("name", REQUESTS)
def test_work_grows_in_proportion_to_the_request(name, monkeypatch):
    small, large = (count_work(name, count, monkeypatch) for count in (COUNT, FACTOR * COUNT))
    assert large.calls <= 1.2 * FACTOR * small.calls
    assert large.moved_bytes <= 1.5 * FACTOR * small.moved_bytes
