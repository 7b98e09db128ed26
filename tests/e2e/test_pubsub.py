"""Tests of push messages on real nodes: cluster-wide pub/sub through failovers, and invalidations for
client-side caching."""

from typing import Any

import pytest
import redis

from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import NodeId
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e


def client(cluster: RunningCluster, node: NodeId, protocol: int) -> Any:
    spec = cluster.launcher.node(node)
    return redis.Redis(
        host=spec.host, port=spec.port, protocol=protocol, socket_timeout=DEADLINE_S, decode_responses=True
    )


PROBE = "is anybody there?"


def next_message(
    subscriber: Any, kinds: tuple[str, ...] = ("message", "pmessage", "smessage")
) -> tuple[str, Any]:
    """Return the next message of one of `kinds`, skipping all others and the probe messages."""
    while True:
        message = subscriber.get_message(timeout=DEADLINE_S)
        assert message is not None, "nothing was heard"
        if message["type"] in kinds and message["data"] != PROBE:
            return message["type"], message["data"]


def receives_probe(publisher: Any, subscriber: Any) -> bool:
    publisher.publish("news", PROBE)
    return subscriber.get_message(timeout=0.5) is not None


@pytest.mark.parametrize("protocol", [2, 3])
def test_a_message_reaches_subscribers_on_every_node(cluster: RunningCluster, protocol: int) -> None:
    nodes = cluster.launcher.node_ids()
    primary = cluster.primary()
    subscribers = [client(cluster, node, protocol).pubsub() for node in nodes]
    for subscriber in subscribers:
        subscriber.subscribe("news")
        subscriber.psubscribe("n?ws")
        assert subscriber.get_message(timeout=DEADLINE_S)["type"] == "subscribe"
        assert subscriber.get_message(timeout=DEADLINE_S)["type"] == "psubscribe"
    with client(cluster, primary, protocol) as publisher:
        # A message to another shard may get lost while the nodes are still connecting to each other.
        wait_until(
            lambda: all(receives_probe(publisher, subscriber) for subscriber in subscribers),
            "all have heard once",
        )
        assert publisher.publish("news", "one") == 2, "both kinds, on this node"
        for subscriber in subscribers:
            assert [next_message(subscriber), next_message(subscriber)] == [
                ("message", "one"),
                ("pmessage", "one"),
            ]
        transaction = publisher.pipeline(transaction=True)
        transaction.publish("news", "two")
        transaction.publish("news", "three")
        transaction.execute()
        for subscriber in subscribers:
            assert [next_message(subscriber)[1] for _ in range(4)] == ["two", "two", "three", "three"]
        publisher.eval("redis.call('publish', 'news', ARGV[1])", 0, "four")
        for subscriber in subscribers:
            assert [next_message(subscriber)[1] for _ in range(2)] == ["four", "four"]
        publisher.publish("news", "end")
        for subscriber in subscribers:
            assert next_message(subscriber)[1] == "end", "and nothing twice"
    for subscriber in subscribers:
        subscriber.punsubscribe()
        assert next_message(subscriber, ("punsubscribe",))[1] == 1
        assert subscriber.ping() in (None, True)
    for subscriber in subscribers:
        subscriber.close()


def test_channel_name_of_several_megabytes_can_be_subscribed_to(cluster: RunningCluster) -> None:
    channel = "c" * (2 << 20)
    with client(cluster, cluster.primary(), 2) as publisher, publisher.pubsub() as subscriber:
        subscriber.subscribe(channel)
        assert next_message(subscriber, ("subscribe",))[1] == 1
        publisher.publish(channel, "one")
        assert next_message(subscriber) == ("message", "one")


@pytest.mark.feature("reference/commands")
def test_subscriptions_survive_a_failover(cluster: RunningCluster) -> None:
    old = cluster.primary()
    subscriber = client(cluster, old, 2).pubsub()
    subscriber.subscribe("news")
    sharded = client(cluster, old, 2).pubsub()
    sharded.ssubscribe("{k}orders")
    for each in (subscriber, sharded):
        assert each.get_message(timeout=DEADLINE_S)["data"] == 1
    assert cluster.admin.transfer(old).accepted
    wait_until(lambda: cluster.primary() != old, "another one is primary")

    def arrives(subscriber: Any, publish: str, channel: str) -> bool:
        """Publish once and return whether the message arrived. A client misses messages while it is being
        resubscribed."""
        with client(cluster, cluster.primary(), 2) as publisher:
            publisher.execute_command(publish, channel, "x")
        message = subscriber.get_message(timeout=0.1)
        return message is not None and message["data"] == "x"

    wait_until(lambda: arrives(subscriber, "PUBLISH", "news"), "the old primary's subscriber hears again")
    wait_until(lambda: arrives(sharded, "SPUBLISH", "{k}orders"), "a sharded one as well")


