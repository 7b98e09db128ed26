"""No forwarder sends a command that has had to wait after its client has gone."""

import pytest

from azimuth.cluster.front.session.abandonment import WAIT_US_MAX
from tests.node.sharded_world import SECOND_SHARD, key_of
from tests.router.forwarders import PATHS, Forwarding, every_forwarder
from tests.router.router_world import SECOND, RouterClient


def end_input(client: RouterClient) -> None:
    if not client.connection.end_of_input():
        client.hang_up()


def delay_new_connections(monkeypatch, world, delay_us: int) -> None:
    """Delay the primary's replies on the connections that are opened from now on."""
    clients = world.primary().clients
    open_session = clients.open_session

    def open_slow_session(transport, address):
        write = transport.write
        transport.write = lambda data: world.at(world.now + delay_us, lambda: write(data))
        return open_session(transport, address)

    monkeypatch.setattr(clients, "open_session", open_slow_session)


@every_forwarder
def test_write_behind_a_slow_read_is_dropped_with_its_client(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, key = setup.world, setup.key
    # Each client closes its connection after this time, which is before or after its wait has become long.
    leaving = {after_us: setup.client() for after_us in (1_000, WAIT_US_MAX + 50_000)}
    quitting, staying = setup.client(), setup.client()
    setup.delay_replies(2 * WAIT_US_MAX)
    for after_us, client in leaving.items():
        client.send_all(("GET", key), ("SET", key, f"left after {after_us}"))
        world.at(world.now + after_us, lambda client=client: end_input(client))
    quitting.send_all(("GET", key), ("SET", key, "quit"), ("QUIT",))
    world.at(world.now + 1_000, lambda: end_input(quitting))
    assert staying.pipeline(("GET", key), ("INCR", key + "n")) == [None, 1]
    assert staying.call("GET", key) is None


@every_forwarder
def test_end_is_noticed_behind_input_that_waits_for_the_native_path(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, key, client, other = setup.world, setup.key, setup.client(), setup.client()
    setup.delay_replies(WAIT_US_MAX + 150_000)
    client.connection.receive(f"GET {key}\r\n".encode())  # the native path leaves it to Python
    world.run(WAIT_US_MAX - 50_000)
    client.send("SET", key, "old")
    world.run(100_000)
    end_input(client)
    world.run(SECOND)
    assert other.call("GET", key) is None


@every_forwarder
def test_command_that_waits_for_its_connection_is_dropped_with_its_client(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world = setup.world
    with monkeypatch.context() as slow:
        delay_new_connections(slow, world, 2 * WAIT_US_MAX)
        client = RouterClient(world, setup.acceptor)
        client.send("SET", setup.key, "old")
        end_input(client)
        world.run(SECOND)
    assert client.closed and setup.client().call("GET", setup.key) is None


@every_forwarder
def test_retried_read_and_its_write_are_dropped_if_the_client_goes_while_connecting(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, key, client, primary = setup.world, setup.key, setup.client(), setup.world.primary()
    setup.delay_replies(10 * SECOND)
    client.send_all(("GET", key), ("SET", key, "old"))
    world.run(10_000)
    with monkeypatch.context() as slow:
        delay_new_connections(slow, world, 50_000)
        for session in [one for one in primary.node.clients.sessions.values() if one.farewell]:
            session.disconnect()
        world.run(25_000)
        end_input(client)
        world.run(SECOND)
    assert setup.client().call("GET", key) is None


@every_forwarder
def test_commands_of_a_client_that_has_gone_do_not_reach_the_next_primary(kind, monkeypatch):
    monkeypatch.setattr("azimuth.cluster.front.session.abandonment.WAIT_US_MAX", 60 * SECOND)
    setup = Forwarding(kind, monkeypatch)
    world, key, client, held = setup.world, setup.key, setup.client(), setup.client()
    old = world.primary().id
    world.pause(old)
    client.send_all(("GET", key), ("SET", key, "old"))
    held.send_all(("GET", key), ("HELLO", 2), ("SET", key, "held"))  # only the read is in flight
    end_input(client)
    end_input(held)
    world.run(1_000)
    world.crash(old)
    world.primary(but=old)
    world.run(SECOND)
    assert client.closed and held.closed and setup.client().call("GET", key) is None


@pytest.mark.parametrize("kind", [f"sharded_router-{path}" for path in PATHS])
def test_write_for_a_healthy_shard_is_dropped_behind_a_read_for_a_hung_one(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, state = setup.world, key_of(setup.world, SECOND_SHARD)
    client, other = setup.client(), setup.client()
    client.call("GET", state)
    world.pause(world.primary().id)
    client.send_all(("GET", setup.key), ("SET", state, "old"))
    world.run(10_000)
    end_input(client)
    assert other.pipeline(("SET", state, "new"), ("GET", setup.key)) == [b"OK", None]
    world.run(SECOND // 2)
    assert other.call("GET", state) == b"new"


@every_forwarder
def test_half_closed_client_gets_all_replies_unless_it_has_had_to_wait(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, key = setup.world, setup.key
    new, idle, slow = RouterClient(world, setup.acceptor), setup.client(), setup.client()
    world.run(2 * WAIT_US_MAX)
    for number, client in enumerate([new, idle]):
        client.send_all(*[("GET", f"{key}{number}"), ("INCR", f"{key}{number}")] * 3)
        end_input(client)
        world.run_until(lambda client=client: client.closed)
        assert client.replies == [None, 1, b"1", 2, b"2", 3]
    setup.delay_replies(2 * WAIT_US_MAX)
    slow.send("INCR", key)  # it is sent at once, so only its reply is late
    end_input(slow)
    world.run_until(lambda: bool(slow.replies))
    assert slow.replies == [1]
