"""The core reports slow commands and their clients, for SLOWLOG."""

import struct

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.engine.native_path import IS_COMMON
from azimuth.cluster.types import SLOT_COUNT

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")
SLOW_US = 700
ROLE = b"*3\r\n$6\r\nmaster\r\n:0\r\n*0\r\n"


def get(key: bytes) -> bytes:
    return b"*2\r\n$3\r\nGET\r\n$%d\r\n%s\r\n" % (len(key), key)


def test_only_slow_commands_are_reported_with_their_clients() -> None:
    core = native.make_core()
    core.learn(b"get", 2, 1, 1, 1, IS_COMMON)
    core.own(b"\xff" * (SLOT_COUNT // 8))
    core.serve()
    core.note_slow_from(SLOW_US)
    one, other = core.adopt(), core.adopt()
    core.introduce(one, b"*1\r\n$5\r\nHELLO\r\n")
    core.introduce(other, b"*2\r\n$5\r\nHELLO\r\n$1\r\n2\r\n")
    now_us = 0
    for batch, took_us in (([one], 100), ([other, one], SLOW_US), ([other], SLOW_US - 1)):
        for client in batch:
            core.receive(client, get(b"%d" % client))
        core.turn(now_us)
        now_us += took_us
        core.receive_from_engine(b"*0\r\n$-1\r\n" * len(batch) + ROLE, now_us)
        core.turn(now_us)
        report = b"".join(
            struct.pack("=QQ", client, len(get(b"%d" % client))) + get(b"%d" % client) for client in batch
        )
        is_slow = took_us >= SLOW_US
        assert core.standing()[6] is is_slow
        assert core.take_slow() == (report if is_slow else b"")
        assert not core.standing()[5], "broken"
