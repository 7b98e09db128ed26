"""A subscriber behind a follower or a router gets each acknowledged message once, or is disconnected."""

import pytest

from azimuth.cluster.node.messages import replay
from azimuth.cluster.shard.routing.gossip import Publication
from azimuth.cluster.shard.routing.slots import key_slot
from tests.node.plain_world import PlainWorld
from tests.router.router_world import SECOND, WorldRouter
from tests.support.node_world import Client, World, text_code

pytestmark = pytest.mark.nightly

FAULTS = ["crash", *(pytest.param(fault, marks=pytest.mark.nightly) for fault in ("isolate", "planned"))]


class Setup:
    """A cluster, and the way in which its subscribers connect."""

    def __init__(self, kind: str) -> None:
        self.world = world = World(seed=3, shards=2) if kind == "sharded" else PlainWorld(seed=3)
        for shard in world.topology.shards:
            world.primary(shard.id)
        self.follower = self.followers()[0]
        self.router = None if kind == "follower" else WorldRouter(world, primary_wait_us=2 * SECOND)

    def followers(self, shard="0001"):
        primary = self.world.primary(shard)
        nodes = self.world.topology.shard(shard).nodes
        return [self.world.members[node.id] for node in nodes if node.id != primary.id]

    def client(self) -> Client:
        return self.world.client(self.follower) if self.router is None else self.router.client()

    def subscriber(self, *commands: str) -> Client:
        client = self.client()
        for command in commands:
            client.call(*command.split())
        client.replies.clear()
        return client

    def fail_over(self, fault: str, shard="0001"):
        """Replace the shard's primary, and return the new one as soon as it serves."""
        old = self.world.primary(shard)
        if fault == "planned":
            old.node.transfer(self.followers(shard)[-1].id)
        else:
            getattr(self.world, fault)(old.id)
        return self.world.primary(shard, but=old.id)

    def hold_renewal(self, monkeypatch, subscriber: Client) -> None:
        """Keep a subscriber away from the next primary until `monkeypatch` is undone."""
        session = subscriber.session
        monkeypatch.setattr(session.subscriptions, "renew", lambda *args: self._renew_later(session))

    def _renew_later(self, session) -> None:
        session._host.renew_subscriptions(session)


def texts(client: Client) -> list[bytes]:
    return [
        reply[-1] for reply in client.replies if isinstance(reply, list) and reply[0].endswith(b"message")
    ]


@pytest.fixture(params=["follower", "plain", "sharded"])
def setup(request) -> Setup:
    return Setup(request.param)


@pytest.fixture
def plain() -> Setup:
    return Setup("plain")


@pytest.fixture
def sharded() -> Setup:
    return Setup("sharded")


