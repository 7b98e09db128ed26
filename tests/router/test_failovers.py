"""Commands that are in flight at a router when their primary is lost take effect exactly once."""

import pytest

from tests.node.plain_world import PlainWorld
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of, with_shards
from tests.router.forwarders import Forwarding, every_forwarder
from tests.router.router_world import FAULTS, SECOND, WorldRouter, fail_primary
from tests.support.node_world import text_code, transport_of

pytestmark = pytest.mark.nightly


@pytest.fixture(params=["plain", "sharded"])
def world(request):
    world = PlainWorld(seed=2) if request.param == "plain" else with_shards(2)
    world.primary()
    world.run(SECOND)
    return world


@pytest.mark.parametrize("fault", FAULTS)
def test_pipelines_and_blocked_pops_survive_faults_at_any_moment(world, fault):
    a, b = ("a", "b") if world.plain else (key_of(world, FIRST), key_of(world, SECOND_SHARD))
    router = WorldRouter(world)
    writer, worker, queue = router.client(), router.client(), f"{{{a}}}queue"
    writer.pipeline(("SET", a, 0), ("SET", b, 0))
    for number, delay_us in enumerate([0, 300, 1_500, 3_000, 6_000], 1):
        worker.send("BLPOP", queue, 0)
        world.run(SECOND // 10)
        writer.replies.clear()
        writer.send_all(
            ("GET", a),
            ("RPUSH", queue, number),
            ("INCR", a),
            ("INCR", b),
            ("MULTI",),
            ("DECR", a),
            ("INCR", a),
            ("EXEC",),
        )
        world.run(delay_us)
        fail_primary(world, fault)
        assert writer.replies[:4] == [b"%d" % (number - 1), 1, number, number]
        assert writer.replies[4:] == [b"OK", b"QUEUED", b"QUEUED", [number - 1, number]]
        assert worker.replies[number - 1 :] == [[queue.encode(), b"%d" % number]]
    assert writer.pipeline(("GET", a), ("GET", b), ("LLEN", queue)) == [b"5", b"5", 0]


def test_blocked_client_waits_through_many_failovers(world):
    router, queue = WorldRouter(world), "queue" if world.plain else key_of(world, FIRST)
    worker = router.client()
    worker.send("BLPOP", queue, 0)
    for _ in range(4):
        world.run(5 * SECOND)
        fail_primary(world, "crash")
    router.client().call("RPUSH", queue, "job")
    world.run_until(lambda: worker.replies == [[queue.encode(), b"job"]])


@pytest.mark.parametrize("accepts_indoubt", [False, True])
@pytest.mark.parametrize("fault", ["crash", "pause"])
def test_write_stays_in_doubt_if_no_primary_follows(world, fault, accepts_indoubt):
    client = WorldRouter(world, primary_wait_us=SECOND, closes_in_doubt=True).client()
    key = "a" if world.plain else key_of(world, FIRST)
    client.pipeline(("CLIENT", "CAPA", "indoubt" if accepts_indoubt else "other"), ("SET", key, 1))
    client.replies.clear()
    client.send("INCR", key)
    world.run(100)
    for node in world.members:
        getattr(world, fault)(node)
    world.run_until(lambda: client.closed or bool(client.replies), 10 * SECOND)
    assert list(map(text_code, client.replies)) == ["INDOUBT"] * accepts_indoubt


def test_connection_to_an_earlier_term_of_the_same_primary_is_given_up(world, monkeypatch):
    key = "a" if world.plain else key_of(world, FIRST)
    router, primary = WorldRouter(world), world.primary()
    worker = router.client()
    worker.send("BLPOP", key, 0)
    world.run(SECOND // 10)
    for session in primary.node.clients.sessions.values():
        if session.pipeline.binding is not None:  # as after a power cut, the router gets no sign of its end
            transport = transport_of(session)
            transport.write = transport.close = transport.abort = lambda *data: None
    with monkeypatch.context() as unnoticed:
        unnoticed.setattr(router.router.routes, "add_report", lambda *_: None)
        primary.node.transfer(None)
        successor = world.primary(but=primary.id)
        world.run(SECOND)
        successor.node.transfer(primary.id)
        assert world.primary(but=successor.id) is primary
    assert router.client().call("RPUSH", key, "x") == 1
    world.run(3 * SECOND)
    assert worker.replies == [[key.encode(), b"x"]]


def test_command_is_sent_again_in_the_protocol_that_was_chosen_after_a_watch(world):
    key = "a" if world.plain else key_of(world, FIRST)
    client = WorldRouter(world).client()
    client.pipeline(("WATCH", key), ("HELLO", 3), ("UNWATCH",))
    world.run(SECOND // 10)
    client.raw = b""
    world.pause(world.primary().id)
    client.pipeline(("INCR", key), ("GET", f"{{{key}}}none"))
    assert client.raw == b":1\r\n_\r\n"


@every_forwarder
def test_commands_at_the_primary_wait_for_the_end_of_a_slow_planned_failover(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, client, primary = setup.world, setup.client(), setup.world.primary().node
    with monkeypatch.context() as slow:
        slow.setattr(primary, "lanes_busy", lambda: True)
        primary.transfer(setup.successor.id)
        client.send_all(("INCR", setup.key), ("GET", setup.key))
        for _ in range(3):
            primary.replica.extend_drain()
            world.run(primary.settings.unavailable_wait_us // 2)
        assert primary.replica.draining_to == setup.successor.id
    world.run_until(lambda: len(client.replies) == 2)
    assert client.replies == [1, b"1"]
