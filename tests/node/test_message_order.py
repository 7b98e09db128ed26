"""With several shards, a publisher gets its reply when every shard has its message, so none is overtaken."""

from dataclasses import replace

import pytest

from azimuth.cluster.front.session.outage_wait import REPLY_WAIT_US
from azimuth.cluster.shard.routing.gossip import Publication
from azimuth.cluster.sim.model import connection_commands, data
from azimuth.cluster.sim.model.engine import ModelEngine
from tests.node.sharded_world import FIRST, SECOND, SECOND_SHARD, key_of, stop, with_shards
from tests.node.subscribers import (
    deliver_publications,
    drop_publications,
    members_of,
    subscriber,
    texts,
)
from tests.router.router_world import WorldRouter
from tests.support.node_world import Client, World, transport_of

pytestmark = pytest.mark.ci

SCRIPT = "return redis.call('publish', 'news', ARGV[2])"
BY_ARGUMENT = "return redis.call(ARGV[1], 'news', ARGV[2])"
COMPUTED = "return redis.call('PUB' .. 'LISH', 'news', ARGV[2])"
LIBRARY = "#!lua name=library\nredis.register_function('f', function() return redis.call('%s') end)"


def cut_off_messages(world: World, sender: str, receiver: str) -> None:
    """Drop the messages that one shard relays to another."""
    deliver = world.deliver
    world.deliver = lambda member, to, message: (
        (isinstance(message, Publication) and member.id.startswith(sender) and to.startswith(receiver))
        or deliver(member, to, message)
    )


def send_all(client: Client, commands: list[tuple]) -> None:
    for command in commands:
        client.send(*command)


@pytest.fixture
def scripts_publish(monkeypatch):
    """Let every script of the model engine publish its last argument from the client."""

    def run(engine, lane, argv):
        return engine.call([b"PUBLISH", b"news", argv[5]])

    monkeypatch.setitem(connection_commands.HANDLERS, b"eval", run)


@pytest.mark.parametrize(
    "way", ["command", "replica", "transaction", "watch", "script", "argument", "computed"]
)
def test_message_does_not_overtake_an_acknowledged_one_of_another_shard(way, scripts_publish):
    world = with_shards(3)
    client, key = subscriber(world, world.primary("0003")), key_of(world, FIRST)
    publisher = world.client(members_of(world)[way == "replica"])
    transaction = [("MULTI",), ("SET", key, 1), ("PUBLISH", "news", "first"), ("EXEC",)]
    commands = {
        "transaction": transaction,
        "watch": [("WATCH", key), *transaction],
        "script": [("EVAL", SCRIPT, 1, key, "unused", "first")],
        "computed": [("EVAL", COMPUTED, 1, key, "unused", "first")],
        "argument": [("EVAL", BY_ARGUMENT, 1, key, "PUBLISH", "first")],
    }.get(way, [("PUBLISH", "news", "first")])
    for _ in range(3):  # the native path learns a script from its first call
        cut_off_messages(world, FIRST, "0003")
        world.at(world.now + 300_000, lambda: deliver_publications(world))
        publisher.replies.clear()
        send_all(publisher, commands)
        world.run_until(lambda: len(publisher.replies) == len(commands))
        world.client(world.primary(SECOND_SHARD)).call("PUBLISH", "news", "second")
        world.run(SECOND)
    assert texts(client) == [b"first", b"second"] * 3


@pytest.mark.parametrize("name", ["publish", "PUB' .. 'LISH"])
def test_function_waits_only_while_a_library_may_publish(name, monkeypatch):
    boot = ModelEngine.boot
    monkeypatch.setattr(ModelEngine, "boot", lambda self: (setattr(self, "has_functions", True), boot(self)))
    world = with_shards(2)
    primary, key = world.primary(), key_of(world, FIRST)
    client, publishers = world.client(primary), primary.node.clients.cross_shard.publishers
    assert client.call("FUNCTION", "LOAD", LIBRARY % "ping") == b"library"
    client.call("FCALL", "f", 1, key)
    world.run(1_000)
    assert publishers.commands == {"publish"}
    assert client.call("FUNCTION", "LOAD", "REPLACE", LIBRARY % name) == b"library"
    monkeypatch.setitem(
        data.HANDLERS, b"fcall", lambda db, argv: primary.engine.call([b"PUBLISH", b"news", b"x"])
    )
    for _ in range(2):
        drop_publications(world)
        client.replies.clear()
        client.send("FCALL", "f", 1, key)
        world.run(SECOND)
        assert client.replies == []
        deliver_publications(world)
        world.run_until(lambda: client.replies == [0])


def test_pipeline_keeps_its_order_and_is_not_stalled():
    world = with_shards(2)
    publisher, key = world.client(world.primary()), key_of(world, FIRST)
    drop_publications(world)
    send_all(publisher, [("PUBLISH", "news", 1), ("PING",), ("PUBLISH", "news", 2), ("INCR", key)])
    world.run(100_000)
    assert publisher.replies == [] and world.client(world.primary()).call("INCR", key) == 2
    deliver_publications(world)
    world.run(SECOND)
    assert publisher.replies == [0, b"PONG", 0, 1]


