"""The order in which a router runs one client's commands for several shards, and large pipelines."""

import hashlib

import pytest

from azimuth.cluster.front.commands.tracking_redirect import INVALIDATE_ALL, invalidation_of
from azimuth.cluster.front.session.command_queue import BUFFERED_BYTES_MAX
from azimuth.cluster.front.settlement.refusals import OUTAGE
from azimuth.cluster.router.host import CrossSlotMode, PipelineOrder
from azimuth.cluster.sim.model import connection_commands
from azimuth.cluster.sim.model.replies import OK
from azimuth.cluster.sim.model.scripts import SCRIPTS
from tests.node.sharded_world import FIRST, SECOND_SHARD, move
from tests.router.router_world import (
    MOMENT,
    SECOND,
    WorldRouter,
    connected_client,
    paused,
    unreplicated_world,
)
from tests.support.logs import EventLog
from tests.support.node_world import World, text_code

TOTAL, SLOT = PipelineOrder.TOTAL, PipelineOrder.SLOT


@pytest.fixture(autouse=True)
def default_command_path(monkeypatch):
    """Use the Python path. test_native_routing.py tests the same rules in C."""
    monkeypatch.setattr(World, "native", False)


@pytest.mark.parametrize(("order", "seen"), [(TOTAL, None), (SLOT, b"1")])
def test_command_overtakes_one_for_a_slower_shard_only_in_slot_order(world, keys, order, seen):
    a, b = keys
    router = WorldRouter(world, pipeline_order=order)
    client = connected_client(router, keys)
    with paused(world, FIRST):
        client.send_all(("SET", a, "x"), ("INCR", b), ("PING",))
        world.run(MOMENT)
        assert (client.replies, router.client().call("GET", b)) == ([], seen)
    world.run_until(lambda: client.replies == [b"OK", 1, b"PONG"])


def test_parts_run_together_but_between_their_neighbours_in_total_order(world, keys):
    a, b = keys
    router, later = WorldRouter(world, cross_slot=CrossSlotMode.SPLIT), f"{{{b}}}later"
    client = connected_client(router, keys)
    observer = WorldRouter(world).client()  # at the same router, its reads would wait for the earlier writes
    with paused(world, FIRST):
        client.send_all(("SET", a, 0), ("MSET", a, 1, b, 1))
        world.run(MOMENT)
        assert observer.call("GET", b) is None
    world.run_until(lambda: len(client.replies) == 2)
    with paused(world, FIRST):
        client.send_all(("MSET", a, 2, b, 2), ("SET", later, 1))
        world.run(MOMENT)
        assert observer.call("MGET", b, later) == [b"2", None]


def test_command_without_keys_keeps_its_place_in_slot_order(world, keys):
    a, b = keys
    router = WorldRouter(world, pipeline_order=SLOT)
    client, observer = connected_client(router, keys), router.client()
    client.call("SET", a, 1)
    with paused(world, SECOND_SHARD):
        client.send_all(("SET", b, 1), ("FLUSHALL",))
        world.run(MOMENT)
        assert observer.call("GET", a) == b"1"
    world.run_until(lambda: len(client.replies) == 3)
    with paused(world, FIRST):
        client.send_all(("PUBLISH", "news", "changing"), ("SET", b, 2))
        world.run(MOMENT)
        assert observer.call("GET", b) is None


def test_message_is_not_published_before_an_earlier_write_in_slot_order(world, keys):
    router = WorldRouter(world, pipeline_order=SLOT)
    client, subscriber = connected_client(router, keys), router.client()
    subscriber.call("SUBSCRIBE", "news")
    subscriber.replies.clear()
    with paused(world, SECOND_SHARD):
        client.send_all(("SET", keys[1], 1), ("PUBLISH", "news", "changed"))
        world.run(MOMENT)
        assert subscriber.replies == []
    world.run_until(lambda: subscriber.replies == [[b"message", b"news", b"changed"]])


def test_script_is_known_to_a_call_that_follows_it_for_another_shard(world, keys, monkeypatch):
    script = b"return redis.call('INCR', KEYS[1]) -- order"
    monkeypatch.setitem(SCRIPTS, script, lambda call, keys, args: call([b"INCR", keys[0]]))
    client = connected_client(WorldRouter(world, pipeline_order=SLOT), keys)
    digest = hashlib.sha1(script).hexdigest()
    assert client.pipeline(("EVAL", script, 1, keys[0]), ("EVALSHA", digest, 1, keys[1])) == [1, 1]


def test_reads_that_are_lost_at_one_shard_are_sent_again_beside_writes_at_another(world, keys):
    a, b = keys
    client, node = connected_client(WorldRouter(world, pipeline_order=SLOT), keys), world.primary().id
    client.call("SET", a, "x")
    world.crash(node)
    client.send_all(*[("GET", a), ("INCR", b)] * 2)
    world.start(node)
    world.run_until(lambda: len(client.replies) == 5 or client.closed)
    assert client.replies[1:] == [b"x", 1, b"x", 2]


