"""Commands of a forwarder's clients take effect in the order of their arrival, also if the earlier one needs
a new connection to its primary."""

import pytest

from azimuth.cluster.forwarder.resumption import Resumption
from azimuth.cluster.front.lanes.arrival_order import OTHER_SHARD_US
from azimuth.cluster.front.session.abandonment import WAIT_US_MAX
from azimuth.cluster.front.session.node_commands import NodeCommands
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.front.session.subscriber import Subscriber
from tests.native.arrival_cases import CASES, Step, read_input
from tests.router.forwarders import FOLLOWERS, PATHS, Forwarding, with_one_quick
from tests.router.multiplexed_world import MultiplexingRouter
from tests.router.router_world import RouterClient, WorldRouter

pytestmark = pytest.mark.nightly

FORWARDED_CASES = {
    **{name: steps for name, steps in CASES.items() if "XREAD" not in name},  # the model has no streams
    "first write": [Step("SET k v", [b"OK"]), Step("GET k", [b"v"])],
    "first read": [Step("GET k", [None]), Step("SET k v", [b"OK"])],
    "first write before a borrowed one": [Step("INCR k", [1]), Step("ECHO e; INCR k", [b"e", 2])],
    "first transaction": [Step("MULTI; INCR k; EXEC", [b"OK", b"QUEUED", [1]]), Step("INCR k", [2])],
}


SHARDED = [f"sharded_router-{path}" for path in PATHS]


@pytest.fixture(params=with_one_quick([*FOLLOWERS, *(f"plain_router-{path}" for path in PATHS), *SHARDED]))
def cluster(request, monkeypatch):
    if request.param.endswith("native"):
        monkeypatch.setattr("tests.router.forwarders.WorldRouter", MultiplexingRouter)
    return Forwarding(request.param, monkeypatch)


def ignore_handshakes(monkeypatch):
    monkeypatch.setattr(NodeCommands, "open", lambda *args: None)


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