def test_tracking_client_receives_invalidations(cluster: RunningCluster) -> None:
    primary = cluster.primary()
    pushes: list[Any] = []
    with client(cluster, primary, 3) as writer, client(cluster, primary, 3) as plain:
        connection = plain.connection_pool.get_connection()
        connection._parser.set_invalidation_push_handler(pushes.append)

        def call(*words: str) -> Any:
            connection.send_command(*words)
            return connection.read_response()

        assert call("CLIENT", "TRACKING", "ON", "OPTIN") in (b"OK", "OK")
        writer.set("k", "1")
        call("CLIENT", "CACHING", "YES")
        assert call("GET", "k") == "1"
        writer.set("k", "2")
        wait_until(lambda: call("PING") in ("PONG", b"PONG") and len(pushes) > 0, "the key is named")
        assert pushes[0][1] in (["k"], [b"k"])
        assert call("GET", "k") == "2"
        pushes.clear()
        assert cluster.admin.transfer(primary).accepted
        wait_until(
            lambda: call("PING") in ("PONG", b"PONG") and len(pushes) > 0, "everything is to be forgotten"
        )
        assert pushes[0][1] is None
        plain.connection_pool.release(connection)


def test_a_sharded_channel_belongs_to_its_shard(cluster: RunningCluster) -> None:
    first = cluster.launcher.topology.shards[0]
    foreign = next(
        f"c{n}"
        for n in range(100)
        if cluster.launcher.topology.shard_of_slot(key_slot(b"c%d" % n)) is not first
    )
    with client(cluster, cluster.primary(), 2) as one, pytest.raises(redis.exceptions.MovedError):
        one.execute_command("SSUBSCRIBE", foreign)


def test_messages_of_different_shards_arrive_in_the_order_of_their_acknowledgements(make_cluster) -> None:
    cluster = make_cluster(shards=2)
    first, second = (client(cluster, cluster.primary(shard), 2) for shard in ("0001", "0002"))
    first.function_load(
        "#!lua name=library\n"
        "redis.register_function('send', function(_, args) return redis.call('publish', 'news', args[1]) end)"
    )
    ways = [
        lambda text: first.publish("news", text),
        lambda text: first.pipeline().publish("news", text).execute(),
        lambda text: first.eval("return redis.call('publish', 'news', ARGV[1])", 0, text),
        lambda text: first.eval("return redis.call(ARGV[1], 'news', ARGV[2])", 0, "PUBLISH", text),
        lambda text: first.fcall("send", 0, text),
    ]
    subscriber = second.pubsub()
    subscriber.subscribe("news")
    wait_until(lambda: receives_probe(first, subscriber), "a message of the other shard")
    for number in range(0, 100, 2):
        ways[number % len(ways)](number)
        second.publish("news", number + 1)
    assert [int(next_message(subscriber)[1]) for _ in range(100)] == list(range(100))


def test_message_with_a_computed_command_name_is_not_overtaken(make_cluster) -> None:
    cluster = make_cluster(shards=3)
    primaries = [cluster.primary(shard) for shard in ("0001", "0002", "0003")]
    first, second, third = (client(cluster, node, 2) for node in primaries)
    script = "return redis.call(('hsilbup'):reverse(), 'news', ARGV[1])"
    first.function_load(
        f"#!lua name=library\nredis.register_function('send', function(_, ARGV) {script} end)"
    )
    ways = [("EVAL", script), ("EVALSHA", first.script_load(script)), ("FCALL", "send")] * 20
    subscriber = second.pubsub()
    subscriber.subscribe("news")
    wait_until(lambda: receives_probe(first, subscriber), "a message of the first shard")
    wait_until(lambda: receives_probe(third, subscriber), "a message of the third shard")
    for in_transaction in (False, True):
        for way in ways:
            first.pipeline(in_transaction).execute_command(*way, 0, "early").execute()
            second.publish("news", "late")
            assert [next_message(subscriber)[1] for _ in range(2)] == ["early", "late"], way
