"""The waits with which C keeps the order of arrival, with a scripted engine and without Python's sessions."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.lanes.arrival_order import OUTAGE_US, Release
from tests.native.scripted_front import OK, encode, role

pytestmark = [
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
    pytest.mark.process,
]

ROLE = encode("ROLE")


def test_only_commands_with_the_same_channel_wait_for_python(front):
    subscriber, publisher, other = front.client(), front.client(), front.client()
    front.send(subscriber, "SUBSCRIBE a")
    front.send(publisher, "PUBLISH a m")
    front.send(other, "PUBLISH b m; SET k v")
    assert front.sent(front.shared) == encode("PUBLISH b m; SET k v") + ROLE
    front.answer(front.shared, b":0\r\n" + OK + role())
    assert not front.sent(front.shared)
    front.core.release_others(subscriber)
    front.turn()
    assert front.sent(front.shared) == encode("PUBLISH a m") + ROLE


def test_reads_do_not_wait_for_reads(front):
    front.send(front.client(), "ECHO e; GET k")
    front.send(front.client(), "GET k")
    assert front.sent(front.shared) == encode("GET k") + ROLE


def test_blocking_pop_that_has_waited_is_not_sent_after_its_connection_was_reset(front):
    reader, consumer = front.client(), front.client()
    front.send(reader, "ECHO e; LLEN q")
    front.send(consumer, "BLPOP q 0")
    lane = front.accept_dedicated()
    front.core.reset_connection(consumer)
    front.core.release_others(reader)
    front.turn()
    assert not front.sent(lane)


@pytest.mark.parametrize("end", ["timeout", "close"])
def test_wait_ends_although_python_never_sends_the_command(front, end):
    subscriber = front.client()
    front.send(subscriber, "SUBSCRIBE a")
    front.send(front.client(), "PUBLISH a m")
    assert not front.sent(front.shared)
    if end == "timeout":
        front.now_us += OUTAGE_US
    else:
        front.core.close(subscriber)
    front.turn()
    assert front.sent(front.shared) == encode("PUBLISH a m") + ROLE


def test_write_waits_until_a_later_reply_shows_that_the_engine_has_read_the_blocking_command(front):
    front.send(front.client(), "XREAD BLOCK 0 STREAMS s $")
    front.send(front.client(), "XADD s * f v")
    lane = front.accept_dedicated()
    assert front.sent(lane) == encode("XREAD BLOCK 0 STREAMS s $") + ROLE
    assert front.sent(front.shared) == ROLE
    front.answer(front.shared, role())
    assert front.sent(front.shared) == encode("XADD s * f v") + ROLE


def test_dedicated_lane_does_not_overtake_a_command_that_waits_for_its_batch(front):
    watcher = front.client()
    front.send(watcher, "WATCH a")
    lane = front.accept_dedicated()
    front.answer(lane, OK + role())
    front.send(front.client(), "KEYS *")
    front.sent(lane), front.sent(front.shared)
    front.send(front.client(), "SET k v")
    front.send(watcher, "WATCH k")
    front.answer(front.shared, b"*0\r\n" + role())
    assert (front.sent(front.shared), front.sent(lane)) == (encode("SET k v") + ROLE, b"")
    front.answer(front.shared, OK + role())
    assert front.sent(lane) == encode("WATCH k") + ROLE


def test_write_does_not_overtake_a_read_on_the_bulk_lane(front):
    reads = "MGET " + " ".join(f"{{t}}{number}" for number in range(200))
    front.send(front.client(), reads)
    bulk = front.lanes[-1]
    front.send(front.client(), "SET other v; SET {t}199 v")
    assert (front.sent(bulk), front.sent(front.shared)) == (
        encode(reads) + ROLE,
        encode("SET other v") + ROLE,
    )
    front.answer(front.shared, OK + role())
    assert front.sent(front.shared) == encode("SET {t}199 v") + ROLE


def test_wait_outlasts_a_slow_python_and_delays_no_other_key(front):
    subscriber, reader = front.client(), front.client()
    front.send(subscriber, "SUBSCRIBE a")
    front.send(reader, "ECHO e; GET k")
    front.send(front.client(), "PUBLISH a m")
    front.send(front.client(), "SET k v")
    front.now_us += OUTAGE_US - 1
    front.core.release_others(reader)
    front.turn()
    assert front.sent(front.shared) == encode("SET k v") + ROLE


def test_write_waits_for_every_earlier_reader(front):
    first, second = front.client(), front.client()
    front.send(first, "ECHO e; GET k")
    front.send(second, "ECHO e; GET k")
    front.send(front.client(), "SET k v")
    front.core.release_others(second)
    front.turn()
    assert not front.sent(front.shared)


def test_outage_ends_the_waits_of_all_commands_behind_the_one_that_met_it(front):
    clients = [front.client() for _ in range(3)]
    for client in clients:
        front.send(client, "ECHO e; INCR k")
    assert [bool(front.unread.get(client)) for client in clients] == [True, False, False]
    front.core.release_others(clients[0], 0, Release.OUTAGE)
    front.turn()
    assert all(front.unread.get(client) for client in clients)


def test_later_input_of_a_waiting_client_does_not_delay_its_earlier_input(front):
    blocker, first, second = front.client(), front.client(), front.client()
    front.send(blocker, "ECHO e; INCR a")
    front.send(first, "ECHO e; INCR a")
    front.send(second, "ECHO e; INCR a; INCR b")
    front.send(first, "INCR b")
    front.core.release_others(blocker)
    front.turn()
    assert front.unread[first] == encode("ECHO e; INCR a") and not front.unread.get(second)


def test_command_that_c_has_sent_delays_nobody_while_its_client_waits_for_python(front):
    blocker, first, second = front.client(), front.client(), front.client()
    front.send(blocker, "ECHO e; INCR a")
    front.send(first, "INCR a")
    front.send(second, "INCR a")
    front.send(first, "ECHO e; INCR a")
    front.core.release_others(blocker)
    front.turn()
    assert front.sent(front.shared) == encode("INCR a; INCR a") + ROLE


@pytest.mark.parametrize(("last", "keeps_place"), [("INCR k", False), ("WATCH k", True)])
def test_commands_behind_a_select_that_awaits_replies_keep_their_place_only_to_observe(
    front, last, keeps_place
):
    first, rest = front.client(), f"SELECT 0; {last}"
    front.send(first, f"SELECT 1; INCR k; {rest}")
    front.send(front.client(), "INCR k")
    assert not front.sent(front.shared)
    front.core.release_others(first, len(encode(rest)))
    front.turn()
    assert front.sent(front.shared) == (b"" if keeps_place else encode("INCR k") + ROLE)


def test_select_does_not_wait_but_all_commands_behind_it_do(front):
    blocker, first, second = front.client(), front.client(), front.client()
    front.send(blocker, "ECHO e; INCR k")
    front.send(first, "SELECT 1; INCR k")
    front.send(second, "SELECT 1; INCR other; SELECT 0; INCR k")
    assert (front.unread[first], front.unread[second]) == (encode("SELECT 1"), encode("SELECT 1; INCR other"))


@pytest.mark.parametrize("has_polled", [True, False])
def test_tracking_client_writes_directly_behind_another_once_the_engine_has_polled_its_lane(
    front, has_polled
):
    clients = front.client(), front.client()
    lanes = [front.core.adopt_lane(client, -1, 77) for client in clients]
    for number in (1, 0) if has_polled else (0, 1):
        front.send(clients[number], "GET a")
        front.answer(lanes[number], b"$-1\r\n" + role())
        front.sent(lanes[number])
    for client in clients:
        front.send(client, "INCR k")
    assert [bool(front.sent(lane)) for lane in lanes] == [True, has_polled]


@pytest.mark.parametrize("obstacle", ["", "busy lane", "unpolled lane", "subscription"])
def test_clients_in_python_with_quiet_lanes_need_no_round_trip_between_them(front, obstacle):
    first, second = clients = front.client(), front.client()
    for client in clients:
        front.send(client, "ECHO e")
        front.core.set_lane_idle(client, True)
    front.send(front.client(), "GET a")
    front.answer(front.shared, b"$-1\r\n" + role())
    if obstacle.endswith("lane"):
        front.core.set_lane_idle(second, obstacle == "unpolled lane")
    for client in clients:
        subscribes = client == second and obstacle == "subscription"
        front.core.add_input(client, encode("INCR k; SUBSCRIBE c" if subscribes else "INCR k"))
        front.core.read_on(client)
        front.turn()
    assert b"INCR" not in front.unread[second]
    front.core.release_others(first, 0, Release.WRITTEN)
    front.turn()
    assert (b"INCR" in front.unread[second]) == (not obstacle)


def test_tracking_clients_of_one_key_do_not_need_a_turn_each(front, monkeypatch):
    clients, turns, pass_news = [front.client() for _ in range(40)], [], front.core.pass_news
    lanes = [front.core.adopt_lane(client, -1, 77) for client in clients]
    for client, lane in reversed(list(zip(clients, lanes, strict=True))):
        front.send(client, "GET a")
        front.answer(lane, b"$-1\r\n" + role())
        front.sent(lane)
    for client in clients:
        front.core.receive(client, encode("INCR k"))
    monkeypatch.setattr(front.core, "pass_news", lambda: turns.append(pass_news()))
    front.turn()
    assert all(front.sent(lane) for lane in lanes)
    assert len(turns) < 10
