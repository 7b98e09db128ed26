"""A follower of a plain cluster forwards data commands in C, and keeps the rules for a change of leader."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.session.pipeline import Stall
from tests.native.native_world import NativePlainWorld, fallbacks, pipeline, replies
from tests.support.node_world import Client, Member, connection_of, text_code

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]

SECOND = 1_000_000


@pytest.fixture
def world() -> NativePlainWorld:
    return NativePlainWorld()


@pytest.fixture
def leader(world) -> Member:
    return world.primary()


@pytest.fixture
def follower(world) -> Member:
    return world.followers()[0]


def connect(world, member: Member, *first: str) -> Client:
    """Return a client whose connection to the leader is open, so that its next commands stay in C."""
    client = world.client(member)
    for command in (*first, "GET nothing"):
        client.call(*command.split())
    return client


@pytest.fixture
def client(world, follower) -> Client:
    return connect(world, follower)


def lose_connection(world, leader: Member) -> None:
    """Close the leader's side of every forwarded connection, and lose the replies that it has not sent."""
    for session in list(leader.node.clients.sessions.values()):
        if session.farewell:
            session.output.abort()
            leader.node.clients.close_session(session)


def test_data_commands_stay_in_c(world, follower) -> None:
    client = connect(world, follower, "SELECT 3")
    before = fallbacks(follower)
    pipeline(
        client,
        "MSET a 1 b 2",
        "WATCH a",
        "GET a",
        "MULTI",
        "INCR a",
        "INCR b",
        "EXEC",
        "RPUSH q x",
        "BLPOP q 1",
    )
    assert replies(client, 9) == [b"OK", b"OK", b"1", b"OK", b"QUEUED", b"QUEUED", [2, 3], 1, [b"q", b"x"]]
    assert fallbacks(follower) == before
    assert connect(world, follower).call("GET", "a") is None, "database 0 is unchanged"


def test_leader_has_one_session_for_both_paths(world, leader, client) -> None:
    client.call("SET", "k", "v")
    client.call("CONFIG", "GET", "port")
    client.call("GET", "k")
    assert [session.id for session in leader.node.clients.sessions.values()] == [client.session.id]


@pytest.mark.parametrize("is_changed", [False, True])
def test_watch_survives_a_command_that_python_handles(world, leader, client, is_changed) -> None:
    client.call("WATCH", "k")
    client.call("PING")
    if is_changed:
        world.client(leader).call("SET", "k", "other")
    pipeline(client, "MULTI", "INCR n", "EXEC")
    assert replies(client, 3)[2] == (None if is_changed else [1])


def test_exec_fails_if_the_connection_with_the_watch_was_lost(world, leader, client) -> None:
    client.call("WATCH", "k")
    lose_connection(world, leader)
    world.run(SECOND)
    world.client(leader).call("SET", "k", "other")
    client.call("GET", "k")
    pipeline(client, "MULTI", "INCR n", "EXEC")
    assert replies(client, 3)[2] is None


def test_reads_are_retried_in_order_at_the_next_leader(world, leader, client) -> None:
    client.call("MSET", "a", 1, "b", 2, "c", 3)
    world.crash(leader.id)
    pipeline(client, "GET a", "GET b", "PING", "GET c")
    assert replies(client, 4) == [b"1", b"2", b"PONG", b"3"]


def test_read_only_transaction_is_retried_whole(world, leader, client) -> None:
    client.call("MSET", "a", 1, "b", 2)
    world.crash(leader.id)
    pipeline(client, "MULTI", "GET a", "GET b", "EXEC", "GET a")
    assert replies(client, 5) == [b"OK", b"QUEUED", b"QUEUED", [b"1", b"2"], b"1"]


@pytest.mark.parametrize(
    ("commands", "last_reply"),
    [
        (["INCR n"], 1),
        (["GET n", "INCR n"], 1),
        (["MULTI", "INCR n", "EXEC"], [1]),
        (["BLPOP q 0"], [b"q", b"x"]),
    ],
)
def test_write_whose_reply_is_lost_gets_the_recorded_one(world, leader, client, commands, last_reply) -> None:
    direct = world.client(leader)
    direct.call("RPUSH", "q", "x", "y")
    index = leader.node.raft.last_index
    pipeline(client, *commands)
    world.run_until(lambda: leader.node.raft.last_index > index)
    lose_connection(world, leader)
    assert replies(client, len(commands))[-1] == last_reply
    assert int(direct.call("GET", "n") or 0) + 2 - direct.call("LLEN", "q") == 1


