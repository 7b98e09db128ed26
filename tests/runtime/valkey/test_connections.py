"""Connections between a node and its engine."""

import asyncio
import socket

import pytest

from azimuth.cluster.runtime.valkey.connections import LaneLink

pytestmark = pytest.mark.process


async def test_the_engine_sees_the_end_of_a_lane_in_the_same_turn():
    ours, engine = socket.socketpair()
    lane = LaneLink(lambda data: None, lambda: None, {})
    await asyncio.get_running_loop().create_connection(lambda: lane, sock=ours)
    with engine:
        lane.close()
        assert engine.recv(1, socket.MSG_DONTWAIT) == b""
