"""C runs the commands of a client with CLIENT TRACKING on the lane that Python has given it."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.native.core import CachedReply, LostReplies
from tests.native.scripted_front import OK, QUEUED, ScriptedFront, encode, role

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]

VALUE = b"$1\r\n>\r\n"
BUSY = b"-BUSY Valkey is busy running a script.\r\n"
LOST = LostReplies(b"-INDOUBT\r\n", b"-TRYAGAIN\r\n")


def invalidation(key: bytes) -> bytes:
    return b">2\r\n$10\r\ninvalidate\r\n*1\r\n$%d\r\n%b\r\n" % (len(key), key)


def tracking_client(table):
    """Return a front, a client of it, and the lane with that client's tracking."""
    front = ScriptedFront(table)
    client = front.client()
    return front, client, front.core.adopt_lane(client, -1, 77)


def test_invalidation_for_an_idle_client_waits_for_the_commit(table):
    front, client, lane = tracking_client(table)
    front.answer(lane, invalidation(b"a"))
    assert front.sent(lane) == encode("ROLE")
    front.answer(lane, role(30) + invalidation(b"b"))
    assert (front.sent(lane), front.replies(client)) == (encode("ROLE"), b"")
    front.answer(lane, role(60))
    front.commit(30)
    assert front.replies(client) == invalidation(b"a")
    front.commit(60)
    assert front.replies(client) == invalidation(b"b")


@pytest.mark.parametrize("command", ["", "GET b"])
def test_invalidation_waits_for_an_offset_if_a_busy_engine_refuses_role(table, command):
    front, client, lane = tracking_client(table)
    refusal = BUSY if command else b""
    if command:
        front.send(client, command)
    front.answer(lane, invalidation(b"a"))
    front.answer(lane, refusal + BUSY)
    assert front.replies(client) == b""
    front.core.retry_role()
    front.turn()
    front.answer(lane, role(30))
    assert front.replies(client) == b""
    front.commit(30)
    assert front.replies(client) == invalidation(b"a") + refusal


@pytest.mark.parametrize("piece_bytes", [1, 7, 50, 100_000])
def test_invalidations_and_replies_keep_the_engines_order_however_they_are_split(table, piece_bytes):
    front, client, lane = tracking_client(table)
    front.send(client, "GET a; GET a; MULTI; SET a 1; EXEC")
    assert front.sent(lane) == encode("GET a; GET a; ROLE; MULTI; SET a 1; EXEC; ROLE")
    assert front.sent(front.shared) == b""
    first, second, third = (
        invalidation(b"a"),
        invalidation(b"b" * min(9 * piece_bytes, 20_000)),
        invalidation(b"c"),
    )
    data = VALUE + first + second + VALUE + role(30) + OK + QUEUED + b"*1\r\n" + OK + third + role(60)
    for at in range(0, len(data), piece_bytes):
        front.answer(lane, data[at : at + piece_bytes])
    assert front.replies(client) == b""
    front.commit(60)
    assert front.replies(client) == VALUE + first + second + VALUE + OK + QUEUED + b"*1\r\n" + OK + third


def test_read_of_a_clean_key_does_not_overtake_an_invalidation(table):
    front, client, lane = tracking_client(table)
    effect = encode("SET a 1")
    front.core.effects(effect)
    front.send(client, "GET b")
    front.answer(lane, invalidation(b"a") + VALUE + role(len(effect)))
    assert front.replies(client) == b""
    front.commit(len(effect))
    assert front.replies(client) == invalidation(b"a") + VALUE


@pytest.mark.parametrize("command", ["PING", "BLPOP q 0", "CLIENT CACHING yes"])
def test_lane_returns_to_python_with_the_invalidations_that_were_not_sent(table, command):
    front, client, lane = tracking_client(table)
    front.core.cache_reply(CachedReply("ping", b"", encode("PING"), b"+PONG\r\n"))
    front.answer(lane, invalidation(b"a"))
    front.answer(lane, role(30) + invalidation(b"b") + invalidation(b"c")[:9])
    front.send(client, command)
    assert (front.replies(client), front.unread[client]) == (b"", encode(command))
    state = front.core.take_state(client)
    assert (state.lane, state.engine_client, state.unanswered) == (lane, 77, 1)
    assert state.unread == invalidation(b"a") + invalidation(b"b") + invalidation(b"c")[:9]
    assert front.core.take_settings_lost() == []


@pytest.mark.parametrize("loses_all", [False, True])
def test_lost_lane_is_reported_and_no_command_runs_without_tracking(table, loses_all):
    front, client, lane = tracking_client(table)
    if loses_all:
        front.core.lose(LOST)
        front.core.serve()
    else:
        front.core.lose_lane(lane, LOST)
    assert front.core.take_settings_lost() == [client]
    front.send(client, "GET a")
    assert front.unread[client] == encode("GET a")


def test_lane_that_fails_during_a_handoff_is_reported_as_lost(table):
    front, client, lane = tracking_client(table)
    front.send(client, "ECHO a")
    front.core.fail_lane(lane)
    assert (front.core.take_state(client).lane, front.core.take_settings_lost()) == (0, [client])


def test_lane_stays_open_while_its_client_is_idle(table):
    front, client, lane = tracking_client(table)
    front.core.close_idle_lanes(at_once=True)
    front.turn()
    assert lane not in front.closed
    front.core.close(client)
    front.turn()
    assert lane in front.closed and front.core.take_settings_lost() == []
