"""Commands of a forwarder's clients take effect in the order of their arrival, also if the earlier one needs
a new connection to its primary."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.session.node_commands import NodeCommands
from tests.native.arrival_cases import CASES, Step
from tests.router.forwarders import Forwarding
from tests.router.multiplexed_world import MultiplexingRouter
from tests.router.router_world import RouterClient, WorldRouter

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")

ARRIVAL_US_MAX = 250_000  # as in order.h
FORWARDED_CASES = {
    **{name: steps for name, steps in CASES.items() if "XREAD" not in name},  # the model has no streams
    "first write": [Step("SET k v", [b"OK"]), Step("GET k", [b"v"])],
    "first read": [Step("GET k", [None]), Step("SET k v", [b"OK"])],
    "first write before a borrowed one": [Step("INCR k", [1]), Step("ECHO e; INCR k", [b"e", 2])],
    "first transaction": [Step("MULTI; INCR k; EXEC", [b"OK", b"QUEUED", [1]]), Step("INCR k", [2])],
}


@pytest.fixture(params=["follower", "plain_router", "sharded_router"])
def cluster(request, monkeypatch):
    monkeypatch.setattr("tests.router.forwarders.WorldRouter", MultiplexingRouter)
    return Forwarding(f"{request.param}-native", monkeypatch)


def connect(cluster, count, *, is_new):
    """Return clients that have connections to the primaries, except for the first one if it `is_new`."""
    clients = [RouterClient(cluster.world, cluster.acceptor) for _ in range(count)]
    for client in clients:
        for key in "kqc" if client is not clients[0] or not is_new else "":
            assert client.call("DEL", key) in (0, 1)
        assert client.call("PING") == b"PONG"
        client.replies.clear()
    cluster.world.run(10_000)
    return clients


def send_at_once(cluster, clients, steps):
    """Send each step from its own client, and let C read all of them before Python runs."""
    world, acceptor = cluster.world, cluster.acceptor
    owner = acceptor.router if isinstance(acceptor, WorldRouter) else acceptor.node.clients
    core = owner.native_path.core
    for client, step in zip(clients, steps, strict=True):
        client.send_all(*(tuple(command.split()) for command in step.commands.split(";")))
        while core.poll():
            core.turn()
            core.pass_news()
    world.run(ARRIVAL_US_MAX // 2)
    return clients


@pytest.mark.parametrize("is_new", [True, False], ids=["new", "connected"])
def test_later_command_does_not_overtake_a_delayed_one(cluster, is_new):
    for name, steps in FORWARDED_CASES.items():
        if name != "FLUSHALL" or cluster.world.plain:  # a router refuses it with several shards
            clients = send_at_once(cluster, connect(cluster, len(steps), is_new=is_new), steps)
            assert [client.replies for client in clients] == [step.replies for step in steps], name
            for client in clients:
                client.hang_up()


def test_first_watch_sees_a_write_that_arrives_after_it(cluster):
    watcher, writer = send_at_once(
        cluster, connect(cluster, 2, is_new=True), [Step("WATCH k", []), Step("SET k v", [])]
    )
    assert watcher.replies == writer.replies == [b"OK"]
    assert watcher.pipeline(("MULTI",), ("GET", "k"), ("EXEC",))[-1] is None


@pytest.mark.parametrize("commands", ["SET k late", "ECHO e; SET k late"], ids=["native", "python"])
def test_wait_for_another_client_counts_toward_the_abandonment_of_a_write(cluster, commands, monkeypatch):
    world = cluster.world
    clients = connect(cluster, 2, is_new=True)
    monkeypatch.setattr(NodeCommands, "open", lambda *args: None)  # the new client's handshake gets no answer
    _, writer = send_at_once(cluster, clients, [Step("GET k", []), Step(commands, [])])
    if not writer.connection.end_of_input():
        writer.hang_up()
    world.run(2 * ARRIVAL_US_MAX)
    assert b"OK" not in writer.replies and writer.closed


@pytest.mark.parametrize("cluster", ["sharded_router"], indirect=True)
def test_handshake_with_a_stalled_shard_prolongs_no_wait_for_another_shard(cluster, monkeypatch):
    clients = connect(cluster, 4, is_new=True)
    monkeypatch.setattr(NodeCommands, "open", lambda *args: None)  # the new client's handshake gets no answer
    steps = [
        Step("GET q", []),
        Step("SET q v", []),
        Step("ECHO e; INCR k", [b"e", 1]),  # `k` and `q` are in different shards
        Step("GET k", [b"1"]),
    ]
    send_at_once(cluster, clients, steps)
    assert [client.replies for client in clients] == [step.replies for step in steps]
