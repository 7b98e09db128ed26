"""C admits, logs in, serves and closes a primary's clients without a session, and they behave like others."""

import hashlib
from dataclasses import replace

import pytest

from azimuth.cluster import native
from azimuth.cluster.access.acl import Access, User
from azimuth.cluster.errors import Err
from azimuth.cluster.front.clients.client_record import ClientRecord
from azimuth.cluster.front.session.timeouts import LOGIN_S
from azimuth.cluster.scenario.workloads.users import (
    ACCESS,
    PASSWORD,
    READER,
    WRITER,
    access_of,
    temporary_password,
)
from tests.native.native_world import NativePlainWorld, NativeWorld, pipeline, replies

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")

SECOND = 1_000_000
LOGIN = f"AUTH {WRITER} {PASSWORD}"
NAMES = ("CLIENT SETINFO LIB-NAME lib", "CLIENT SETINFO LIB-VER 1.0")
both_modes = pytest.mark.parametrize("make_world", [NativeWorld, NativePlainWorld])


def set_users(world, access):
    world.primary().node.user_log.propose(access)
    world.run(300_000)


def with_users(make_world=NativeWorld):
    world = make_world()
    set_users(world, ACCESS)
    return world, world.primary()


def run(client, *commands):
    pipeline(client, *commands)
    return list(replies(client, len(commands)))


def leave(client):
    client.connection.end_of_input()
    client.world.run_until(lambda: client.closed)


def sessionless_client(world, *handshake, address="test:1"):
    """Return a client that has run `handshake` without a session, after another one has taught it to C."""
    teacher = world.client(world.primary(), address)
    run(teacher, *handshake, "PING")
    leave(teacher)
    client = world.client(world.primary(), address)
    run(client, *handshake, "PING")
    assert client.connection.session is None
    return client


def fields_of(line):
    return dict(field.split("=") for field in line.decode().split())


@both_modes
def test_repeated_connection_creates_no_session_and_is_counted(make_world):
    world, member = with_users(make_world)
    info, commands = member.node.clients.info, (LOGIN, *NAMES, "SET k v", "GET k")
    leave(sessionless_client(world, *commands))
    world.run(1_000)
    sessions, before = info.totals.sessions_opened, info.now()
    clients = [world.client(member) for _ in range(20)]
    for client in clients:
        assert run(client, *commands) == [*[b"OK"] * 4, b"v"]
    assert info.now()["connected_clients"] == info.connections_open() == 20
    for client in clients:
        leave(client)
    after = info.now()
    assert info.totals.sessions_opened == sessions and after["connected_clients"] == 0
    growth = {name: after[name] - before[name] for name in after if name.startswith("total_")}
    assert (growth["total_connections_received"], growth["total_commands_processed"]) == (20, 100)
    assert growth["total_net_output_bytes"] == sum(len(client.raw) for client in clients)


def test_client_list_shows_the_same_line_with_and_without_a_session():
    world, member = with_users(NativePlainWorld)
    handshake = (f"HELLO 3 {LOGIN} SETNAME app", "SELECT 2", *NAMES, "GET k", "PING")
    first, second = world.client(member, "test:1"), world.client(member, "test:2")
    hellos = [run(client, *handshake)[0] for client in (first, second)]
    assert first.connection.session is not None and second.connection.session is None
    commands = member.node.clients.info.commands_seen()
    asker = world.client(member)
    lines = [fields_of(line) for line in run(asker, LOGIN, "CLIENT LIST NAME app")[1].splitlines()]
    assert [line.pop("addr") for line in lines] == ["test:1", "test:2"]
    assert [int(line.pop("id")) for line in lines] == [hello.pop(b"id") for hello in hellos]
    assert second.connection.session is None and second.session.name == b"app"
    with_session = fields_of(asker.call("CLIENT", "LIST", "ADDR", "test:2"))
    assert lines[0] == lines[1] and lines[1].items() <= with_session.items() and hellos[0] == hellos[1]
    assert {"user": WRITER, "db": "2", "resp": "3", "tot-cmds": "6"}.items() <= lines[1].items()
    assert member.node.clients.info.commands_seen() == commands + 3