@pytest.mark.parametrize("fault", FAULTS)
def test_messages_published_while_the_subscriber_is_away_are_replayed(setup, fault, monkeypatch):
    world = setup.world
    subscriber = setup.subscriber("SUBSCRIBE news")
    world.client(world.primary()).call("PUBLISH", "news", "before")
    with monkeypatch.context() as patch:
        setup.hold_renewal(patch, subscriber)
        publisher = world.client(setup.fail_over(fault))
        for words in [("news", "during 1"), ("other", "x"), ("news", "during 2")]:
            assert publisher.call("PUBLISH", *words) == 0
    world.run(SECOND)
    assert publisher.call("PUBLISH", "news", "after") == 1
    world.run(SECOND // 10)
    assert texts(subscriber) == [b"before", b"during 1", b"during 2", b"after"] and not subscriber.closed


@pytest.mark.parametrize("protocol", [2, 3])
def test_replayed_messages_equal_those_of_the_engine(plain, protocol, monkeypatch):
    world = plain.world
    subscriber = plain.subscriber(f"HELLO {protocol}", "SUBSCRIBE news", "PSUBSCRIBE n*", "SSUBSCRIBE news")

    def publish(member) -> None:
        publisher = world.client(member)
        for command in ["PUBLISH news 1", "SPUBLISH news 2", "MULTI", "SET k v", "PUBLISH note 3", "EXEC"]:
            publisher.call(*command.split())

    subscriber.raw = b""
    publish(world.primary())
    world.run(SECOND // 10)
    from_engine, subscriber.raw = subscriber.raw, b""
    with monkeypatch.context() as patch:
        plain.hold_renewal(patch, subscriber)
        publish(plain.fail_over("crash"))
    world.run(SECOND)
    assert texts(subscriber) == [b"1", b"1", b"2", b"3"] * 2
    assert subscriber.raw == from_engine and from_engine[:1] == (b">" if protocol == 3 else b"*")


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.nightly
def test_stream_of_messages_arrives_once_and_in_order(setup, fault):
    world = setup.world
    subscriber, publisher = setup.subscriber("SUBSCRIBE news"), setup.client()
    for number in range(300):
        world.at(world.now + 4_000 * number, lambda number=number: publisher.send("PUBLISH", "news", number))
    world.run(100_000)
    setup.fail_over(fault)
    world.run_until(lambda: len(publisher.replies) == 300)
    world.run(SECOND)
    acknowledged = [
        b"%d" % number for number, reply in enumerate(publisher.replies) if isinstance(reply, int)
    ]
    assert texts(subscriber) == acknowledged and len(acknowledged) > 200 and not subscriber.closed


def test_subscribers_with_different_positions_share_a_replay(plain, monkeypatch):
    world, publisher = plain.world, plain.client()
    subscribers = [plain.subscriber("SUBSCRIBE news") for _ in range(3)]
    with monkeypatch.context() as patch:
        for number, subscriber in enumerate(subscribers):
            plain.hold_renewal(patch, subscriber)
            subscriber.session.subscriber.reconnect()
            publisher.call("PUBLISH", "news", number)
            world.run(20_000)
    with monkeypatch.context() as patch:
        pending = []
        patch.setattr(replay.Replays, "_step", lambda replays: pending.append(replays))
        world.run(200_000)
    assert list(map(texts, subscribers)) == [[], [b"0"], [b"0", b"1"]]
    pending.pop()._step()
    world.run(100_000)
    assert list(map(texts, subscribers)) == [[b"0", b"1", b"2"]] * 3


def test_message_is_not_delivered_before_its_commit(plain):
    world = plain.world
    subscriber, publisher = plain.subscriber("SUBSCRIBE news"), world.client(world.primary())
    followers = plain.followers()
    for member in followers:
        world.pause(member.id)
    publisher.send("PUBLISH", "news", "x")
    world.run(30_000)
    assert subscriber.replies == []
    for member in followers:
        world.resume(member.id)
    world.run_until(lambda: texts(subscriber) == [b"x"])


def test_subscriber_follows_its_node_through_promotion_and_demotion():
    setup = Setup("follower")
    world, subscriber = setup.world, setup.subscriber("SUBSCRIBE news")
    for number, successor in enumerate([setup.follower, world.primary(), setup.follower]):
        old = world.primary()
        old.node.transfer(successor.id)
        world.client(world.primary(but=old.id)).call("PUBLISH", "news", number)
        world.run(SECOND)
    assert texts(subscriber) == [b"0", b"1", b"2"] and not subscriber.closed


def test_position_of_an_idle_subscriber_advances(plain, monkeypatch):
    monkeypatch.setattr(replay, "EFFECT_BYTES_MAX", 1_000)
    world, subscriber = plain.world, plain.subscriber("SUBSCRIBE news")
    world.client(world.primary()).call("SET", "k", "x" * 2_000)
    world.run(SECOND)
    plain.fail_over("crash")
    world.run(SECOND)
    assert not subscriber.closed and subscriber.replies == []


@pytest.mark.parametrize(
    ("command", "limit", "channel"),
    [
        ("SUBSCRIBE news", "EFFECT_BYTES_MAX", "other"),
        ("SUBSCRIBE news", "PUSHED_BYTES_MAX", "news"),
        ("PSUBSCRIBE n*", "", "n" * 5_000),
    ],
    ids=["log", "messages", "channel"],
)
def test_subscriber_is_closed_if_its_replay_exceeds_a_limit(plain, monkeypatch, command, limit, channel):
    if limit:
        monkeypatch.setattr(replay, limit, 1_000)
    subscriber = plain.subscriber(command)
    with monkeypatch.context() as patch:
        plain.hold_renewal(patch, subscriber)
        plain.world.client(plain.fail_over("crash")).call("PUBLISH", channel, "x" * 2_000)
    plain.world.run_until(lambda: subscriber.closed)
    assert subscriber.replies == []


@pytest.mark.parametrize("events", ["", "KEA"])
def test_subscriber_that_can_miss_keyspace_notifications_is_closed(plain, events):
    for member in plain.world.members.values():
        member.node.parameters.read({"notify-keyspace-events": events}, {})
    subscribers = [plain.subscriber(command) for command in ("PSUBSCRIBE *", "PSUBSCRIBE news.*")]
    plain.fail_over("crash")
    plain.world.run(SECOND)
    assert [subscriber.closed for subscriber in subscribers] == [bool(events), False]


@pytest.mark.parametrize("change", [(0, b"0002"), (1, b"999999"), (2, b"77"), (3, b"999999"), (3, b"x")])
@pytest.mark.nightly
def test_position_from_another_log_is_refused(plain, change):
    subscriber = plain.subscriber("SUBSCRIBE news")
    subscriptions = subscriber.session.subscriptions
    subscriber.session.subscriber.reconnect()  # which takes effect at the next tick
    words = subscriptions._position.split(b":")
    words[change[0]] = change[1]
    subscriptions._position = b":".join(words)
    plain.world.run_until(lambda: subscriber.closed)


def test_invalid_resumption_is_an_error(plain):
    client = plain.world.client(plain.world.primary())
    for arguments in ["- 0 2 0 a", "- 0 -1 1 a", "- 0 x 0", "- 0 0", "- -1 0 0", "- x 0 0"]:
        assert text_code(client.call("AZIMUTH.SUBSCRIBE", *arguments.split())) == "ERR"
    assert client.call("PING") == b"PONG"


# -- messages of other shards


def lose_publications(monkeypatch, world: World) -> None:
    for member in world.members.values():
        if member.node.shard.id == "0001":
            monkeypatch.setattr(member.node.clients.cross_shard, "on_publication", lambda *args: None)


def record_publications(monkeypatch, member) -> list[tuple[str, Publication]]:
    """Return a list that gets the sender and the content of each publication that `member` receives."""
    cross_shard, received = member.node.clients.cross_shard, []
    handle = cross_shard.on_publication
    monkeypatch.setattr(cross_shard, "on_publication", lambda *args: (received.append(args), handle(*args)))
    return received


@pytest.mark.parametrize("publisher", ["primary", "replica"])
def test_message_that_the_network_duplicates_arrives_once(sharded, publisher, monkeypatch):
    world, subscriber, primary = sharded.world, sharded.subscriber("SUBSCRIBE news"), sharded.world.primary()
    received = record_publications(monkeypatch, primary)
    client = world.client(world.primary("0002") if publisher == "primary" else sharded.follower)
    assert [client.call("PUBLISH", "news", "x") for _ in range(2)] == [0, 0]
    world.run(100_000)
    primary.node.on_peer_messages(received[0][0], [received[0][1]])
    world.run(100_000)
    assert texts(subscriber) == [b"x", b"x"] and not subscriber.closed


def test_duplicate_that_reaches_a_restarted_primary_is_ignored(sharded, monkeypatch):
    world, primary = sharded.world, sharded.world.primary()
    received = record_publications(monkeypatch, primary)
    world.client(world.primary("0002")).call("PUBLISH", "news", "x")
    world.run(100_000)
    successor = sharded.fail_over("crash")
    world.start(primary.id)
    world.run(SECOND)
    successor.node.transfer(primary.id)
    restarted = world.primary(but=successor.id)
    subscriber = sharded.subscriber("SUBSCRIBE news")
    restarted.node.on_peer_messages(received[0][0], [received[0][1]])
    world.run(100_000)
    assert restarted.id == primary.id and texts(subscriber) == []


def test_copy_is_not_relayed_back_by_a_primary_that_has_lost_its_lanes(sharded):
    world, subscriber, other = (
        sharded.world,
        sharded.subscriber("SUBSCRIBE news"),
        sharded.world.primary("0002"),
    )
    followers = sharded.followers("0002")
    for member in followers:
        world.pause(member.id)
    sharded.client().call("PUBLISH", "news", "x")
    world.run(10_000)
    other.node.lose_lanes()
    for member in followers:
        world.resume(member.id)
    world.run(300_000)
    assert texts(subscriber) == [b"x"] and not subscriber.closed


@pytest.mark.parametrize("shard", ["0001", "0002"])
def test_replica_acknowledges_only_a_message_that_its_primary_has_committed(sharded, shard, monkeypatch):
    world, subscriber = sharded.world, sharded.subscriber("SUBSCRIBE news")
    replica = sharded.followers(shard)[0]
    publisher = world.client(replica)
    assert publisher.call("PUBLISH", "news", "first") == 0
    world.run(10_000)
    monkeypatch.setattr(world.primary(shard).node.clients.cross_shard, "on_publication", lambda *args: None)
    assert text_code(publisher.call("PUBLISH", "news", "lost")) == "INDOUBT"
    assert texts(subscriber) == [b"first"] and not subscriber.closed


def test_replica_replies_with_a_definite_error_if_its_message_is_refused(sharded, monkeypatch):
    world, subscriber = sharded.world, sharded.subscriber("SUBSCRIBE news")
    replica, other = sharded.followers()
    refuse = other.node.clients.cross_shard.on_publication  # as a primary does after its demotion
    monkeypatch.setattr(world.primary().node.clients.cross_shard, "on_publication", refuse)
    assert text_code(world.client(replica).call("PUBLISH", "news", "x")) == "CLUSTERDOWN"
    world.run(100_000)
    assert texts(subscriber) == []


@pytest.mark.parametrize("failovers_before", [0, 1])
def test_subscriber_that_is_away_learns_of_a_suspected_loss(sharded, failovers_before, monkeypatch):
    world, subscriber = sharded.world, sharded.subscriber("SUBSCRIBE news")
    with monkeypatch.context() as patch:
        sharded.hold_renewal(patch, subscriber)
        subscriber.session.subscriber.reconnect()
        primary = sharded.fail_over("planned") if failovers_before else world.primary()
        primary.node._confirmations.on_message(world.primary("0002").id, b"suspected 1")
        world.run(100_000)
        sharded.fail_over("crash")
    world.run(SECOND)
    assert subscriber.closed


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("shard", ["0001", "0002"])
@pytest.mark.nightly
def test_subscriber_stays_through_any_failover_if_all_messages_have_arrived(sharded, shard, fault):
    world, subscriber = sharded.world, sharded.subscriber("SUBSCRIBE news")
    world.client(world.primary("0002")).call("PUBLISH", "news", "other shard")
    world.run(100_000 if fault == "planned" else SECOND)
    sharded.client().call("PUBLISH", "news", "first shard")
    world.run(10_000)
    sharded.fail_over(fault, shard)
    world.run(4 * SECOND)
    assert texts(subscriber) == [b"other shard", b"first shard"] and not subscriber.closed


@pytest.mark.parametrize(
    "publisher",
    [
        "crashed primary",
        "crashed replica",
        *(pytest.param(one, marks=pytest.mark.nightly) for one in ("primary", "replica")),
    ],
)
def test_subscriber_is_closed_once_if_a_message_of_another_shard_is_lost(sharded, publisher, monkeypatch):
    world, subscriber = sharded.world, sharded.subscriber("SUBSCRIBE news")
    member = sharded.followers("0002")[0] if publisher.endswith("replica") else world.primary("0002")
    lose_publications(monkeypatch, world)
    world.client(member).send("PUBLISH", "news", "x")
    world.run(50_000)
    if publisher == "crashed primary":
        sharded.fail_over("crash", "0002")
    elif publisher == "crashed replica":
        world.crash(member.id)
    world.run_until(lambda: subscriber.closed)
    later = sharded.subscriber("SUBSCRIBE news")
    world.run(SECOND)
    if publisher == "primary":
        sharded.fail_over("crash", "0002")
    world.run(4 * SECOND)
    assert not later.closed


def test_subscriber_that_is_away_learns_of_a_lost_message_from_the_log(sharded, monkeypatch):
    world, subscriber = sharded.world, sharded.subscriber("SUBSCRIBE news")
    with monkeypatch.context() as patch:
        lose_publications(patch, world)
        sharded.hold_renewal(patch, subscriber)
        sharded.fail_over("crash")
        world.client(world.primary("0002")).call("PUBLISH", "news", "x")
        world.run(4 * SECOND)
        assert not subscriber.closed
    world.run_until(lambda: subscriber.closed)


@pytest.mark.nightly
def test_message_of_a_transaction_on_another_shard_arrives(sharded):
    world, subscriber = sharded.world, sharded.subscriber("SUBSCRIBE news")
    key = next(key for key in "abcdef" if world.topology.shard_of_slot(key_slot(key.encode())).id == "0002")
    sharded.client().pipeline(("MULTI",), ("SET", key, 1), ("PUBLISH", "news", "x"), ("EXEC",))
    world.run(4 * SECOND)
    assert texts(subscriber) == [b"x"] and not subscriber.closed


# -- subscribe and unsubscribe commands in a failover


@pytest.mark.parametrize("fault", FAULTS[:2])
def test_command_in_flight_is_sent_again(setup, fault):
    world = setup.world
    joining, leaving = setup.subscriber(), setup.subscriber("SUBSCRIBE a", "SUBSCRIBE b")
    old = world.primary().id
    world.pause(old)
    joining.send("SUBSCRIBE", "b")
    leaving.send("UNSUBSCRIBE", "b")
    world.run(10_000)
    getattr(world, fault)(old)
    world.run_until(lambda: bool(joining.replies and leaving.replies))
    assert world.client(world.primary(but=old)).call("PUBLISH", "b", "x") == 1
    world.run(SECOND // 10)
    assert joining.replies == [[b"subscribe", b"b", 1], [b"message", b"b", b"x"]]
    assert leaving.replies == [[b"unsubscribe", b"b", 1]] and not (joining.closed or leaving.closed)


def delay_commands(monkeypatch, subscriber: Client) -> None:
    """Keep a subscriber's held command from being sent again until `monkeypatch` is undone."""
    session = subscriber.session
    monkeypatch.setattr(session.pipeline, "retry", lambda: session._host.add_waiting(session))


@pytest.mark.parametrize(("protocol", "had_channel"), [(2, True), (3, False)])
def test_delayed_subscribe_gets_the_messages_of_the_new_primary(setup, had_channel, protocol, monkeypatch):
    """Celery sends these commands, and starts a task without awaiting their confirmations."""
    world, subscriber = setup.world, setup.subscriber(f"HELLO {protocol}", *["SUBSCRIBE a"] * had_channel)
    old = world.primary()
    world.client(old).call("PUBLISH", "b", "too early")
    world.pause(old.id)
    with monkeypatch.context() as patch:
        delay_commands(patch, subscriber)
        subscriber.send("UNSUBSCRIBE", "a")
        subscriber.send("SUBSCRIBE", "b")
        world.run(10_000)
        world.crash(old.id)
        publisher = world.client(world.primary(but=old.id))
        publisher.call("PUBLISH", "b", "result")
        world.run(SECOND // 2)
    world.run_until(lambda: len(subscriber.replies) >= 2)
    assert publisher.call("PUBLISH", "b", "later") == 1
    world.run(SECOND // 10)
    assert subscriber.replies == [
        [b"unsubscribe", b"a", 0], [b"subscribe", b"b", 1], [b"message", b"b", b"result"],
        [b"message", b"b", b"later"],
    ]  # fmt: skip


def test_delayed_subscribe_keeps_the_order_of_messages_and_repeats_none(plain, monkeypatch):
    world, subscriber = plain.world, plain.subscriber("SUBSCRIBE a")
    old = world.primary().id
    world.pause(old)
    with monkeypatch.context() as patch:
        delay_commands(patch, subscriber)
        plain.hold_renewal(patch, subscriber)
        subscriber.send("SUBSCRIBE", "b")
        world.run(10_000)
        world.crash(old)
        publisher = world.client(world.primary(but=old))
        for channel, text in ["a1", "b2"]:
            publisher.call("PUBLISH", channel, text)
    world.run_until(lambda: bool(subscriber.replies))
    for channel, text in ["a3", "b4"]:
        publisher.call("PUBLISH", channel, text)
    world.run(SECOND)
    assert texts(subscriber) == [b"1", b"2", b"3", b"4"] and not subscriber.closed


def test_subscribe_gets_no_message_from_long_before_it_was_sent(plain):
    world, subscriber = plain.world, plain.subscriber("PING")
    world.client(world.primary()).call("PUBLISH", "b", "too early")
    world.run(SECOND)
    subscriber.send("SUBSCRIBE", "b")
    world.run_until(lambda: bool(subscriber.session.subscriber._in_flight))
    subscriber.session.subscriber.reconnect()
    world.run(SECOND)
    assert subscriber.replies == [[b"subscribe", b"b", 1]]


def test_subscription_does_not_wait_for_the_confirmations_before_it(plain):
    world, subscriber = plain.world, plain.subscriber("SUBSCRIBE a")
    followers, publisher = plain.followers(), world.client(world.primary())
    for member in followers:
        world.pause(member.id)
    publisher.send("SET", "uncommitted", 1)
    subscriber.send_all(("UNSUBSCRIBE", "a"), ("SUBSCRIBE", "b"), ("SUBSCRIBE",), ("PING",))
    world.run(30_000)
    publisher.send("PUBLISH", "b", "x")
    for member in followers:
        world.resume(member.id)
    world.run(100_000)
    assert publisher.replies == [b"OK", 1] and texts(subscriber) == [b"x"]
    replies = [
        reply for reply in subscriber.replies if not (isinstance(reply, list) and reply[0] == b"message")
    ]
    assert replies[:2] == [[b"unsubscribe", b"a", 0], [b"subscribe", b"b", 1]]
    assert text_code(replies[2]) == "ERR" and replies[3:] == [[b"pong", b""]]


def test_native_path_does_not_hold_back_a_subscription_until_the_confirmations_before_it(plain):
    world, subscriber = plain.world, plain.subscriber("SUBSCRIBE a")
    followers, publisher = plain.followers(), world.client(world.primary())
    for member in followers:
        world.pause(member.id)
    publisher.send("SET", "uncommitted", 1)
    for command in [("UNSUBSCRIBE", "a"), ("SUBSCRIBE", "b")]:
        world.run(10_000)
        subscriber.send(*command)
    world.run(10_000)
    other = world.client(world.primary())
    other.send("PUBLISH", "b", "x")
    world.run(10_000)
    for member in followers:
        world.resume(member.id)
    world.run(100_000)
    assert other.replies == [1] and texts(subscriber) == [b"x"]


def test_pipelined_commands_are_sent_again_in_order(plain):
    world, subscriber = plain.world, plain.subscriber("SUBSCRIBE a")
    world.pause(world.primary().id)
    subscriber.send_all(("SUBSCRIBE", "b"), ("UNSUBSCRIBE", "a"), ("PSUBSCRIBE", "c"), ("PING",))
    world.run_until(lambda: len(subscriber.replies) == 4)
    assert subscriber.replies == [
        [b"subscribe", b"b", 2], [b"unsubscribe", b"a", 1], [b"psubscribe", b"c", 2], [b"pong", b""],
    ]  # fmt: skip


def test_routers_refusal_keeps_its_place_among_confirmations(sharded):
    replies = sharded.client().pipeline(("SUBSCRIBE", "a"), ("PSUBSCRIBE", "*"), ("SUBSCRIBE", "b"))
    assert [replies[0], text_code(replies[1]), replies[2]] == [
        [b"subscribe", b"a", 1],
        "ERR",
        [b"subscribe", b"b", 2],
    ]


def test_missed_messages_precede_the_confirmation_of_unsubscribe(plain, monkeypatch):
    subscriber = plain.subscriber("SUBSCRIBE news")
    with monkeypatch.context() as patch:
        plain.hold_renewal(patch, subscriber)
        plain.world.client(plain.fail_over("crash")).call("PUBLISH", "news", "x")
        subscriber.send("UNSUBSCRIBE")
    plain.world.run(SECOND)
    assert subscriber.replies == [[b"message", b"news", b"x"], [b"unsubscribe", b"news", 0]]
    assert subscriber.call("UNSUBSCRIBE") == [b"unsubscribe", None, 0] and subscriber.raw.endswith(
        b"$-1\r\n:0\r\n"
    )


def test_node_that_cannot_take_a_subscription_closes_the_connection():
    world = World(seed=3)
    world.primary()
    for node in world.members:
        world.crash(node)
    world.start(node)
    client = world.client(world.members[node])
    assert text_code(client.call("SUBSCRIBE", "news")) in ("CLUSTERDOWN", "LOADING")
    world.run_until(lambda: client.closed)


@pytest.mark.nightly
def test_router_that_cannot_take_a_subscription_closes_the_connection(sharded):
    client = sharded.client()
    for node in sharded.world.topology.shard("0001").nodes:
        sharded.world.crash(node.id)
    sharded.world.run(SECOND)
    assert text_code(client.call("SUBSCRIBE", "news")) == "CLUSTERDOWN"
    sharded.world.run_until(lambda: client.closed)
