"""A node's limits on clients: command sizes, work per turn, sessions, and pending replies."""

from dataclasses import replace

import pytest

from azimuth.cluster.errors import Err
from azimuth.cluster.front.clients.work_budget import COMMAND_WORK
from azimuth.cluster.front.clients.work_budget import TURN_WORK as TURN_WORK_OF_ALL
from azimuth.cluster.front.session.pipeline import TURN_WORK
from tests.support.node_world import World, text, text_code

pytestmark = pytest.mark.nightly


def test_closed_sessions_are_forgotten() -> None:
    world = World()
    primary = world.primary()
    client = world.client(primary)
    assert list(primary.node.clients.sessions) == [client.session.id]
    client.hang_up()
    assert not primary.node.clients.sessions


def test_commands_of_a_client_under_backpressure_are_not_executed() -> None:
    world = World(seed=3)
    client = world.client(world.primary())
    client.call("SET", "large", bytes(3 << 20))
    client.connection.set_backpressure(True)  # the shell calls this when its write buffer is full
    client.send("GET", "large")  # which fills the native path's buffers too
    world.run(100_000)
    for _ in range(50):
        client.send("INCR", "n")
    world.run(100_000)
    assert world.client(world.primary()).call("GET", "n") is None
    client.connection.set_backpressure(False)
    world.run_until(lambda: client.replies[2:] == list(range(1, 51)))