def test_commands_of_both_paths_are_counted_once_and_the_last_one_is_named():
    world, _ = with_users()
    client = sessionless_client(world, LOGIN)
    run(client, "GET k", "ECHO e", "GET")
    record = client.session.connection_record
    assert (record.commands, record.rejected, record.last_command) == (5, 1, "echo")
    run(client, "GET k")
    leave(client)
    assert (record.commands, record.last_command, record.bytes_out) == (6, "get", len(client.raw))


def test_name_that_c_sets_keeps_the_fields_that_the_session_has_set():
    world, _ = with_users()
    client = sessionless_client(world, LOGIN, "CLIENT SETNAME first", NAMES[0])
    run(client, "CLIENT SETNAME second", NAMES[1], "PING")
    before = client.session.record
    assert (before.name, len(before.library)) == (b"second", 2)
    in_c = world.primary().node.clients.native_path.core.counters()[0]
    run(client, "CLIENT SETNAME first")
    assert world.primary().node.clients.native_path.core.counters()[0] == in_c + 1
    assert client.session.record == ClientRecord(
        before.user, before.credentials, 2, 0, b"first", before.library
    )


def test_repeated_select_switches_the_database():
    world = NativePlainWorld()
    client = sessionless_client(world, "SELECT 1", "SELECT 0")
    answers = [run(client, command)[0] for command in ("SET k 0", "SELECT 1", "GET k", "SELECT 0", "GET k")]
    assert answers == [b"OK", b"OK", None, b"OK", b"0"] and client.connection.session is None
    assert run(client, "GET k", "SELECT 1", "GET k") == [b"0", b"OK", None]  # behind a command in flight


@pytest.mark.parametrize("command", ["GET k", "PING", "MULTI", NAMES[0], "HELLO 3"])
def test_client_that_has_not_logged_in_may_run_nothing(command):
    world, member = with_users()
    leave(sessionless_client(world, LOGIN, "PING", NAMES[0], "HELLO 3", "GET k"))
    client = world.client(member)
    assert client.connection.session is None
    assert "NOAUTH" in str(run(client, command)[0])
    assert "NOAUTH" in str(client.call("GET", "k"))


@pytest.mark.ci
def test_silent_client_stays_logged_out_when_it_gets_its_session_and_times_out():
    world, member = with_users()
    leave(sessionless_client(world, LOGIN))
    silent, late, later = (world.client(member) for _ in range(3))
    world.run(2 * SECOND)
    assert "NOAUTH" in str(late.call("GET", "k"))
    assert run(later, LOGIN) + run(later, "GET k") == [b"OK", None]
    world.run_until(lambda: silent.closed, (LOGIN_S + 1) * SECOND)


def test_limits_before_a_login_apply_at_once():
    world, member = with_users()
    leave(sessionless_client(world, LOGIN))
    client = world.client(member)
    client.connection.receive(b"*100\r\n")
    world.run(1_000)
    assert client.closed and b"Protocol error" in client.raw


@pytest.mark.parametrize("password", [PASSWORD[:-1], PASSWORD + "x", PASSWORD[:-1] + "x", PASSWORD.upper()])
def test_password_that_resembles_a_remembered_one_is_refused_and_counted(password):
    world, member = with_users()
    leave(sessionless_client(world, LOGIN))
    assert "WRONGPASS" in str(world.client(member).call("AUTH", WRITER, password))
    assert member.node.users.logins_refused == 1


def test_repeated_login_gives_the_permissions_of_its_user():
    world, _ = with_users()
    client = sessionless_client(world, LOGIN, "PING", f"AUTH {READER} {PASSWORD}")
    assert "NOPERM" in str(client.call("SET", "k", "v"))
    assert client.session.user == READER and "NOPERM" in str(client.call("SET", "k", "v"))


def test_remembered_login_ends_with_a_change_of_the_password_but_its_client_stays():
    world, member = with_users()
    login = f"AUTH {WRITER} {temporary_password(1)}"
    client = sessionless_client(world, login)
    set_users(world, access_of(2))
    assert client.call("SET", "k", "v") == b"OK" and client.connection.session is None
    for _ in range(2):
        assert "WRONGPASS" in str(run(world.client(member), login)[0])


def test_remembered_login_ends_when_the_cluster_loses_its_users():
    world, member = with_users()
    client = sessionless_client(world, LOGIN)
    set_users(world, Access(2, {}))
    assert client.closed
    for _ in range(2):
        answers = run(world.client(member), LOGIN, "SET k v")
        assert "WRONGPASS" in str(answers[0]) and answers[1] == b"OK"