def test_dead_shard_delays_publishers_once_and_no_other_client():
    world = with_shards(2)
    stop(world, SECOND_SHARD)
    publisher, at_replica, _ = map(world.client, members_of(world))
    publisher.send("PUBLISH", "news", "x")
    at_replica.send("PUBLISH", "news", "y")
    assert world.client(world.primary()).call("INCR", key_of(world, FIRST), within_us=100_000) == 1
    world.run_until(lambda: publisher.replies == at_replica.replies == [0], 4 * SECOND)
    assert publisher.call("PUBLISH", "news", "z", within_us=100_000) == 0


def test_planned_failover_does_not_wait_long_for_a_dead_shard():
    world = with_shards(2)
    stop(world, SECOND_SHARD)
    old = world.primary()
    publisher, writer = world.client(old), world.client(old)
    publisher.send("PUBLISH", "news", "x")
    world.run(20_000)
    old.node.transfers.start_on_request(None)
    assert "MOVED" in str(writer.call("INCR", key_of(world, FIRST)))
    assert publisher.replies == [0] and world.primary() is not old


@pytest.mark.parametrize("fails_over", [False, True])
def test_message_that_was_given_up_does_not_arrive_behind_a_later_one(fails_over):
    world = with_shards(3)
    sender, receiver = world.primary(), world.primary("0003")
    client = subscriber(world, receiver)
    world.cut |= {frozenset((member.id, receiver.id)) for member in members_of(world)}
    for text in ("timed out", "given up at once"):
        assert world.client(sender).call("PUBLISH", "news", text) == 0
    world.client(world.primary(SECOND_SHARD)).call("PUBLISH", "news", "later")
    if fails_over:
        world.crash(sender.id)
    world.heal()
    world.run(5 * SECOND)
    assert texts(client) == [b"later"] and client.closed


def test_subscriber_that_comes_behind_the_report_of_a_loss_learns_of_a_further_one():
    world = with_shards(2)
    sender, receiver = world.primary(), world.primary(SECOND_SHARD)
    relay = sender.node.clients.cross_shard.relay
    relay.on_confirmed = lambda shard, numbers: None
    world.client(sender).call("PUBLISH", "news", "timed out")
    world.run(SECOND)
    client = subscriber(world, receiver)
    world.client(sender).call("PUBLISH", "news", "given up at once")
    del relay.on_confirmed
    world.run(SECOND)
    assert client.closed


def test_planned_failovers_of_two_shards_answer_the_waiting_publishers_of_both():
    world = with_shards(2)
    shards = [members_of(world, shard) for shard in (FIRST, SECOND_SHARD)]
    publishers = [world.client(members[0]) for members in shards]
    drop_publications(world)
    for publisher in publishers:
        publisher.send("PUBLISH", "news", "x")
    world.run(50_000)
    for old, successor, _ in shards:
        old.node.transfer(successor.id)
    deliver_publications(world)
    world.run(SECOND)
    assert [publisher.replies for publisher in publishers] == [[0], [0]]
    assert all(successor.node.is_primary for _, successor, _ in shards)


@pytest.mark.parametrize("way", ["command", "transaction", "script"])
def test_reply_that_a_router_finds_in_the_log_waits_for_the_relay_only_behind_a_message(way, scripts_publish):
    world = with_shards(2)
    router, key = WorldRouter(world), key_of(world, FIRST)
    publisher, other = router.client(), router.client()
    client = subscriber(world, world.primary(SECOND_SHARD))
    for one in (publisher, other):
        one.call("EXISTS", key)
        one.replies.clear()
    *opening, last = {
        "command": [("PUBLISH", "news", "x")],
        "transaction": [("MULTI",), ("EXISTS", key), ("PUBLISH", "news", "x"), ("EXEC",)],
        "script": [("EVAL", SCRIPT, 1, key, "unused", "x")],
    }[way]
    for command in opening:
        publisher.call(*command)
    publisher.replies.clear()
    for session in world.primary().node.clients.sessions.values():
        transport_of(session).write = lambda data: None
    drop_publications(world)
    publisher.send_all(last, ("INCR", f"{{{key}}}later"))
    other.send("INCR", f"{{{key}}}other")
    world.run(100_000)
    assert other.replies == [] and world.client(world.primary()).call("GET", f"{{{key}}}other") == b"1"
    world.crash(world.primary().id)
    world.run(SECOND + SECOND // 2)
    assert publisher.replies == [] and other.replies == [1]
    deliver_publications(world)
    world.run(SECOND)
    assert publisher.replies == [[0, 0] if opening else 0, 1] and texts(client) == [b"x"]


def test_publisher_gets_its_reply_before_its_library_retries_although_elections_are_slow(monkeypatch):
    world = with_shards(2)
    primary = world.primary()
    raft = replace(primary.node.settings.raft, election_timeout_min_ms=500, election_timeout_max_ms=1000)
    monkeypatch.setattr(primary.node, "settings", replace(primary.node.settings, raft=raft))
    stop(world, SECOND_SHARD)
    assert world.client(primary).call("PUBLISH", "news", "x", within_us=REPLY_WAIT_US + SECOND // 2) == 0
