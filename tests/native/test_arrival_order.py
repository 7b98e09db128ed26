"""Commands of different clients take effect in the order of their arrival, as on one Valkey."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.sim.model.lane import ModelLane
from tests.native.arrival_cases import CASES, MESSAGE, WATCH_CASE, Step, check_over_sockets, read_input
from tests.native.native_world import NativePlainWorld, NativeWorld, pipeline, replies
from tests.node.plain_world import PlainWorld
from tests.support.node_world import World
from tests.support.stock_engine import stock_engine, valkey_binary

WORLDS = [World, PlainWorld, *([] if native.core is None else [NativeWorld, NativePlainWorld])]


def connect(world, count):
    clients = [world.client(world.primary()) for _ in range(count)]
    for client in clients:
        client.call("EXISTS", "k")
    world.run(10_000)
    return clients


def send_at_once(world, clients, steps):
    """Send each step on its own connection, and let the node read all of them before anything else runs."""
    native_path = world.primary().node.clients.native_path
    for client, step in zip(clients, steps, strict=True):
        pipeline(client, *step.commands.split(";"))
        read_input(native_path)


@pytest.mark.process
@pytest.mark.parametrize("name", CASES)
def test_stock_valkey_gives_the_expected_replies(name):
    with stock_engine(valkey_binary()) as engine:
        check_over_sockets(engine.connect, CASES[name])


@pytest.mark.parametrize("make_world", WORLDS)
def test_later_command_does_not_overtake_a_delayed_one(make_world):
    world = make_world()
    for name, steps in CASES.items():
        if "XREAD" not in name:  # the model has no streams
            clients = connect(world, len(steps))
            assert clients[0].call("FLUSHALL") == b"OK"
            send_at_once(world, clients, steps)
            world.run(100_000)
            assert [client.replies for client in clients] == [step.replies for step in steps], name
            for client in clients:
                client.hang_up()


@pytest.mark.parametrize("make_world", WORLDS)
@pytest.mark.parametrize("end", ["hangup", "kill", "loss of all lanes"])
def test_write_waits_for_one_in_an_engine_connection_that_has_ended(make_world, end, monkeypatch):
    world = make_world()
    leaving, staying = connect(world, 2)
    assert leaving.call("WATCH", "other") == b"OK"  # it gets its own engine connection
    write, unread = ModelLane.write, []

    def write_slowly(lane, data):
        if b"old" in data:
            lane.close = lambda: None  # the engine still reads what was sent before a close
            unread.append(lambda: write(lane, data))
        else:
            write(lane, data)

    monkeypatch.setattr(ModelLane, "write", write_slowly)
    monkeypatch.setattr(world.primary().engine, "ping", unread.append)
    pipeline(leaving, "MULTI", "SET k " + "old" * 6_000, "EXEC")
    world.run_until(lambda: bool(unread))
    if end == "hangup":
        leaving.hang_up()
    elif end == "kill":
        assert staying.call("CLIENT", "KILL", "ID", leaving.session.id) == 1
    else:
        world.primary().node.lose_lanes()
    world.run(1_000)
    staying.send("SET", "k", "new")
    world.run(5_000)
    monkeypatch.undo()
    for read in unread:
        read()
    world.run(50_000)
    assert staying.call("GET", "k") == b"new"


@pytest.mark.parametrize("make_world", WORLDS)
def test_watch_sees_a_write_that_arrives_after_it(make_world):
    world = make_world()
    watcher, writer = clients = connect(world, 2)
    send_at_once(world, clients, WATCH_CASE)
    assert replies(watcher, 1) == replies(writer, 1) == [b"OK"]
    pipeline(watcher, "MULTI", "GET k", "EXEC")
    assert replies(watcher, 3) == [b"OK", b"QUEUED", None]


@pytest.mark.parametrize("make_world", WORLDS)
def test_client_that_stays_in_python_waits_for_an_earlier_command(make_world):
    world = make_world()
    subscriber, publisher = clients = connect(world, 2)
    publisher.call("HELLO", "3")
    assert publisher.call("CLIENT", "TRACKING", "ON") == b"OK"
    send_at_once(world, clients, [Step("SET k v; SUBSCRIBE c", []), Step("PUBLISH c m", [])])
    assert replies(publisher, 1) == [1] and replies(subscriber, 3)[-1] == MESSAGE


@pytest.mark.parametrize("make_world", WORLDS)
def test_pipeline_of_watched_transactions_reaches_the_engine_without_waiting_for_a_commit(make_world):
    world = make_world()
    writer, reader = clients = connect(world, 2)
    part = "WATCH k; INCR k; MULTI; INCR k; EXEC; WATCH k; MULTI; INCR k; EXEC; MULTI; INCR k; EXEC"
    first_index = world.primary().node.raft.last_index
    send_at_once(world, clients, [Step("; ".join(["ECHO python", *[part] * 10]), []), Step("GET k", [])])
    assert replies(writer, 121)[-12:] == [
        *(b"OK", 28, b"OK", b"QUEUED", None),
        *(b"OK", b"OK", b"QUEUED", [29]),
        *(b"OK", b"QUEUED", [30]),
    ]
    assert replies(reader, 1) == [b"30"]
    assert world.primary().node.raft.last_index - first_index < 10