def test_first_users_end_the_admission_without_a_login():
    world = NativeWorld()
    client = sessionless_client(world)
    set_users(world, ACCESS)
    assert client.closed
    assert "NOAUTH" in str(world.client(world.primary()).call("GET", "k"))


def test_client_of_a_deleted_user_is_disconnected():
    world, _ = with_users()
    writer, reader = sessionless_client(world, LOGIN), sessionless_client(world, f"AUTH {READER} {PASSWORD}")
    set_users(world, Access(2, {WRITER: ACCESS.users[WRITER]}))
    assert reader.closed and not writer.closed


def test_user_that_loses_the_permission_for_transactions_cannot_begin_one():
    world, _ = with_users()
    client = sessionless_client(world, LOGIN)
    digest = hashlib.sha256(PASSWORD.encode()).hexdigest()
    set_users(world, Access(2, {WRITER: User(WRITER, "~* +@all -multi", (digest,))}))
    assert "NOPERM" in str(client.call("MULTI"))
    assert "NOPERM" in str(sessionless_client(world, LOGIN).call("MULTI"))


def test_login_outlasts_a_change_of_the_password_and_a_failover_of_a_plain_cluster():
    world, member = with_users(NativePlainWorld)
    world.run(3 * SECOND)  # for the tickets' keys
    client = sessionless_client(world, f"AUTH {WRITER} {temporary_password(1)}")
    set_users(world, access_of(2))
    world.isolate(member.id)
    world.primary(but=member.id)
    world.heal()
    world.run(2 * SECOND)
    assert client.call("SET", "k", "v") == b"OK"


def test_login_between_the_proposal_and_the_commit_of_a_new_password_outlasts_a_failover():
    world, member = with_users(NativePlainWorld)
    world.run(3 * SECOND)  # for the tickets' keys
    login = f"AUTH {WRITER} {temporary_password(1)}"
    leave(sessionless_client(world, login))
    member.node.user_log.propose(access_of(2))
    client = world.client(member, "test:1")
    assert run(client, login) == [b"OK"]
    assert client.connection.session is None and member.node.users.access.version == 1
    world.run_until(lambda: member.node.users.access.version == 2)
    world.isolate(member.id)
    world.primary(but=member.id)
    world.heal()
    world.run(2 * SECOND)
    assert client.call("SET", "k", "v") == b"OK"


def test_login_outlasts_a_change_of_the_password_that_the_next_primary_commits():
    world, member = with_users(NativePlainWorld)
    world.run(3 * SECOND)  # for the tickets' keys
    client = sessionless_client(world, f"AUTH {WRITER} {temporary_password(1)}")
    member.node.user_log.propose(access_of(2))
    others = [other for other in world.members.values() if other is not member]
    world.run_until(lambda: any(one.node.raft.last_index == member.node.raft.last_index for one in others))
    world.isolate(member.id)
    assert world.primary(but=member.id).node.users.access.version == 2
    assert member.node.users.access.version == 1
    world.heal()
    world.run(2 * SECOND)
    assert client.call("SET", "k", "v") == b"OK"