def test_command_does_not_overtake_one_that_is_on_its_way_to_the_slots_former_shard(world, keys, monkeypatch):
    a, _ = keys
    router = WorldRouter(world, pipeline_order=SLOT)
    client, delayed = connected_client(router, keys), []
    with monkeypatch.context() as slow_network:
        slow_network.setattr(router.router.routes, "add_report", lambda *report: None)
        move(world, a, FIRST, SECOND_SHARD)
        slow_network.setattr(client.session.lanes.dedicated._links[FIRST].lane, "_write", delayed.append)
        client.send("RPUSH", a, "first")
        world.run(1_000)
        lane = client.session.lanes.dedicated._links[FIRST].lane
    world.run(SECOND)
    client.send("RPUSH", a, "second")
    world.run(SECOND // 10)
    lane._write(*delayed)
    world.run(SECOND)
    assert client.replies == [1, 2]


def test_refused_commands_are_sent_again_in_their_order(world, keys, monkeypatch):
    a, b = keys
    router = WorldRouter(world, pipeline_order=SLOT)
    client = connected_client(router, keys)
    with monkeypatch.context() as unnoticed:
        unnoticed.setattr(router.router.routes, "add_report", lambda *report: None)
        move(world, a, FIRST, SECOND_SHARD)
        move(world, b, SECOND_SHARD, FIRST)
        client.send_all(*[("INCR", key) for _ in range(3) for key in keys])
        world.run(SECOND // 10)
    world.run(SECOND)
    assert client.replies == [1, 1, 2, 2, 3, 3]


@pytest.mark.parametrize(
    ("refused", "later", "replies", "value"),
    [
        ("INCR {}", "GET {}", [1, b"1"], b"1"),
        ("GET {}", "GET {}", [None, None], None),
        ("SET {} 5", "INCR {}", [b"OK", 6], b"6"),
        ("GET {}", "INCR {}", [None, 1], b"1"),
        ("FLUSHALL", "INCR {}", [b"OK", 1], b"1"),  # a flush runs alone
    ],
)
def test_refused_command_never_runs_after_a_later_one_that_depends_on_it(
    world, keys, refused, later, replies, value, monkeypatch
):
    client, key = connected_client(WorldRouter(world), keys), keys[1]
    clients, refusals = world.primary(SECOND_SHARD).node.clients, [OUTAGE]

    def refuse_once(slot, route=clients.route, **options):
        if refusals:
            raise refusals.pop()
        return route(slot, **options)

    monkeypatch.setattr(clients, "route", refuse_once)
    got = client.pipeline(*(tuple(text.format(key).split()) for text in (refused, later)))
    assert not refusals
    assert ([text_code(reply) or reply for reply in got], client.call("GET", key)) == (replies, value)


@pytest.mark.parametrize("event", ["message", "lost connection"])
@pytest.mark.parametrize("is_split", [False, True])
def test_invalidation_does_not_overtake_a_reply_that_waits_for_another_shard(
    keys, is_split, event, monkeypatch
):
    world, (a, b) = unreplicated_world(), keys
    client = WorldRouter(world, pipeline_order=SLOT).client()
    client.pipeline(("HELLO", 3), ("MSET", a, 1, b, "cached"))
    monkeypatch.setitem(connection_commands.HANDLERS, b"client", lambda *_: OK)  # the model tracks no keys
    assert client.call("CLIENT", "TRACKING", "ON") == b"OK"
    (at_node,) = (
        one for one in world.primary(SECOND_SHARD).node.clients.sessions.values() if one.protocol == 3
    )
    # After a lost connection, the router also names the keys that it knows, but a script may read others.
    invalidation = invalidation_of(b.encode()) if event == "message" else INVALIDATE_ALL
    client.raw = b""
    with paused(world, FIRST):
        client.send_all(*([("MGET", b, a)] if is_split else [("GET", a), ("GET", b)]))
        world.run(MOMENT)
        if event == "message":
            at_node.output.write(invalidation)
        else:
            at_node.disconnect()
        world.run(MOMENT)
    world.run(MOMENT)
    assert invalidation in client.raw.partition(b"cached")[2]


@pytest.mark.parametrize(("order", "is_mentioned"), [(TOTAL, True), (SLOT, False)])
def test_router_of_several_shards_mentions_slot_order_at_its_start(world, order, is_mentioned):
    log = EventLog()
    WorldRouter(world, log, pipeline_order=order)
    assert log.events.count("pipeline_order_total") == is_mentioned


@pytest.mark.parametrize("order", PipelineOrder)
def test_slow_pipeline_is_read_up_to_half_of_the_memory_budget(keys, order):
    world, budget = unreplicated_world(), 16 * BUFFERED_BYTES_MAX
    client = WorldRouter(
        world, pipeline_order=order, client_memory_bytes_max=budget, keeps_memory_limit=True
    ).client()
    client.call("MGET", *keys)
    world.pause(world.primary().id)
    sent = 0
    while not client.paused and sent < budget:
        client.send_all(*[("APPEND", key, "x" * 1000) for key in keys] * 50)
        sent += 100_000
        world.run(100)
    assert 0.4 * budget < sent < 0.6 * budget and not client.closed
