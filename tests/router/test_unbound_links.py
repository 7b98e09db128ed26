"""A connection that a primary of the previous release has left unbound settles writes later."""

import pytest

from tests.node.sharded_world import SECOND
from tests.router.forwarders import FOLLOWERS, PATHS, Forwarding, with_one_quick
from tests.router.router_world import WorldRouter
from tests.support.unbound import leave_connections_unbound

ROUTERS = [f"{kind}_router-{path}" for kind in ("plain", "sharded") for path in PATHS]


@pytest.fixture(params=with_one_quick([*FOLLOWERS, *ROUTERS]))
def unbound(request, monkeypatch):
    """A cluster whose primary has just become able to bind connections, and a client from before that."""
    monkeypatch.setattr("azimuth.cluster.node.clients.manager.UNBOUND_US", SECOND)
    with pytest.MonkeyPatch.context() as restart:
        leave_connections_unbound(restart)
        cluster = Forwarding(request.param, monkeypatch)
        return cluster, cluster.client()


@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "busy"])
def test_write_survives_a_power_cut_of_a_primary_that_has_become_able_to_bind(unbound, is_busy):
    cluster, client = unbound
    world, writes = cluster.world, 100 * is_busy
    cluster.delay_replies(50_000)  # so that a busy client always has a write in flight
    for _ in range(100):
        if is_busy:
            client.send("INCR", cluster.key)
        world.run(20_000)
    world.pause(world.primary().id)
    client.send("INCR", cluster.key)
    world.run_until(lambda: client.closed or len(client.replies) > writes)
    assert client.replies == list(range(1, writes + 2))


def test_replacement_waits_for_a_slow_write(unbound):
    cluster, client = unbound
    assert cluster.world.client(cluster.world.primary()).call("CLIENT", "PAUSE", 3000, "WRITE") == b"OK"
    assert client.call("INCR", cluster.key) == 1


def test_replacement_waits_for_a_watched_transaction(unbound):
    cluster, client = unbound
    assert client.call("WATCH", cluster.key) == b"OK"
    cluster.world.run(2 * SECOND)
    assert client.pipeline(("MULTI",), ("INCR", cluster.key), ("EXEC",))[-1] == [1]


@pytest.mark.parametrize("command", ["WATCH KEY", "CLIENT TRACKING ON", "BLPOP KEYlist 0.1"])
@pytest.mark.parametrize("is_in_flight", [False, True])
def test_client_is_served_if_it_comes_to_need_a_link_that_is_being_replaced(unbound, command, is_in_flight):
    cluster, client = unbound
    acceptor = cluster.acceptor
    owner = acceptor.router if isinstance(acceptor, WorldRouter) else acceptor.node.clients
    cluster.delay_replies(30_000)
    client.send(*command.replace("KEY", cluster.key).split())
    if is_in_flight:
        cluster.world.run(1_000)
    owner.forwarder.replace_unbound_links(lambda node: True)
    client.send_all(("DBSIZE",), ("INCR", cluster.key))
    cluster.world.run(SECOND // 2)
    assert client.replies == [None if "BLPOP" in command else b"OK", 0, 1]
