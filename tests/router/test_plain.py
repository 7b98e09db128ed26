"""A router in front of a plain cluster."""

import pytest

from azimuth.cluster.errors import Err
from tests.node.plain_world import PlainWorld
from tests.router.router_world import SECOND, WorldRouter
from tests.support.node_world import text, text_code


@pytest.fixture
def world():
    world = PlainWorld(seed=2)
    world.primary()
    return world


def test_keys_of_any_slots_and_databases_work_together(world):
    client = WorldRouter(world).client()
    assert client.pipeline(("MSET", "a", 1, "b", 2), ("SELECT", 3), ("GET", "a"), ("SELECT", 0)) == [
        b"OK", b"OK", None, b"OK",
    ]  # fmt: skip
    assert client.pipeline(("MULTI",), ("INCR", "a"), ("INCR", "b"), ("EXEC",))[-1] == [2, 3]
    assert world.client(world.primary()).call("GET", "b") == b"3"


@pytest.mark.parametrize("fault", ["crash", "pause", "isolate"])
def test_idle_client_keeps_its_connection_and_state_when_the_primary_is_lost(world, fault):
    router = WorldRouter(world)
    client, subscriber = router.client(), router.client()
    client.pipeline(("SELECT", 2), ("SET", "a", 1))
    subscriber.call("SUBSCRIBE", "news")
    old = world.primary().id
    getattr(world, fault)(old)
    world.primary(but=old)
    world.run(SECOND // 2)
    assert client.pipeline(("INCR", "a"), ("PUBLISH", "news", "x")) == [2, 1]
    world.run_until(lambda: subscriber.replies[-1] == [b"message", b"news", b"x"])


def test_command_fails_without_effect_if_there_is_no_primary_for_too_long(world):
    client = WorldRouter(world, primary_wait_us=SECOND).client()
    for node in world.members:
        world.crash(node)
    world.run(SECOND // 10)
    assert text_code(client.call("INCR", "a")) == "LOADING"


@pytest.mark.parametrize("command", ["PSYNC ? -1", "SENTINEL masters", "AZIMUTH.ROUTES -", "CLUSTER SLOTS"])
def test_commands_for_nodes_are_refused(world, command):
    client = WorldRouter(world).client()
    assert text(client.call(*command.split())).startswith("ERR ")
    assert client.call("PING") == b"PONG"


def test_monitor_shows_other_clients_commands_until_reset(world):
    router = WorldRouter(world)
    monitor, client = router.client(), router.client()
    assert monitor.call("MONITOR") == b"OK"
    client.call("SET", "a", 1)
    world.run_until(lambda: monitor.replies[-1].endswith(b'"SET" "a" "1"'))
    assert monitor.call("RESET") == b"RESET"
    client.call("SET", "b", 1)
    assert monitor.replies[-1] == b"RESET"


def test_client_list_and_kill_cover_the_routers_clients(world):
    router = WorldRouter(world)
    client, other = router.client(), router.client()
    other.pipeline(("CLIENT", "SETNAME", "other"), ("GET", "a"))
    assert client.call("CLIENT", "LIST").count(b"name=other") == 1
    assert client.call("CLIENT", "KILL", "ID", other.call("CLIENT", "ID")) == 1
    assert other.closed


def test_clients_beyond_the_limit_are_refused(world):
    router = WorldRouter(world, sessions_max=4)
    clients = [router.client(), router.client()]
    with pytest.raises(Err, match="max number of clients from one address"):
        router.client()
    clients[0].hang_up()
    assert router.client().call("PING") == b"PONG"


def test_client_that_exceeds_the_memory_budget_is_disconnected(world):
    router = WorldRouter(world, client_memory_bytes_max=1 << 20, keeps_memory_limit=True)
    small, large = router.client(), router.client()
    large.send_all(("MULTI",), *[("SET", "a", bytes(100_000))] * 20)
    world.run_until(lambda: large.closed)
    assert small.call("SET", "a", 1) == b"OK"


@pytest.mark.parametrize("arguments", [[bytes(2 << 20)], ["a"] * 20_000], ids=["long", "many"])
def test_command_that_does_not_fit_the_memory_budget_is_refused(world, arguments):
    client = WorldRouter(world, client_memory_bytes_max=1 << 20, keeps_memory_limit=True).client()
    assert "exceeds 1048576 bytes of memory; it was not executed" in str(client.call("DEL", *arguments))
    assert client.call("SET", "a", 1) == b"OK"


def test_router_that_other_machines_can_reach_refuses_a_cluster_without_users(world):
    with pytest.raises(Err, match="create a user"):
        WorldRouter(world, needs_users=True).client()
