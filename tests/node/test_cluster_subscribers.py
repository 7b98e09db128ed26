"""A cluster client's subscriber gets each committed message once and in order, or is disconnected."""

import pytest

from azimuth.cluster.node.messages import relay
from azimuth.cluster.version import OLDEST_VERSION
from tests.node.sharded_world import SECOND, with_shards
from tests.node.subscribers import deliver_publications, drop_publications, members_of, subscriber, texts
from tests.support.node_world import World

pytestmark = pytest.mark.ci


def fail_over(world: World, fault: str, shard: str = "0001") -> None:
    old, successor, _ = members_of(world, shard)
    if fault == "planned":
        old.node.transfer(successor.id)
    else:
        getattr(world, fault)(old.id)
    world.primary(shard, but=old.id)


def test_subscriber_gets_no_message_of_a_transaction_that_is_lost():
    world = with_shards(1)
    old = world.primary()
    client, publisher = subscriber(world, old), world.client(old)
    world.isolate(old.id)
    for line in ["MULTI", "SET order paid", "PUBLISH news lost", "EXEC"]:
        publisher.send(*line.split())
    assert world.client(world.primary(but=old.id)).call("PUBLISH", "news", "kept") == 0
    world.heal()
    world.run(2 * SECOND)
    assert texts(client) == [b"kept"] and not client.closed


@pytest.mark.parametrize("role", ["primary", "replica"])
def test_subscriber_gets_the_messages_that_were_published_while_its_engine_restarted(role):
    world = with_shards(1)
    member = members_of(world)[role == "replica"]
    client = subscriber(world, member, "SSUBSCRIBE news")
    world.client(world.primary()).call("SPUBLISH", "news", "before")
    member.engine.crash("killed by the test")
    world.client(world.primary(but=member.id)).call("SPUBLISH", "news", "during")
    world.run(3 * SECOND)
    assert texts(client) == [b"before", b"during"] and not client.closed


@pytest.mark.parametrize("fault", ["planned", "crash"])
@pytest.mark.parametrize("shard", ["0001", "0002"])
def test_failover_of_either_shard_loses_repeats_and_reorders_no_message(fault, shard):
    world = with_shards(2)
    clients = {one.id: subscriber(world, one) for one in world.members.values()}
    acknowledged = []

    def publish(number: int) -> None:
        for member in world.members.values():
            if member.alive and member.id.startswith("0002") and member.node.served_term() is not None:
                acknowledged.append((number, publisher := world.client(member)))
                publisher.send("PUBLISH", "news", number)

    for number in range(150):
        world.at(world.now + 5_000 * number, lambda number=number: publish(number))
    world.run(100_000)
    fail_over(world, fault, shard)
    world.run(5 * SECOND)
    due = {number for number, one in acknowledged if one.replies and isinstance(one.replies[0], int)}
    for node, client in clients.items():
        if world.members[node].alive:
            received = list(map(int, texts(client)))
            assert received == sorted(set(received)) and due <= set(received) and not client.closed, node
    assert len(due) > 50


@pytest.mark.parametrize("shard", ["0001", "0002"])
def test_message_that_the_network_has_lost_is_sent_again_after_a_failover(shard):
    world = with_shards(2)
    client = subscriber(world, members_of(world)[2])
    drop_publications(world)
    world.client(world.primary("0002")).send("PUBLISH", "news", "x")
    world.run(50_000)
    fail_over(world, "crash", shard)
    deliver_publications(world)
    world.run(5 * SECOND)
    assert texts(client) == [b"x"] and not client.closed


@pytest.mark.parametrize("shard", ["0001", "0002"])
def test_message_whose_confirmation_was_lost_is_not_published_again(shard, monkeypatch):
    world = with_shards(2)
    client = subscriber(world, members_of(world)[2])
    with monkeypatch.context() as patch:
        patch.setattr(relay.Relay, "on_confirmed", lambda *args: None)
        world.client(world.primary("0002")).send("PUBLISH", "news", "x")
        world.run(100_000)
        fail_over(world, "crash", shard)
    world.run(5 * SECOND)
    assert texts(client) == [b"x"] and not client.closed


def test_later_message_waits_for_one_that_the_network_has_lost():
    world = with_shards(2)
    client, publisher = subscriber(world, world.primary()), world.client(world.primary("0002"))
    drop_publications(world)
    publisher.send("PUBLISH", "news", "first")
    world.run(50_000)
    deliver_publications(world)
    publisher.call("PUBLISH", "news", "second")
    world.run(SECOND)
    assert texts(client) == [b"first", b"second"]


def test_subscribers_of_all_nodes_of_a_shard_are_disconnected_before_they_miss_a_message():
    world = with_shards(2)
    clients = [subscriber(world, member) for member in members_of(world, "0002")]
    publisher = world.client(world.primary())
    drop_publications(world)
    publisher.call("PUBLISH", "news", "lost")
    world.run(4 * SECOND)
    deliver_publications(world)
    later = subscriber(world, world.primary("0002"))
    publisher.call("PUBLISH", "news", "later")
    world.run(SECOND)
    assert all(client.closed and not client.replies for client in clients)
    assert texts(later) == [b"later"] and not later.closed


def test_numbers_that_go_back_are_reported_as_a_loss_and_then_accepted():
    world = with_shards(2)
    client, publisher = subscriber(world, world.primary()), world.client(world.primary("0002"))
    world.primary().node._confirmations.positions._committed["0002"] = 1 << 40
    publisher.call("PUBLISH", "news", "lost")
    world.run_until(lambda: client.closed)
    later = subscriber(world, world.primary())
    publisher.call("PUBLISH", "news", "later")
    world.run(SECOND)
    assert texts(later) == [b"later"]


def test_messages_are_sent_once_while_a_member_runs_the_previous_release():
    world = with_shards(2)
    old = members_of(world, "0002")[2]
    world.crash(old.id)
    old.version = OLDEST_VERSION
    world.start(old.id)
    world.run(SECOND)
    clients = [subscriber(world, world.primary(shard)) for shard in ("0001", "0002")]
    for shard in ("0001", "0002"):
        world.client(world.primary(shard)).call("PUBLISH", "news", shard)
        world.run(100_000)
    world.run(4 * SECOND)
    assert all(texts(client) == [b"0001", b"0002"] and not client.closed for client in clients)