def test_oversized_command_gets_a_definite_error_and_the_connection_stays_usable() -> None:
    world = World(seed=3)
    client = world.client(world.primary())
    limit = world.primary().node.settings.command_bytes_max
    refusal = f"ERR command exceeds {limit} bytes; it was not executed"
    client.send("SET", "k", "before")
    client.send("SET", "k", "x" * limit)
    client.send("GET", "k")
    client.send("MULTI")
    client.send("SET", "k", "y" * limit)
    client.send("SET", "k", "z")
    client.send("EXEC")
    client.send("MULTI")
    client.send("SET", "k", "x" * (limit // 2))
    client.send("APPEND", "k", "y" * (limit // 2))
    client.send("DISCARD")
    client.send("GET", "k")
    world.run_until(lambda: len(client.replies) == 12)
    aborted = "EXECABORT Transaction discarded because of previous errors."
    received = [str(reply) if isinstance(reply, Exception) else reply for reply in client.replies]
    assert received == [
        *(b"OK", refusal, b"before"),
        *(b"OK", refusal, b"QUEUED", aborted),
        *(b"OK", b"QUEUED", f"ERR transaction exceeds {limit} bytes", b"OK", b"before"),
    ]


def test_number_of_ten_thousand_digits_is_rejected_without_a_crash() -> None:
    world = World(seed=1)
    client = world.client(world.primary())
    for command in (["SELECT", "9" * 10_000], ["WAIT", "9" * 10_000, "0"], ["HELLO", "9" * 10_000]):
        client.call(*command)
    assert text_code(client.replies[0]) == "ERR"
    assert text_code(client.replies[2]) in ("ERR", "NOPROTO")
    assert client.call("PING") == b"PONG"


def test_client_that_stalls_in_the_middle_of_a_command_is_disconnected() -> None:
    world = World(seed=3)
    primary = world.primary()
    slow, idle, quiet = (world.client(primary) for _ in range(3))
    slow.connection.receive(
        b"*2\r\n$4\r\nECHO\r\n$40\r\n"
    )  # then one byte a second, which counts as progress
    quiet.connection.receive(b"*2\r\n$4\r\nECHO\r\n$40\r\nx")
    for _ in range(40):
        world.run(1_000_000)
        slow.connection.receive(b"y")
    slow.connection.receive(b"\r\n")
    slow.let_node_read()
    assert slow.replies == [b"y" * 40] and not slow.closed
    assert quiet.closed
    assert not idle.closed, "an idle client stays connected"


def test_client_that_sends_one_command_too_slowly_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("azimuth.cluster.front.session.timeouts.WHOLE_COMMAND_S", 50)
    world = World(seed=3)
    one, other = (world.client(world.primary()) for _ in range(2))
    one.connection.receive(b"*2\r\n$3\r\nGET\r\n$90\r\n")
    for second in range(60):
        world.run(1_000_000)
        one.connection.receive(b"y" * (second % 12 == 0))
        # Also stops in the middle of a command, but of a new one each time
        other.connection.receive(b"PING\r\nPI")
        other.connection.receive(b"NG\r\n")
    assert one.closed and not other.closed


def test_flood_from_one_client_is_processed_in_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise timers and peers would wait for the whole flood, and the shard would elect another
    primary."""
    monkeypatch.setattr(World, "native", False)  # the native path has its own work budget
    world = World()
    primary = world.primary()
    flood, other = (world.client(primary) for _ in range(2))
    flood.connection.receive(b"PING\r\n" * 2_000)
    assert len(flood.replies) == TURN_WORK // COMMAND_WORK
    other.send("PING")
    assert other.replies == [b"PONG"]
    world.run(10_000)
    assert flood.replies == [b"PONG"] * 2_000
    flood.connection.receive(b"PING\r\nSET a 1\r\nGET a\r\n" * 300)
    assert flood.connection.end_of_input()
    world.run(100_000)
    assert flood.replies[2_000:] == [b"PONG", b"OK", b"1"] * 300 and flood.closed


def test_work_budget_covers_all_clients_and_the_size_of_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    """Thousands of clients at once, or a few commands with many arguments, would also delay heartbeats."""
    monkeypatch.setattr(World, "native", False)  # the native path has its own work budget
    world = World()
    primary = world.primary()
    clients = [world.client(primary) for _ in range(1_000)]
    for client in clients:
        client.send("PING")
    assert sum(len(client.replies) for client in clients) <= 1 + TURN_WORK_OF_ALL // COMMAND_WORK
    wide, plain = world.client(primary), world.client(primary)
    fields = [word for number in range(100) for word in (f"f{number}", "v" * 1_000)]
    for _ in range(100):
        wide.send("HSET", "h", *fields)
    taken = wide.session.connection_record.commands
    assert taken < 50
    plain.send("PING")
    world.run(100_000)
    assert {len(client.replies) for client in clients} == {1} and plain.replies == [b"PONG"]
    assert wide.replies == [100] + 99 * [0]


def test_connections_to_the_engine_are_limited_too() -> None:
    world = World()
    primary = world.primary()
    node = primary.node
    clients = [world.client(primary) for _ in range(5)]
    node.settings = replace(node.settings, sessions_max=3)
    for client in clients[:3]:
        assert client.call("WATCH", "k") == b"OK"
    for words in (("WATCH", "k"), ("SUBSCRIBE", "ch")):
        assert "max number of clients with a connection of their own" in text(clients[3].call(*words))
    world.run_until(lambda: clients[3].closed)  # a client may take no notice of an error to SUBSCRIBE
    clients[0].hang_up()
    assert clients[4].call("WATCH", "k") == b"OK"


def test_no_more_commands_are_executed_while_too_many_replies_wait_for_their_commit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("azimuth.cluster.node.clients.manager.PARKED_BYTES_MAX", 10_000)
    world = World(seed=4)
    primary = world.primary()
    client = world.client(primary)
    client.call("SET", "k", "v" * 4_000)
    world.isolate(primary.id)
    client.send("INCR", "n")  # no reply is released until this is committed
    world.run(5_000)
    for _ in range(20):
        client.send("GET", "k")
        world.run(2_000)
    parked = primary.node.clients.waiting_bytes
    assert 10_000 < parked < 40_000  # the limit may be exceeded by one tick's replies
    world.heal()
    world.run_until(lambda: len(client.replies) == 22)
    assert primary.node.replica.gate.parked_bytes == 0


def test_one_address_cannot_take_all_sessions() -> None:
    world = World()
    node = world.primary().node
    node.settings = replace(node.settings, sessions_max=10)
    transport = world.client(world.primary())
    for number in range(5):
        node.clients.open_session(transport, f"10.0.0.1:{number}")
    with pytest.raises(Err, match="one address"):
        node.clients.open_session(transport, "10.0.0.1:9")
    node.clients.close_session(node.clients.open_session(transport, "10.0.0.2:1"))
    node.clients.open_session(transport, "127.0.0.1:1")
