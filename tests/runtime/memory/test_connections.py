"""Connections count against the clients' memory budget, and those that do not fit are refused."""

from unittest.mock import Mock

import pytest

from azimuth.cluster.errors import Err
from azimuth.cluster.front.clients.memory_meter import CLIENT_MEMORY_BYTES_MAX, GROWTH_BYTES_MIN
from azimuth.cluster.node.host import NodeSettings
from azimuth.cluster.runtime.memory import connections
from azimuth.cluster.runtime.memory.connections import REFUSED_HANDSHAKES_MAX
from azimuth.cluster.runtime.net.native_sockets import ThreadIo
from tests.support.client_budgets import charge
from tests.support.node_world import World, text

SECOND, KB, MB = 1_000_000, 1 << 10, 1 << 20


@pytest.fixture
def expensive_sessions(monkeypatch) -> None:
    """Let nine connections fit into a budget of 16 MB."""
    monkeypatch.setattr(connections, "SESSION_BYTES", 1600 * KB)


def test_connection_that_does_not_fit_is_refused_and_the_others_stay(expensive_sessions) -> None:
    world, log = World(), Mock()
    charge(world, 16 * MB, log)
    member = world.primary()
    clients = [world.client(member) for _ in range(9)]
    with pytest.raises(Err, match=r"max number of clients reached: .* raise client_memory_bytes_max"):
        member.node.clients.open_session(Mock(), "10.0.0.1:5000")
    limit = member.node.clients.connection_limit
    assert limit.check("10.0.0.1") and not limit.check("127.0.0.1"), "the operator still gets a connection"
    assert [call.args for call in log.warning.call_args_list] == [("clients_limited_by_memory",)]
    assert limit.unlimited_below("127.0.0.1") == 9
    world.run(10 * SECOND)
    assert [client.call("SET", "k", bytes(MB)) for client in clients] == [b"OK"] * 9
    assert "bytes of memory; it was not executed" in text(clients[0].call("SET", "k", bytes(4 * MB)))


def test_some_handshakes_beyond_the_limit_are_completed_so_that_their_clients_get_the_error(
    expensive_sessions,
) -> None:
    world = World()
    charge(world, 16 * MB, Mock())
    limit = world.primary().node.clients.connection_limit
    assert not limit.check_handshake("10.0.0.1", 8 + REFUSED_HANDSHAKES_MAX, 0)
    assert limit.check_handshake("10.0.0.1", 9 + REFUSED_HANDSHAKES_MAX, 0)


@pytest.mark.parametrize("forwards", [False, True])
def test_largest_default_budget_holds_the_default_number_of_tls_connections(forwards) -> None:
    native_path = Mock(io=Mock(spec=ThreadIo))
    memory = charge(World(), CLIENT_MEMORY_BYTES_MAX, Mock(), forwards=forwards, native_path=native_path)
    assert memory.count_max >= NodeSettings.__dataclass_fields__["sessions_max"].default


def test_small_inputs_are_counted_when_there_are_many_connections() -> None:
    world = World()
    member = world.primary()
    budget = member.node.clients.memory_budget
    budget.bytes_max, budget.measure_connections = 16 * MB, lambda: connections.Connections(500)
    world.run(2 * SECOND)
    world.client(member).connection.receive(b"*2\r\n$4\r\nECHO\r\n$9000\r\n" + bytes(8 * KB))
    world.run(3 * SECOND)
    assert 8 * KB <= budget.held_bytes < GROWTH_BYTES_MIN