def test_read_is_not_retried_into_a_transaction_that_was_opened_behind_it(world, leader, client) -> None:
    world.crash(leader.id)
    pipeline(client, "GET a", "MULTI", "INCR n")
    assert replies(client, 3) == [None, b"OK", b"QUEUED"]
    assert client.call("EXEC") == [1]


def test_transaction_with_a_watch_is_not_retried_without_it(world, leader, client) -> None:
    client.call("WATCH", "k")
    world.crash(leader.id)
    pipeline(client, "MULTI", "GET k", "EXEC")
    assert replies(client, 3) == [b"OK", b"QUEUED", None]


def test_client_that_accepts_indoubt_gets_errors_and_stays_connected(world, leader, follower) -> None:
    client = connect(world, follower, "CLIENT CAPA indoubt")
    before = fallbacks(follower)
    for member in world.members.values():
        if member is not follower:
            world.crash(member.id)
    pipeline(client, "INCR n", "GET n")
    assert list(map(text_code, replies(client, 2))) == ["INDOUBT", "REFUSED"]
    assert fallbacks(follower) == before and not client.closed


@pytest.mark.parametrize("becomes_leader", [False, True])
def test_busy_client_leaves_the_former_leader_without_an_error(
    world, leader, follower, client, becomes_leader
):
    successor = next(one for one in world.followers() if (one is follower) == becomes_leader)
    pipeline(client)
    leader.node.transfer(successor.id)
    for _ in range(1500):  # the client always has a command in flight
        client.send("INCR", "n")
        world.run(100)
    assert successor.node.is_primary and not leader.node.clients.sessions
    assert replies(client, 1500) == list(range(1, 1501))


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_client_that_always_has_a_command_in_flight_returns_to_c(world, role, request):
    member = request.getfixturevalue(role)
    client, count = connect(world, member), 200
    before = member.node.clients.native_path.core.counters()[0]
    pipeline(client, "CLIENT SETNAME busy", "INCR n")
    for _ in range(count):
        client.send("INCR", "n")
        world.run(100)
    assert replies(client, count + 2) == [b"OK", *range(1, count + 2)]
    in_c = member.node.clients.native_path.core.counters()[0] - before
    assert count // 2 < in_c <= count


def test_client_returns_to_c_after_its_last_reply_without_further_input(world, leader):
    client = connect(world, leader)
    pipeline(client, "ECHO e", "INCR n")
    assert replies(client, 2) == [b"e", 1]
    world.run(1_000)
    client.send("GET", "n")
    core = leader.node.clients.native_path.core
    before = core.counters()[0]
    while core.poll():  # without a turn of Python
        core.turn()
    assert core.counters()[0] == before + 1


def test_c_continues_between_the_transactions_of_a_long_pipeline(world, leader):
    client, count = connect(world, leader), 200
    before = leader.node.clients.native_path.core.counters()[0]
    transaction = ["MULTI", "INCR n", "SET k " + "v" * 2_000, "EXEC"]
    pipeline(client, "ECHO e", *transaction * count)
    assert replies(client, 1 + 4 * count)[4::4] == [[n + 1, b"OK"] for n in range(count)]
    assert leader.node.clients.native_path.core.counters()[0] - before > 2 * count


def send_until_input_waits(world, client) -> int:
    """Send increments of `n` through Python until one waits in C, and return their number."""
    pipeline(client, "ECHO e", "INCR n")
    sent = 1
    while client.session.pipeline.stall is not Stall.BORROWED:
        world.run(100)
        client.send("INCR", "n")
        client.let_node_read()
        sent += 1
    return sent


def test_dismissed_client_gets_the_replies_to_the_input_that_waits_in_c(world, client):
    sent = send_until_input_waits(world, client)
    client.session.pipeline.dismiss()
    assert replies(client, sent + 1) == [b"e", *range(1, sent + 1)]
    world.run_until(lambda: client.closed)


def test_input_of_a_half_closed_client_does_not_wait_in_c(world, leader, client):
    sent = send_until_input_waits(world, client)
    world.pause(leader.id)
    client.connection.end_of_input()
    world.run(1_000)
    assert client.session.input.buffered == 0
    world.resume(leader.id)
    assert replies(client, sent + 1) == [b"e", *range(1, sent + 1)]


