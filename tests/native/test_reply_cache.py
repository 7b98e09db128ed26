"""C repeats Python's replies to PING and to a client library's handshake, and only while they are right."""

from dataclasses import replace

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.native.core import CachedReply, LostReplies
from azimuth.cluster.scenario.workloads.users import ACCESS, PASSWORD, READER, WRITER
from tests.native.native_world import NativePlainWorld, NativeWorld, fallbacks, pipeline, replies
from tests.native.scripted_front import OK, QUEUED, ScriptedFront, encode, role

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")

PONG = b"+PONG\r\n"
HANDSHAKE = ("CLIENT SETINFO LIB-NAME lib", "CLIENT SETINFO LIB-VER 1.0", "CLIENT SETNAME app", "SELECT 0")


def front_with_ping(table, **policy):
    front = ScriptedFront(table, **policy)
    front.core.cache_reply(CachedReply("ping", b"", encode("PING"), PONG))
    return front


@pytest.mark.process
def test_cached_reply_waits_for_the_commit_of_an_earlier_write(table):
    front = front_with_ping(table)
    client = front.client()
    front.send(client, "PING; SET a 1; PING; PING; GET a; PING; MULTI")
    assert front.sent(front.shared) == encode("SET a 1; GET a; ROLE")
    front.answer(front.shared, OK + b"$1\r\n1\r\n" + role(30))
    assert front.replies(client) == PONG
    front.commit(30)
    assert front.replies(client) == OK + PONG * 2 + b"$1\r\n1\r\n" + PONG + OK
    assert not front.unread


@pytest.mark.process
def test_cached_reply_follows_the_error_for_a_lost_write(table):
    front = front_with_ping(table)
    client = front.client()
    front.send(client, "SET a 1; PING")
    front.core.lose(LostReplies(b"-INDOUBT\r\n", b"-TRYAGAIN\r\n"))
    front.turn()
    assert front.replies(client) == b"-INDOUBT\r\n" + PONG


@pytest.mark.process
def test_long_run_of_waiting_replies_continues_in_python(table):
    front = front_with_ping(table)
    client = front.client()
    front.send(client, "SET a 1" + "; PING" * 1000)
    front.answer(front.shared, OK + role())
    answered = front.replies(client).count(PONG)
    assert 0 < answered < 1000 and front.unread[client] == encode("PING") * (1000 - answered)


@pytest.mark.process
@pytest.mark.parametrize("state", ["holds_commands", "may_be_busy", "is_unavailable"])
def test_ping_is_left_to_python_while_its_reply_may_differ(table, state):
    front = front_with_ping(table, **{state: True})
    client = front.client()
    front.send(client, "PING")
    assert (front.replies(client), front.unread[client]) == (b"", encode("PING"))


@pytest.mark.process
def test_ping_in_a_transaction_is_left_to_python(table):
    front = front_with_ping(table)
    client = front.client()
    front.send(client, "MULTI; GET a; PING")
    assert (front.replies(client), front.unread[client]) == (OK + QUEUED, encode("PING"))


@pytest.mark.parametrize("make_world", [NativeWorld, NativePlainWorld])
def test_second_connection_makes_its_handshake_in_c_and_is_listed_and_counted(make_world):
    world = make_world()
    member = world.primary()
    first, second = world.client(member), world.client(member)
    for client in (first, second):
        pipeline(client, "PING", *HANDSHAKE[::-1])
        assert replies(client, 5) == [b"PONG", *[b"OK"] * 4]
    assert fallbacks(member) == {"control": 5}

    line = first.call("CLIENT", "LIST", "LIB-NAME", "lib", "NAME", "app", "SKIPME", "yes").decode().split()
    assert {"name=app", "lib-name=lib", "lib-ver=1.0", "cmd=client|setinfo", "tot-cmds=5"} <= set(line)
    answered = member.node.clients.info.answered
    assert b"cmdstat_ping:calls=2," in answered.added_to(b"")
    assert b"cmdstat_client|setinfo:calls=4," in answered.added_to(b"")
    second.call("PING")
    member.node.clients.info.reset()
    assert answered.added_to(b"") == b""


def test_last_name_applies_whichever_path_has_set_it():
    world = NativeWorld()
    client = world.client(world.primary())
    for name in ["a", "b", "a", "c", "b", *map(str, range(600)), "a", "b", "a"]:  # overfills the cache
        assert client.call("CLIENT", "SETNAME", name) == b"OK"
    assert client.call("CLIENT", "GETNAME") == b"a"
    pipeline(client, "CLIENT SETNAME b", "RESET", "CLIENT GETNAME")
    assert replies(client, 3) == [b"OK", b"RESET", None]


def test_select_of_another_database_is_not_answered_from_the_cache():
    world = NativePlainWorld()
    client = world.client(world.primary())
    for database in (0, 1, 1, 0, 0, 1):
        client.call("SELECT", database)
        client.call("INCR", "n")
        assert client.session.database == database


def test_ping_needs_the_users_current_permission():
    world = NativeWorld()
    member = world.primary()

    def deny_ping(version, *names):
        users = {name: replace(ACCESS.users[name], access="~* &* +@all -ping") for name in names}
        member.node.user_log.propose(replace(ACCESS, version=version, users={**ACCESS.users, **users}))
        world.run(300_000)

    deny_ping(1, READER)
    writer, reader = world.client(member), world.client(member)
    assert "NOAUTH" in str(writer.call("PING"))
    writer.call("AUTH", WRITER, PASSWORD)
    reader.call("AUTH", READER, PASSWORD)
    before = fallbacks(member)["control"]
    assert [writer.call("PING") for _ in range(3)] == [b"PONG"] * 3
    assert fallbacks(member)["control"] == before + 1
    assert "NOPERM" in str(reader.call("PING"))
    deny_ping(2, READER, WRITER)
    assert "NOPERM" in str(writer.call("PING"))


def test_monitor_shows_a_command_whose_reply_was_cached():
    world = NativeWorld()
    client, monitor = world.client(world.primary()), world.client(world.primary())
    client.call("PING")
    monitor.call("MONITOR")
    client.call("PING")
    assert replies(monitor, 2)[1].endswith(b'"PING"')


def test_ping_fails_at_a_plain_follower_that_has_no_leader():
    world = NativePlainWorld()
    follower = world.followers()[0]
    client = world.client(follower)
    assert [client.call("PING") for _ in range(3)] == [b"PONG"] * 3
    assert fallbacks(follower) == {"control": 1}
    world.isolate(follower.id)
    world.run_until(follower.node.clients.server_state.is_unavailable)
    assert "LOADING" in str(client.call("PING"))


def test_follower_without_a_leader_closes_a_connection_only_after_an_error():
    world = NativePlainWorld()
    follower = world.followers()[0]
    client = world.client(follower)
    world.isolate(follower.id)
    world.run_until(follower.node.clients.server_state.is_unavailable)
    assert client.call("MULTI") == b"OK"
    assert not client.closed
    assert "LOADING" in str(client.call("EXEC"))
    world.run_until(lambda: client.closed)


def test_leader_learns_a_name_that_is_set_at_a_plain_follower():
    world = NativePlainWorld()
    follower, leader = world.followers()[0], world.primary()
    teacher, client = world.client(follower), world.client(follower)
    for name in ("before", "after"):
        teacher.call("CLIENT", "SETNAME", name)
        client.call("CLIENT", "SETNAME", name)
        client.call("GET", "k")
        assert leader.node.clients.sessions[client.session.id].name == name.encode()