def send_at_once(cluster, clients, steps, ending=None):
    """Send each step from its own client, and let the forwarder read all before anything else runs. That
    includes the end of the input of the client `ending`."""
    world, acceptor = cluster.world, cluster.acceptor
    owner = acceptor.router if isinstance(acceptor, WorldRouter) else acceptor.node.clients
    for client, step in zip(clients, steps, strict=True):
        client.send_all(*(tuple(command.split()) for command in step.commands.split(";")))
        read_input(owner.native_path)
    if ending is not None:
        if not ending.connection.end_of_input():
            ending.hang_up()
        read_input(owner.native_path)
    world.run(OTHER_SHARD_US // 2)
    return clients


@pytest.mark.parametrize("is_new", [True, False], ids=["new", "connected"])
def test_later_command_does_not_overtake_a_delayed_one(cluster, is_new):
    for name, steps in FORWARDED_CASES.items():
        if name != "FLUSHALL" or cluster.world.plain:  # a router refuses it with several shards
            clients = send_at_once(cluster, connect(cluster, len(steps), is_new=is_new), steps)
            assert [client.replies for client in clients] == [step.replies for step in steps], name
            for client in clients:
                client.hang_up()


def test_only_a_message_for_its_channel_waits_for_a_subscription(cluster, monkeypatch):
    steps = [
        Step("SUBSCRIBE c", []),
        Step("PUBLISH c m", []),
        Step("PUBLISH other m", [0]),
        Step("SET c v; GET c", [b"OK", b"v"]),  # a key with the channel's name
        Step("WATCH k; MULTI; INCR k; EXEC", [b"OK", b"OK", b"QUEUED", [1]]),
        Step("RPUSH q a; BLPOP q 0", [1, [b"q", b"a"]]),
    ]
    clients = connect(cluster, len(steps), is_new=True)
    for client in clients[1:]:
        client.call("PUBLISH", "other", "m")
        client.replies.clear()
    execute, postponed = Subscriber.execute, []

    def postpone_at_primary(subscriber, *args):
        if subscriber._client.farewell:
            postponed.append((subscriber, *args))
        else:
            execute(subscriber, *args)

    monkeypatch.setattr(Subscriber, "execute", postpone_at_primary)
    send_at_once(cluster, clients, steps)
    assert [client.replies for client in clients] == [step.replies for step in steps]
    [subscription] = postponed
    execute(*subscription)
    cluster.world.run_until(lambda: clients[0].replies == CASES["SUBSCRIBE"][0].replies)


def test_first_watch_sees_a_write_that_arrives_after_it(cluster):
    watcher, writer = send_at_once(
        cluster, connect(cluster, 2, is_new=True), [Step("WATCH k", []), Step("SET k v", [])]
    )
    assert watcher.replies == writer.replies == [b"OK"]
    assert watcher.pipeline(("MULTI",), ("GET", "k"), ("EXEC",))[-1] is None


@pytest.mark.parametrize(
    "commands",
    ["SET k late", "ECHO e; SET k late", "SET k late" + f"; SET k {'x' * 10_000}" * 30],
    ids=["native", "python", "large"],
)
def test_wait_for_another_client_counts_toward_the_abandonment_of_a_write(cluster, commands, monkeypatch):
    world = cluster.world
    *clients, observer = connect(cluster, 3, is_new=True)
    ignore_handshakes(monkeypatch)
    _, writer = send_at_once(cluster, clients, [Step("GET k", []), Step(commands, [])])
    if not writer.connection.end_of_input():
        writer.hang_up()
    world.run(WAIT_US_MAX)
    clients[0].hang_up()
    world.run(WAIT_US_MAX)
    assert b"OK" not in writer.replies and observer.call("GET", "k") is None


def test_end_of_input_is_noticed_behind_a_command_that_waits_for_another_client(cluster, monkeypatch):
    world, open_stream = cluster.world, NodeCommands.open
    reader, observer = connect(cluster, 2, is_new=True)
    (writer,) = connect(cluster, 1, is_new=True)
    assert writer.call("ECHO", "e") == b"e"  # with a session, its first command waits for the handshake

    def open_late(commands, *args):
        world.at(world.now + 2 * WAIT_US_MAX, lambda: commands._client.closed or open_stream(commands, *args))

    monkeypatch.setattr(NodeCommands, "open", open_late)
    steps = [Step("GET {k}read", []), Step("SET k late", []), Step("SET {k}read late", [])]
    send_at_once(cluster, [reader, writer, writer], steps, ending=writer)
    world.run(3 * WAIT_US_MAX)
    assert reader.replies == [None] and observer.call("GET", "k") is None


@pytest.mark.parametrize("large_writes", [0, 4])
def test_write_is_not_resent_if_the_end_of_input_waits_behind_another_client(
    cluster, large_writes, monkeypatch
):
    world, key, postponed = cluster.world, cluster.key, []
    reader, writer, observer = connect(cluster, 3, is_new=True)
    world.pause(world.primary().id)
    writer.connection.receive(f"SET {key} late\r\n".encode())  # C leaves an inline command to Python
    with monkeypatch.context() as slow:
        slow.setattr(Resumption, "_on_outcomes", lambda *args: postponed.append(args))
        world.run_until(lambda: bool(postponed))  # the next primary has no record of the write
        ignore_handshakes(slow)
        writes = f"SET {key}read late" + f"; SET {key}large {'x' * 50_000}" * large_writes
        send_at_once(cluster, [reader, writer], [Step(f"GET {key}read", []), Step(writes, [])], ending=writer)
    Resumption._on_outcomes(*postponed[0])
    world.run(WAIT_US_MAX)
    assert observer.call("GET", key) is None


def test_wait_for_another_client_counts_although_the_end_of_input_ends_it(cluster, monkeypatch):
    world = cluster.world
    reader, writer, observer = connect(cluster, 3, is_new=True)
    ignore_handshakes(monkeypatch)
    with monkeypatch.context() as stalled:  # as after a login, which has stalled the session
        stalled.setattr(Session, "may_block", True)
        stalled.setattr(Session, "can_use_native_path", False)
        assert writer.call("ECHO", "e") == b"e"
        send_at_once(cluster, [reader, writer], [Step("GET k", []), Step("SET k late", [])])
        world.run(WAIT_US_MAX)
        send_at_once(cluster, [], [], ending=writer)
    reader.hang_up()
    world.run(WAIT_US_MAX)
    assert observer.call("GET", "k") is None


def test_pause_counts_toward_the_abandonment_of_a_write_that_waits_for_another_client(cluster):
    *clients, observer = connect(cluster, 3, is_new=True)
    cluster.pause_forwarder(WAIT_US_MAX + 10_000)
    for client, command in zip(clients, [("GET", "k"), ("SET", "k", "late")], strict=True):
        client.send(*command)
        cluster.world.run(1_000)
    if not clients[1].connection.end_of_input():
        clients[1].hang_up()
    cluster.world.run(2 * WAIT_US_MAX)
    assert clients[0].replies == [None] and observer.call("GET", "k") is None


@pytest.mark.parametrize("cluster", SHARDED, indirect=True)
def test_handshake_with_a_stalled_shard_prolongs_no_wait_for_another_shard(cluster, monkeypatch):
    clients = connect(cluster, 4, is_new=True)
    ignore_handshakes(monkeypatch)
    steps = [
        Step("GET q", []),
        Step("SET q v", []),
        Step("ECHO e; INCR k", [b"e", 1]),  # `k` and `q` are in different shards
        Step("GET k", [b"1"]),
    ]
    send_at_once(cluster, clients, steps)
    assert [client.replies for client in clients] == [step.replies for step in steps]


@pytest.mark.parametrize("cluster", SHARDED, indirect=True)
def test_pipeline_that_waits_for_a_stalled_shard_delays_other_shards_only_briefly(cluster, monkeypatch):
    clients = connect(cluster, 2, is_new=True)
    ignore_handshakes(monkeypatch)
    send_at_once(cluster, clients, [Step("GET q; SET k v", []), Step("GET k", [])])
    cluster.world.run(OTHER_SHARD_US)
    assert [client.replies for client in clients] == [[], [None]]


def test_order_outlasts_a_slow_handshake(cluster, monkeypatch):
    world = cluster.world
    clients = connect(cluster, 2, is_new=True)
    primaries = [member for member in world.members.values() if member.node.raft.leader == member.id]
    for primary in primaries:
        world.client(primary).call("CLIENT", "PAUSE", "400", "ALL")
    steps = CASES["SUBSCRIBE"]
    send_at_once(cluster, clients, steps)
    world.run(500_000)
    assert [client.replies for client in clients] == [step.replies for step in steps]


def test_order_outlasts_a_pause_of_the_forwarder(cluster):
    clients, steps = connect(cluster, 2, is_new=True), FORWARDED_CASES["first write"]
    cluster.pause_forwarder(WAIT_US_MAX + 10_000)
    send_at_once(cluster, clients, steps)
    cluster.world.run(WAIT_US_MAX)
    assert [client.replies for client in clients] == [step.replies for step in steps]
