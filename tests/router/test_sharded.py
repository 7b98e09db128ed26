"""A router in front of a sharded cluster."""

import hashlib

import pytest

from azimuth.cluster.front.protocol.channel_patterns import covers_notifications
from azimuth.cluster.front.session.host import Route
from azimuth.cluster.sim.model.scripts import SCRIPTS
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of, move, with_shards
from tests.router.router_world import SECOND, WorldRouter
from tests.support.node_world import World, text, text_code

pytestmark = pytest.mark.nightly


@pytest.fixture
def world():
    return with_shards(2)


@pytest.fixture
def router(world):
    return WorldRouter(world)


def test_pipeline_is_answered_in_order(router, keys):
    a, b = keys
    replies = router.client().pipeline(
        ("SET", a, 1),
        ("SET", b, 10),
        ("PING",),
        ("INCR", a),
        ("INCR", a),
        ("DBSIZE",),
        ("INCR", b),
        ("ECHO", "x"),
    )
    assert replies == [b"OK", b"OK", b"PONG", 2, 3, 2, 11, b"x"]


def test_command_does_not_run_before_an_earlier_one_for_a_slower_shard(world, router, keys):
    a, b = keys
    client, observer = router.client(), router.client()
    world.slow_disks = {node for node in world.members if node.startswith(FIRST)}
    client.send_all(("SET", a, "data"), ("SET", b, "ready"))
    world.run(SECOND // 10)
    assert (client.replies, observer.call("GET", b)) == ([], None)


def test_keys_of_different_slots_get_crossslot(router, keys):
    a, b = keys
    client = router.client()
    assert text_code(client.call("BLPOP", a, b, 1)) == "CROSSSLOT"
    assert text_code(client.pipeline(("MULTI",), ("INCR", a), ("INCR", b), ("EXEC",))[-1]) == "CROSSSLOT"
    assert text_code(client.pipeline(("WATCH", a), ("MULTI",), ("INCR", b), ("EXEC",))[-1]) == "CROSSSLOT"
    replies = client.pipeline(("WATCH", a), ("WATCH", b), ("MULTI",), ("INCR", a), ("EXEC",))
    assert (text_code(replies[1]), replies[-1]) == ("CROSSSLOT", None)
    assert client.call("DBSIZE") == 0


def test_commands_without_keys_cover_all_shards(router):
    client, names = router.client(), {b"key%d" % number for number in range(40)}
    client.pipeline(*(("SET", name, 1) for name in sorted(names)))
    assert client.call("DBSIZE") == 40
    assert set(client.call("KEYS", "*")) == names
    cursor, found = None, set()
    while cursor != b"0":
        cursor, batch = client.call("SCAN", cursor or 0, "COUNT", 7)
        found.update(batch)
    assert found == names
    assert client.pipeline(("FLUSHALL",), ("DBSIZE",)) == [b"OK", 0]


@pytest.mark.parametrize("command", ["EVAL return 0", "SUBSCRIBE __keyevent@0__:expired", "SUNSUBSCRIBE a"])
def test_command_that_would_cover_one_shard_is_refused(router, command):
    assert "refused by a router with several shards" in text(router.client().call(*command.split()))


def test_transaction_with_a_command_for_all_shards_is_refused(router):
    replies = router.client().pipeline(("MULTI",), ("DBSIZE",), ("EXEC",))
    assert [text_code(reply) for reply in replies] == ["", "ERR", "EXECABORT"]


def test_writers_and_blocked_clients_follow_a_slot_move(world, router, keys):
    a, _ = keys
    queue, writer, blocked = f"{{{a}}}queue", router.client(), router.client()
    blocked.send("BLPOP", queue, 0)
    sent = 0

    def write():
        nonlocal sent
        if sent < 600:
            writer.send_all(("INCR", a), ("INCR", a), ("MULTI",), ("INCR", a), ("EXEC",))
            sent += 3
            router.call_later(10_000, write)

    write()
    move(world, a, FIRST, SECOND_SHARD)
    world.run_until(lambda: len(writer.replies) == 1000, 30 * SECOND)
    counts = [reply[0] if isinstance(reply, list) else reply for reply in writer.replies]
    assert [count for count in counts if count not in (b"OK", b"QUEUED")] == list(range(1, 601))
    assert writer.call("RPUSH", queue, "job") == 1
    world.run_until(lambda: blocked.replies == [[queue.encode(), b"job"]])


def test_watch_detects_a_change_and_ends_with_its_transaction(router, keys):
    a, b = keys
    client, other = router.client(), router.client()
    transaction = ("MULTI",), ("INCR", a), ("EXEC",)
    assert client.pipeline(("WATCH", a), ("GET", b), *transaction)[-1] == [1]
    for end, result in [((), None), ((("UNWATCH",),), [6]), ((("MULTI",), ("DISCARD",)), [6])]:
        client.pipeline(("WATCH", a), ("GET", b))
        other.call("SET", a, 5)
        assert client.pipeline(*end, *transaction)[-1] == result


@pytest.mark.parametrize("event", ["move", "failover"])
def test_transaction_returns_null_if_its_watched_key_has_changed_its_node(world, router, keys, event):
    a, _ = keys
    client, transaction = router.client(), (("MULTI",), ("INCR", a), ("EXEC",))
    client.call("WATCH", a)
    if event == "move":
        move(world, a, FIRST, SECOND_SHARD)
    else:
        world.crash(world.primary().id)
    assert router.client().call("SET", a, 5) == b"OK"
    assert client.pipeline(*transaction)[-1] is None
    assert client.pipeline(("WATCH", a), *transaction)[-1] == [6]


def test_script_that_ran_on_one_shard_can_be_called_by_its_digest_on_another(router, keys, monkeypatch):
    script = b"return redis.call('INCR', KEYS[1]) -- router"
    monkeypatch.setitem(SCRIPTS, script, lambda call, keys, args: call([b"INCR", keys[0]]))
    digest = hashlib.sha1(script).hexdigest()
    assert router.client().pipeline(("EVAL", script, 1, keys[0]), ("EVALSHA", digest, 1, keys[1])) == [1, 1]


def test_other_shards_serve_while_one_has_no_primary(world, keys):
    client = WorldRouter(world, primary_wait_us=SECOND).client()
    for node in world.topology.shard(SECOND_SHARD).nodes:
        world.crash(node.id)
    world.run(SECOND // 10)
    replies = client.pipeline(("INCR", keys[1]), ("INCR", keys[0]), ("DBSIZE",))
    assert [text_code(replies[0]), replies[1], text_code(replies[2])] == ["REFUSED", 1, "CLUSTERDOWN"]


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [(b"*", True), (b"__key?????@0__:set", True), (b"__keyspace@0__:user*", True), (b"__keys:*", False)],
)
def test_patterns_that_can_match_keyspace_notifications_are_recognised(pattern, expected):
    assert covers_notifications([], [b"news.*", pattern]) == expected


def test_pipeline_keeps_its_order_if_it_waits_longer_than_a_node_holds_a_command(monkeypatch):
    monkeypatch.setattr(World, "native", False)  # C would not ask for the route
    world = with_shards(2)
    client, node = WorldRouter(world).client(), world.primary().node
    with monkeypatch.context() as paused:
        paused.setattr(node.clients, "route", lambda *args, **options: Route.WAIT)
        client.send_all(*[("INCR", key_of(world, FIRST))] * 3)
        world.run(3 * SECOND // 2)
        assert client.replies == []
    node.clients.retry_waiting()
    world.run(SECOND)
    assert client.replies == [1, 2, 3]


def test_wait_at_a_node_counts_toward_the_routers_timeout(monkeypatch):
    monkeypatch.setattr(World, "native", False)
    world = with_shards(2)
    client = WorldRouter(world).client()
    monkeypatch.setattr(world.primary().node.clients, "route", lambda *args, **options: Route.WAIT)
    client.send_all(*[("INCR", key_of(world, FIRST))] * 3)
    world.run(9 * SECOND // 2)
    assert list(map(text_code, client.replies)) == ["REFUSED", "CLUSTERDOWN", "CLUSTERDOWN"]


def test_watch_behind_a_write_in_one_pipeline_guards_only_its_transaction(router, keys):
    a, _ = keys
    client, transaction = router.client(), (("MULTI",), ("INCR", a), ("EXEC",))
    assert client.pipeline(("SET", a, 0), ("WATCH", a), *transaction)[-1] == [1]
    assert client.pipeline(("SET", a, 5), *transaction)[-1] == [6]


def test_write_in_flight_is_settled_before_a_transaction_with_a_lost_watch_ends(world, router, keys):
    a, _ = keys
    client = router.client()
    client.call("WATCH", a)
    first = world.primary().id
    world.crash(first)
    second = world.primary(but=first).id
    world.start(first)
    world.run(SECOND)
    client.pipeline(("WATCH", f"{{{a}}}other"))
    client.replies.clear()
    world.crash(second)
    client.send("INCR", a)
    world.run(5_000)
    client.send_all(("MULTI",), ("INCR", a), ("EXEC",))
    world.run(3 * SECOND)
    assert client.replies == [1, b"OK", b"QUEUED", None]
