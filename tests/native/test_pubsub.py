"""PUBLISH, SPUBLISH and the delivery of messages on the native path."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.forwarding.upstreams import Upstream
from azimuth.cluster.front.session.order_release import OrderRelease
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.shard.routing.slots import key_slot
from tests.native.native_world import NativePlainWorld, NativeWorld, fallbacks, pipeline, replies
from tests.router.router_world import WorldRouter
from tests.support.node_world import Client, Member, text_code

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")


@pytest.fixture
def pushed_by_python(monkeypatch) -> list[bytes]:
    pushed, push = [], Session.push
    monkeypatch.setattr(Session, "push", lambda session, data: (pushed.append(data), push(session, data)))
    return pushed


def subscribe(world, member: Member, *commands: str) -> Client:
    client = world.client(member)
    for command in commands:
        client.call(*command.split())
    world.run(1_000)
    client.replies.clear()
    return client


def texts(client: Client) -> list[bytes]:
    return [message[-1] for message in client.replies]


@pytest.mark.parametrize("make_world", [NativeWorld, NativePlainWorld])
@pytest.mark.parametrize("protocol", [2, 3])
def test_messages_reach_the_subscribers_of_all_nodes(pushed_by_python, make_world, protocol) -> None:
    world = make_world()
    primary, hello = world.primary(), f"HELLO {protocol}"
    members = world.members.values()
    by_name = [subscribe(world, member, hello, "SUBSCRIBE news") for member in members]
    by_slot = [subscribe(world, member, hello, "SSUBSCRIBE news") for member in members]
    publisher, before = world.client(primary), fallbacks(primary)
    pipeline(publisher, "PUBLISH news 1", "SPUBLISH news 2", "PUBLISH news 3")
    nodes = 3 if world.plain else 1
    assert replies(publisher, 3) == [nodes] * 3
    world.run(100_000)
    assert [texts(client) for client in by_name] == [[b"1", b"3"]] * 3
    assert [texts(client) for client in by_slot] == [[b"2"]] * 3
    assert fallbacks(primary) == before
    assert pushed_by_python, "without the log, C returns batches to Python"


def test_publish_is_answered_and_reaches_other_shards_only_once_committed() -> None:
    world = NativeWorld(shards=2)
    primary = world.primary("0001")
    subscriber = subscribe(world, world.followers("0002")[0], "SUBSCRIBE news")
    publisher = world.client(primary)
    for follower in world.followers("0001"):
        world.pause(follower.id)
    pipeline(publisher, *(f"PUBLISH news {number}" for number in range(200)))
    world.run(50_000)
    assert publisher.replies == subscriber.replies == []
    for member in world.members.values():
        world.resume(member.id)
    world.run(200_000)
    assert publisher.replies == [0] * 200
    assert list(map(int, texts(subscriber))) == list(range(200)), "although this network reorders messages"


def test_spublish_for_another_shard_is_redirected() -> None:
    world = NativeWorld(shards=2)
    owner = world.topology.shard_of_slot(key_slot(b"news")).id
    other = next(shard.id for shard in world.topology.shards if shard.id != owner)
    assert text_code(world.client(world.primary(other)).call("SPUBLISH", "news", "x")) == "MOVED"


def test_message_follows_the_reply_to_the_command_that_published_it() -> None:
    world = NativeWorld()
    primary = world.primary()
    client, before = subscribe(world, primary, "HELLO 3", "SUBSCRIBE news"), fallbacks(primary)
    pipeline(client, "PUBLISH news x")
    assert replies(client, 2) == [1, [b"message", b"news", b"x"]]
    assert fallbacks(primary) == before


def test_blocked_subscriber_gets_messages() -> None:
    world = NativeWorld()
    client = subscribe(world, world.primary(), "HELLO 3", "SUBSCRIBE news")
    pipeline(client, "BLPOP q 0")
    world.run(10_000)
    world.client(world.primary()).call("PUBLISH", "news", "x")
    assert replies(client, 1) == [[b"message", b"news", b"x"]]


def test_resp2_subscriber_may_not_run_data_commands() -> None:
    world = NativeWorld()
    client = subscribe(world, world.primary(), "SUBSCRIBE news")
    assert "only (P|S)SUBSCRIBE" in str(client.call("GET", "k"))
    client.call("UNSUBSCRIBE")
    before = fallbacks(world.primary())
    assert client.call("GET", "k") is None and fallbacks(world.primary()) == before


def test_messages_keep_their_order_while_the_client_moves_between_paths() -> None:
    world = NativeWorld()
    client, publisher = subscribe(world, world.primary(), "SUBSCRIBE news"), world.client(world.primary())
    for number in range(200):
        publisher.send("PUBLISH", "news", number)
        if world.rng.random() < 0.3:
            client.send(*world.rng.choice([["PING"], ["SUBSCRIBE", "other"], ["UNSUBSCRIBE", "other"]]))
        world.run(world.rng.choice((0, 1, 300)))
    world.run(100_000)
    assert [int(reply[2]) for reply in client.replies if reply[0] == b"message"] == list(range(200))


def test_subscriber_that_does_not_read_is_disconnected() -> None:
    world = NativeWorld()
    client, publisher = subscribe(world, world.primary(), "SUBSCRIBE news"), world.client(world.primary())
    client.write = lambda data: None
    client.connection.set_backpressure(True)
    for _ in range(170):
        publisher.call("PUBLISH", "news", b"x" * 60_000)
    assert client.closed


def test_first_message_follows_the_confirmation(monkeypatch) -> None:
    world = NativeWorld()
    client = subscribe(world, world.primary(), "SUBSCRIBE other")
    delayed, on_event = [], Upstream.on_event

    def delay_data(upstream, event) -> None:
        delayed.append((upstream, event)) if event.received else on_event(upstream, event)

    with monkeypatch.context() as patch:
        patch.setattr(Upstream, "on_event", delay_data)
        patch.setattr(OrderRelease, "unsent_bytes", 0)  # or PUBLISH would wait for the confirmation
        pipeline(client, "SUBSCRIBE news")
        world.run(1_000)
        assert world.client(world.primary()).call("PUBLISH", "news", "x") == 1
    for upstream, event in delayed:
        upstream.on_event(event)
    assert [reply[0] for reply in replies(client, 2)] == [b"subscribe", b"message"]


def test_large_message_for_many_subscribers_needs_far_less_than_a_copy_for_each() -> None:
    """They subscribe at a replica. A primary needs the log in C for this, which this world lacks."""
    world, message = NativeWorld(), bytes(range(250)) * 2000
    primary = world.primary()
    member = world.followers("0001")[0]
    subscribers = [subscribe(world, member, "SUBSCRIBE news") for _ in range(60)]
    budget = member.node.clients.memory_budget
    budget.bytes_max = 16 * len(message)
    world.run(1_100_000)
    assert world.client(primary).call("PUBLISH", "news", message) == 0
    world.run_until(lambda: budget.evicted or all(client.replies for client in subscribers))
    assert not budget.evicted and all(texts(client) == [message] for client in subscribers)


@pytest.mark.nightly
def test_routers_subscribers_share_large_messages_while_they_arrive() -> None:
    world, start = NativeWorld(), bytes(range(250)) * 4000
    messages = {"a": start + b"a" * 500_000, "b": start + b"b" * 500_000}  # they differ only late
    publisher, router = world.client(world.primary()), WorldRouter(world)
    subscribers = {router.client(): channel for channel in "ab" * 20}
    for client, channel in subscribers.items():
        client.call("SUBSCRIBE", channel)
        client.replies.clear()
    world.run(1_100_000)
    for channel, message in messages.items():
        publisher.send("PUBLISH", channel, message)
    world.run_until(lambda: all(client.replies for client in subscribers))
    assert router.router.memory_budget.peak_bytes < 20 * len(messages["a"])  # for 40 subscribers
    assert all(texts(client) == [messages[channel]] for client, channel in subscribers.items())
