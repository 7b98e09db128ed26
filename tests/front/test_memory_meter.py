"""Large replies on a Python lane are charged to their client, or discarded if it has gone."""

import random
from types import SimpleNamespace

import pytest

from azimuth.cluster.front.clients.memory_meter import DISCARDED, FlowControl, MemoryMeter
from azimuth.cluster.front.lanes.lane import UNREAD_PIECES_MAX, ClientLane
from azimuth.cluster.front.protocol.resp import encode_bulk

ELEMENT = encode_bulk(bytes(50_000))
LARGE_REPLY = b"*40\r\n" + ELEMENT * 40


class Receiver:
    def __init__(self) -> None:
        self.memory = MemoryMeter(lambda: None, FlowControl())
        self.replies = []

    def deliver(self, data: bytes, count: int) -> None:
        self.replies.append(bytes(data))


class Connection:
    is_reading = True

    def write(self, data: bytes) -> None: ...
    def close(self) -> None: ...
    def set_reading(self, is_reading: bool) -> None:
        self.is_reading = is_reading


def open_lane(connection: Connection, scheduled: list, *receivers: Receiver) -> ClientLane:
    lane = ClientLane(
        engine=SimpleNamespace(open_lane=lambda *callbacks: connection),
        protocol=2,
        gate=None,
        on_boundary=pytest.fail,
        on_lost=pytest.fail,
        call_soon=scheduled.append,
    )
    for receiver in receivers:
        lane.submit(receiver, b"command")
    lane.flush()
    return lane


@pytest.mark.parametrize("seed", range(4))
def test_reply_is_charged_until_its_client_has_gone_and_is_then_discarded(seed: int) -> None:
    gone, other, rng = Receiver(), Receiver(), random.Random(seed)
    lane = open_lane(Connection(), [], gone, other)
    lane.on_data(LARGE_REPLY[:30_000])
    assert gone.memory.reply_bytes == 30_000
    gone.memory.is_closed = True
    rest = LARGE_REPLY[30_000:] + ELEMENT
    while rest:
        size = rng.randint(1, 30_000)
        lane.on_data(rest[:size])
        rest = rest[size:]
        assert lane._splitter.buffered <= len(ELEMENT)
    assert (gone.replies, other.replies) == ([DISCARDED], [ELEMENT])
    assert other.memory.reply_bytes == len(ELEMENT)


def test_lane_pauses_reading_until_it_has_parsed_its_backlog() -> None:
    connection, scheduled, client = Connection(), [], Receiver()
    lane = open_lane(connection, scheduled, *[client] * UNREAD_PIECES_MAX)
    for _ in range(UNREAD_PIECES_MAX):
        assert connection.is_reading
        lane.on_data(ELEMENT)
    assert not connection.is_reading
    while scheduled:
        scheduled.pop(0)()
    assert connection.is_reading and len(client.replies) == UNREAD_PIECES_MAX


def test_lane_stops_reading_in_a_large_reply_while_the_budget_is_full() -> None:
    connection, scheduled, receiver = Connection(), [], Receiver()
    lane, flow = open_lane(connection, scheduled, receiver), receiver.memory.flow
    lane.on_data(LARGE_REPLY[:20_000])
    flow.is_full = True
    lane.on_data(LARGE_REPLY[20_000:])
    while scheduled:
        scheduled.pop(0)()
    assert not connection.is_reading and receiver.memory.reply_bytes == 20_000
    flow.is_full = False
    flow.paused_lanes.pop()()
    while scheduled:
        scheduled.pop(0)()
    assert connection.is_reading and receiver.replies == [LARGE_REPLY]