def test_client_gets_its_ticket_as_soon_as_its_primary_steps_down():
    world, member = with_users(NativePlainWorld)
    world.run(3 * SECOND)  # for the tickets' keys
    client = sessionless_client(world, f"AUTH {WRITER} {temporary_password(1)}")
    member.node.transfer(next(node for node in sorted(world.members) if node != member.id))
    world.primary(but=member.id)
    world.run(SECOND // 10)
    assert not len(member.node.clients.sessionless)
    set_users(world, access_of(2))
    world.run(SECOND // 10)
    assert client.call("SET", "k", "v") == b"OK"


def test_network_rule_disconnects_the_client_and_ends_the_admission_of_its_host():
    world = NativeWorld()
    refused, other = (sessionless_client(world, address=f"10.0.0.{host}:1") for host in (1, 2))
    world.primary().node.clients.disconnect_hosts(lambda host: host == "10.0.0.1")
    world.run(1_000)
    assert refused.closed and not other.closed
    assert not world.client(world.primary(), "10.0.0.1:2").connection.client_in_c


def test_connection_limits_count_the_clients_without_a_session():
    world = NativeWorld()
    member = world.primary()
    member.node.settings = replace(member.node.settings, sessions_max=10)
    clients = [world.client(member, f"10.0.0.1:{port}") for port in range(5)]
    with pytest.raises(Err, match="from one address"):
        world.client(member, "10.0.0.1:5")
    clients += [world.client(member, f"127.0.0.1:{port}") for port in range(5)]
    assert len(member.node.clients.sessionless) >= 7
    with pytest.raises(Err, match="max number of clients reached"):
        world.client(member, "127.0.0.1:5")
    leave(clients[1])
    assert world.client(member, "127.0.0.1:5").call("GET", "k") is None


def test_client_kill_and_the_idle_timeout_reach_a_client_without_a_session():
    world = NativeWorld()
    killed, admin = sessionless_client(world, "CLIENT SETNAME old"), world.client(world.primary())
    assert admin.call("CLIENT", "KILL", "NAME", "old") == 1
    idle, by_address = sessionless_client(world), sessionless_client(world, address="test:2")
    assert admin.call("CLIENT", "KILL", "test:2") == b"OK"
    world.run_until(lambda: killed.closed and by_address.closed)
    assert idle.connection.session is None
    world.primary().node.clients.take_parameters({"timeout": "2"})
    world.run_until(lambda: idle.closed, 5 * SECOND)


def test_tracking_finds_a_target_without_a_session():
    world = NativeWorld()
    target = sessionless_client(world, "HELLO 3")
    number = target.replies[0][b"id"]
    reply = world.client(world.primary()).call("CLIENT", "TRACKING", "ON", "REDIRECT", number)
    assert "does not exist" not in str(reply)  # the model of the engine then refuses REDIRECT
    assert target.connection.session.id == number


def test_client_that_blocks_gets_a_session_and_stays_in_c():
    world = NativeWorld()
    client = sessionless_client(world)
    client.send("BLPOP", "list", 0)
    world.run(10_000)
    assert client.connection.session.native.status.blocked


def test_half_closed_client_gets_the_reply_to_its_last_write():
    world = NativeWorld()
    client = sessionless_client(world)
    pipeline(client, "SET k v", "GET k")
    leave(client)
    assert client.replies == [b"OK", b"v"] and client.connection.session is None


@both_modes
def test_failover_answers_a_writer_and_keeps_an_idle_client(make_world):
    world = make_world()
    member, idle, writer = world.primary(), sessionless_client(world), sessionless_client(world)
    world.isolate(member.id)
    pipeline(writer, "SET k v")
    world.primary(but=member.id)
    world.heal()
    world.run(2 * SECOND)
    assert "INDOUBT" in str(writer.replies) and not writer.closed
    answer = idle.call("GET", "k")
    assert answer is None if world.plain else "MOVED" in str(answer)


def test_forwarder_may_introduce_its_client_after_a_repeated_login():
    world, member = with_users(NativePlainWorld)
    leave(sessionless_client(world, LOGIN))
    forwarder, token = world.client(member), world.followers()[0].node.clients.tokens.own
    assert run(forwarder, LOGIN) == [b"OK"] and forwarder.connection.session is None
    assert forwarder.call("AZIMUTH.CLIENT", token, 77, "10.0.0.1:5", "", "", "") == b"OK"


def test_slow_command_is_attributed_to_its_client_without_a_session():
    world, member = with_users()
    client = sessionless_client(world, LOGIN, "CLIENT SETNAME app", address="test:7")
    clients = member.node.clients
    clients.native_path.core.set_policy(clients.native_path.policy._replace(slow_us=0))
    run(client, "SET k v")
    world.run(1_000)
    entry = [0, member.node.wall_ms() // 1000, 9, [b"SET", b"k", b"v"]]
    (command,) = clients.lanes.slow_clients.attributed(b"slow", [entry])
    assert (command.address, command.name) == (b"test:7", b"app")
    assert client.connection.session is None


def test_reset_connection_is_closed_without_waking_python():
    world, member = with_users()
    client, wakeups = sessionless_client(world, LOGIN), []
    world.run(1_000)
    member.node.clients.native_path.on_woken.add(lambda: wakeups.append(world.now))
    client.connection.socket.reset()
    world.run(0)
    assert member.node.clients.info.connections_open() == 0 and not wakeups
