"""The core reports slow commands and their clients, for SLOWLOG."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.native.core import NativeCommand, Policy
from azimuth.cluster.types import SLOT_COUNT
from tests.native.stepped_core import SteppedCore

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")
SLOW_US = 700
ROLE = b"*3\r\n$6\r\nmaster\r\n:0\r\n*0\r\n"


def get(key: bytes) -> bytes:
    return b"*2\r\n$3\r\nGET\r\n$%d\r\n%s\r\n" % (len(key), key)


def test_only_slow_commands_are_reported_with_their_clients() -> None:
    core = SteppedCore()
    core.learn(NativeCommand("get", 2))
    core.own(b"\xff" * (SLOT_COUNT // 8))
    core.serve()
    lane = core.take_wanted_lanes()[0].id
    core.attach(lane)
    core.set_policy(Policy(slow_us=SLOW_US))
    one, other = core.adopt(), core.adopt()
    for client in (one, other):
        core.record(client).address = f"host:{client}"
    now_us = 0
    for batch, took_us in (([one], 100), ([other, one], SLOW_US), ([other], SLOW_US - 1)):
        for client in batch:
            core.receive(client, get(b"%d" % client))
        core.turn(now_us)
        now_us += took_us
        core.receive_from_engine(lane, b"$-1\r\n" * len(batch) + ROLE, now_us)
        core.turn(now_us)
        report = [(get(b"%d" % client), b"host:%d" % client, b"") for client in batch]
        is_slow = took_us >= SLOW_US
        assert core.standing().has_slow is is_slow
        assert core.take_slow() == (report if is_slow else [])
        assert not core.standing().broken


def test_commands_behind_the_first_role_of_a_slow_batch_are_reported_too() -> None:
    core = SteppedCore()
    core.learn(NativeCommand("get", 2))
    core.own(b"\xff" * (SLOT_COUNT // 8))
    core.serve()
    lane = core.take_wanted_lanes()[0].id
    core.attach(lane)
    core.set_policy(Policy(slow_us=SLOW_US))
    for number in range(10):  # a ROLE follows the eighth of these reads
        core.receive(core.adopt(), get(b"%d" % number))
    core.turn(0)
    core.receive_from_engine(lane, b"$-1\r\n" * 8 + ROLE + b"$-1\r\n" * 2 + ROLE, SLOW_US)
    core.turn(SLOW_US)
    assert len(core.take_slow()) == 10