def test_input_that_returns_to_c_after_a_pause_is_not_forwarded(world, leader, follower, client):
    send_until_input_waits(world, client)
    client.send("SET", "k", "old")
    client.let_node_read()
    while client.session.replies:
        world.run(10)
    world.pause(follower.id)
    world.run(SECOND)
    client.connection.end_of_input()
    world.client(leader).call("SET", "k", "new")
    world.resume(follower.id)
    world.run(2 * SECOND)
    assert world.client(world.primary()).call("GET", "k") == b"new"


def test_blocked_client_follows_a_planned_failover(world, leader, follower, client) -> None:
    before = fallbacks(follower)
    pipeline(client, "BLPOP q 0", "PING")
    world.run(SECOND)
    assert fallbacks(follower) == before and "b" in client.session.flags
    successor = next(one for one in world.followers() if one is not follower)
    leader.node.transfer(successor.id)
    world.run(12 * SECOND)
    world.client(successor).call("RPUSH", "q", "x")
    assert replies(client, 2) == [[b"q", b"x"], b"PONG"]


def test_no_element_is_popped_for_a_blocked_client_that_has_disconnected(world, follower, client) -> None:
    producer = connect(world, follower)
    pipeline(client, "BLPOP q 0")
    world.run(SECOND)
    client.connection.end_of_input()
    producer.call("RPUSH", "q", "x")
    assert producer.call("LLEN", "q") == 1


@pytest.mark.parametrize("commands", [[], ["BLPOP q 0"]], ids=["idle", "blocked"])
def test_client_is_killed_from_the_leader_without_seeing_the_token(world, leader, client, commands) -> None:
    pipeline(client, *commands)
    world.run(SECOND)
    assert world.client(leader, "test:2").call("CLIENT", "KILL", "ID", client.session.id) == 1
    world.run(SECOND)
    assert client.closed and client.replies == []


def test_follower_caches_a_script_once_and_then_forwards_it_in_c(world, leader, follower, client) -> None:
    world.pause(leader.id)
    client.send("EVAL", "return 1", 0)
    world.run(1_000)
    assert len(follower.node.script_cache) == 1
    world.resume(leader.id)
    world.run(100_000)
    client.call("EVAL", "return 1", 0)
    assert fallbacks(follower)["script"] == 1


def test_reply_to_a_copied_command_is_not_given_to_the_client(world, client) -> None:
    client.call("SET", "k", "v")
    client.send("CLIENT", "SETNAME", "worker")  # answered here, and copied to the leader
    world.run(1)
    assert client.call("GET", "k") == b"v"


def test_lost_watch_is_recorded_at_once(world, leader, client) -> None:
    client.call("WATCH", "k")
    lose_connection(world, leader)
    world.run(SECOND)
    assert "d" in client.session.flags


def test_new_leader_does_not_run_a_command_ahead_of_one_at_the_former_leader(world, leader, follower, client):
    (at_leader,) = leader.node.clients.sessions.values()
    delayed, receive = [], connection_of(at_leader).receive
    connection_of(at_leader).receive = delayed.append
    pipeline(client, "RPUSH q first")
    leader.node.transfer(follower.id)
    world.run_until(lambda: follower.node.is_primary)
    client.send("RPUSH", "q", "second")
    world.run(50_000)
    receive(b"".join(delayed))
    world.run(100_000)
    assert client.replies == [1, 2]
    assert client.call("LRANGE", "q", 0, -1) == [b"first", b"second"]


def test_no_further_command_is_sent_to_a_leader_that_has_gone_silent(world, leader, follower, client):
    (at_leader,) = leader.node.clients.sessions.values()
    received = []
    connection_of(at_leader).receive = received.append
    pipeline(client, "RPUSH q first")
    world.run_until(lambda: bool(received))
    world.crash(next(one for one in world.followers() if one is not follower).id)  # no election can succeed
    world.pause(leader.id)
    world.run_until(lambda: follower.node.raft.leader is None)
    client.send("RPUSH", "q", "second")
    world.run(50_000)
    world.resume(leader.id)
    world.run(1_000)
    assert b"first" in b"".join(received) and b"second" not in b"".join(received)


def test_stopping_follower_closes_a_connection_together_with_its_next_reply(follower, client) -> None:
    client.call("INCR", "n")
    follower.node.clients.dismiss_all()
    assert client.call("INCR", "n") == 2 and client.closed
