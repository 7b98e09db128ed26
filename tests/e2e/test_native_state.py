"""Clients whose transaction, WATCH or blocking command is in the data thread of a real node."""

import os
import re
import signal
import threading
from contextlib import ExitStack, closing

import pytest

from azimuth.cluster import native
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.e2e.raw import Connection, code
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.nightly,
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]


@pytest.fixture(scope="module")
def plain():
    with TemporaryClusters() as temporary, closing(RunningCluster(temporary.launcher())) as cluster:
        cluster.up(plain=True)
        yield cluster


@pytest.fixture
def connect(plain):
    """Yield a function that connects to the primary, which is empty."""
    with ExitStack() as stack:

        def connect():
            return stack.enter_context(closing(Connection(plain.address(plain.primary()))))

        connect().call("FLUSHALL")
        yield connect


def fields_of(admin, client_id):
    return dict(
        field.split("=", 1) for field in admin.call("CLIENT", "LIST", "ID", client_id).decode().split()
    )


def blocked_client(connect, admin, *command):
    client = connect()
    client_id = client.call("CLIENT", "ID")
    client.send(*command)
    wait_until(lambda: fields_of(admin, client_id)["flags"] == "b", "the client is blocked")
    return client, client_id


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("is_changed", [False, True])
def test_watch_moves_to_python_with_its_connection(connect, protocol, is_changed):
    client, other = connect(), connect()
    for each in (client, other):
        each.call("HELLO", protocol)
        each.call("SELECT", 3)
    client_id = client.call("CLIENT", "ID")
    for command in (("WATCH", "a", "b"), ("MULTI",), ("SET", "a", 1)):
        client.call(*command)
    shown = fields_of(other, client_id)
    assert [shown[name] for name in ("flags", "multi", "watch", "cmd")] == ["x", "1", "2", "set"]
    assert client.call("ECHO", "python") == b"QUEUED"
    if is_changed:
        other.call("SET", "b", 1)
    assert client.call("EXEC") == (None if is_changed else [b"OK", b"python"])
    assert other.call("GET", "a") == (None if is_changed else b"1")


def test_effects_stay_limited_in_a_transaction_that_python_finishes(connect):
    client, group = connect(), "g" * 60_000  # the name is logged once for each entry
    client.call("XGROUP", "CREATE", "s", group, 0, "MKSTREAM")
    client.call("EVAL", "for i = 1, 1000 do redis.call('XADD', KEYS[1], '*', 'f', i) end", 1, "s")
    for command in (("MULTI",), ("XREADGROUP", "GROUP", group, "c", "STREAMS", "s", ">"), ("PING",)):
        client.call(*command)
    [[[_, entries]], _] = client.call("EXEC")
    assert 0 < len(entries) < 1000


def test_blocked_client_can_be_listed_unblocked_and_killed(connect):
    admin = connect()
    unblocked, unblocked_id = blocked_client(connect, admin, "BRPOP", "q", 0)
    _, killed_id = blocked_client(connect, admin, "BLMOVE", "q", "taken", "LEFT", "LEFT", 0)
    assert b"blocked_clients:2\r\n" in admin.call("INFO", "clients")
    assert admin.call("CLIENT", "UNBLOCK", unblocked_id, "ERROR") == 1
    assert code(unblocked.read()) == "UNBLOCKED"
    assert admin.call("CLIENT", "KILL", "ID", killed_id) == 1
    admin.call("RPUSH", "q", "element")
    assert admin.call("LRANGE", "q", 0, -1) == [b"element"]


@pytest.mark.parametrize("waiting_bytes", [0, 140_000])
def test_disconnect_of_a_blocked_client_is_noticed_also_behind_unread_input(connect, waiting_bytes):
    admin = connect()
    client, client_id = blocked_client(connect, admin, "BLPOP", "q", 0)
    for _ in range(waiting_bytes // 10_000):
        client.send("SET", "behind", "v" * 10_000)
    client.close()
    wait_until(lambda: not admin.call("CLIENT", "LIST", "ID", client_id), "the client is gone")
    admin.call("RPUSH", "q", "element")
    assert (admin.call("LLEN", "q"), admin.call("EXISTS", "behind")) == (1, 0)


def test_lanes_of_disconnected_clients_are_closed(plain, connect):
    descriptors = f"/proc/{plain.engine_pid(plain.primary())}/fd"
    before = len(os.listdir(descriptors))
    for number in range(60):
        with closing(connect()) as client:
            client.call("WATCH", "k")
            client.send(*[("BLPOP", "q", 0), ("ECHO", "python"), ("MULTI",)][number % 3])
    wait_until(lambda: len(os.listdir(descriptors)) <= before + 2, "the engine has no more connections")


def test_client_that_always_has_commands_in_flight_returns_to_c(connect):
    """Job libraries send all workers' commands on one connection, and a new script moves it to Python."""
    client, admin = connect(), connect()

    def native_commands():
        return int(re.search(rb"native_commands:(\d+)", admin.call("INFO", "stats"))[1])

    before, sent = native_commands(), 0
    client.send("ECHO", "python")
    stop = threading.Event()

    def keep_sending():
        nonlocal sent
        while sent < 50_000 and not stop.wait(0.0001):  # faster than any commit
            client.send("INCR", "n")
            sent += 1

    sender = threading.Thread(target=keep_sending)
    sender.start()
    try:
        wait_until(lambda: native_commands() > before + 100, "the client's commands run in C")
    finally:
        stop.set()
        sender.join()
    assert [client.read() for _ in range(1 + sent)] == [b"python", *range(1, 1 + sent)]


def test_clients_get_busy_behind_a_known_script_and_can_kill_it(make_cluster):
    cluster = make_cluster(shards=1)  # its own, because a node sends BUSY until it notices the script's end
    runner, other, admin = (Connection(cluster.address(cluster.primary())) for _ in range(3))
    loop = "while ARGV[1] == 'forever' do end"
    admin.call("CONFIG", "SET", "busy-reply-threshold", 100)
    runner.call("EVAL", loop, 0, "once")
    other.call("GET", "k")
    engine = cluster.engine_pid(cluster.primary())
    os.kill(engine, signal.SIGSTOP)  # so that the script and the first GET are gathered into one batch
    try:
        admin.send("GET", "k")
        runner.call("ECHO", "sent")  # by now, the node has sent the batch with that GET
        runner.send("EVAL", loop, 0, "forever")
        other.send("GET", "k")
        with closing(Connection(cluster.address(cluster.primary()))) as witness:
            witness.call("ECHO", "the node has read both commands")
    finally:
        os.kill(engine, signal.SIGCONT)
    assert (admin.read(), code(other.read())) == (None, "BUSY")
    assert code(other.call("GET", "k")) == "BUSY"
    assert admin.call("SCRIPT", "KILL") == b"OK"
    assert "killed" in str(runner.read())
    wait_until(lambda: other.call("SET", "k", 1) == b"OK", "the engine serves again")
    for connection in (runner, other, admin):
        connection.close()
