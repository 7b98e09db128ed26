"""Listings, counts and keyspace notifications show no key that a slot move has copied or left behind."""

from functools import partial

import pytest

from azimuth.cluster.front.session.listings import ServedKeys
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.sim.model.lane import ModelLane
from tests.node.sharded_world import FIRST, SECOND, SECOND_SHARD, STRAY, move, with_shards
from tests.support.node_world import Member, World

MOVING = [b"{b}%d" % number for number in range(5)]
STAYING = {FIRST: b"c", SECOND_SHARD: b"a"}
SLOT = key_slot(b"b")
CHANNEL = b"__keyevent@0__:changed"


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    """Return two shards with some keys, whose engines send a notification for each change."""
    on_touched = ModelEngine._on_touched

    def notify(engine: ModelEngine, key: bytes) -> None:
        on_touched(engine, key)
        engine.spread(b"message", CHANNEL, key)

    monkeypatch.setattr(ModelEngine, "_on_touched", notify)
    monkeypatch.setattr("azimuth.cluster.front.commands.slot_scan.PIECE_KEYS", 2)
    world = with_shards()
    for shard, key in (*STAYING.items(), *((FIRST, key) for key in MOVING)):
        world.client(world.primary(shard)).call("SET", key, "v")
    world.run(SECOND // 2)
    return world


def primary_and_replica(world: World, shard: str) -> list[Member]:
    primary = world.primary(shard)
    others = (one for name, one in world.members.items() if name.startswith(shard) and one is not primary)
    return [primary, next(others)]


def delay(world: World, function, delay_us: int):
    """Return a stand-in for `function` that calls it `delay_us` later."""
    return lambda *args: world.at(world.now + delay_us, partial(function, *args))


def copy_without_decision(world: World) -> None:
    moves = world.primary(FIRST).node.moves
    moves.give = lambda slots, to: False
    moves.start({SLOT}, SECOND_SHARD, 30 * SECOND)
    members = primary_and_replica(world, SECOND_SHARD)
    world.run_until(lambda: all(set(MOVING) < set(member.engine.keys()) for member in members))


def move_without_cleanup(world: World) -> None:
    world.primary(FIRST).node.moves._sweep = lambda slots: None
    move(world, "b", FIRST, SECOND_SHARD)
    world.run(SECOND // 2)


@pytest.mark.parametrize(
    ("shard", "prepare"), [(SECOND_SHARD, copy_without_decision), (FIRST, move_without_cleanup)]
)
def test_listings_omit_foreign_keys(world: World, shard, prepare) -> None:
    members, own = primary_and_replica(world, shard), STAYING[shard]
    transaction = world.client(members[0])
    for command in (["MULTI"], ["DEL", own], ["DBSIZE"], ["SET", own, "v"], ["DBSIZE"], ["KEYS", "*"]):
        transaction.call(*command)
    prepare(world)
    for member in members:
        assert world.client(member).call("KEYS", "*") == [own]
        assert world.client(member).call("SCAN", 0) == [b"0", [own]]
        assert world.client(member).call("DBSIZE") == 1
        assert len(member.engine.keys()) == 1 + len(MOVING)
    assert transaction.call("EXEC") == [1, 0, b"OK", 1, [own]]


def test_leftovers_stay_hidden_after_a_restart(world: World) -> None:
    move_without_cleanup(world)
    replica = primary_and_replica(world, FIRST)[1]
    world.crash(replica.id)
    world.start(replica.id)
    assert world.client(replica).call("DBSIZE") == 1
    assert len(replica.engine.keys()) == 1 + len(MOVING)


@pytest.mark.parametrize("role", ["primary", "replica", "primary whose failover times out"])
def test_no_key_arrives_before_a_listing_in_flight_has_run(world: World, monkeypatch, role: str) -> None:
    write, slow_lanes = ModelLane.write, set()

    def write_slowly(lane: ModelLane, data: bytes) -> None:
        if b"\nKEYS\r" in data:
            slow_lanes.add(lane)
        (delay(world, write, 4 * SECOND) if lane in slow_lanes else write)(lane, data)

    monkeypatch.setattr(ModelLane, "write", write_slowly)
    primary, replica = primary_and_replica(world, SECOND_SHARD)
    client = world.client(replica if role == "replica" else primary)
    client.call("DBSIZE")  # opens the lane
    client.send("KEYS", "*")
    if "failover" in role:
        delay(world, primary.node.replica.drain_and_transfer, SECOND // 4)(replica.id)
    copy_without_decision(world)
    world.run_until(lambda: len(client.replies) == 2)
    assert client.replies == [1, [STAYING[SECOND_SHARD]]]


@pytest.mark.parametrize("slow", ["fence", "messages", "feed"])
def test_subscribers_get_all_real_events_and_none_of_a_move(world: World, slow: str) -> None:
    subscribers = []
    for member in (*primary_and_replica(world, FIRST), *primary_and_replica(world, SECOND_SHARD)):
        subscribers.append(world.client(member))
        subscribers[-1].call("SUBSCRIBE", CHANNEL)
        (lane,) = (one for one in member.engine._lanes.values() if one.channels)
        if slow == "fence":
            lane.write = delay(world, lane.write, SECOND // 20)
        elif slow == "messages":
            lane.on_data = delay(world, lane.on_data, SECOND)
        else:
            member.engine.feed = delay(world, member.engine.feed, SECOND // 4)
    assert world.client(world.primary(FIRST)).call("DEL", MOVING[0]) == 1
    move(world, "b", FIRST, SECOND_SHARD)
    assert world.client(world.primary(SECOND_SHARD)).call("DEL", MOVING[1]) == 1
    move(world, "b", SECOND_SHARD, FIRST)
    assert world.client(world.primary(FIRST)).call("DEL", MOVING[2]) == 1
    world.run(2 * SECOND)
    events = [[reply[2] for reply in one.replies[1:]] for one in subscribers]
    assert events == [[MOVING[0], MOVING[2]]] * 2 + [[MOVING[1]]] * 2
    assert not any(one.node.clients.native_policy().holds_listings for one in world.members.values())


def test_half_closed_client_does_not_count_as_blocked_on_a_slot(monkeypatch) -> None:
    """Its socket stays open while it has unread replies, and a replica's feed would wait for it."""
    monkeypatch.setattr(World, "native", False)
    world = World()
    client = world.client(world.primary())
    client.send("BLPOP", "b", 0)
    world.run_until(lambda: client.session.lanes.blocks_in(frozenset({SLOT})))
    client.session.end_of_input()
    assert not client.session.closed and not client.session.lanes.blocks_in(frozenset({SLOT}))


def test_copy_waits_until_the_target_knows_the_foreign_slots(world: World) -> None:
    target = world.primary(SECOND_SHARD)
    target.node.users.engine._send_foreign_slots = lambda: None
    world.primary(FIRST).node.moves.start({SLOT}, SECOND_SHARD)
    world.run(SECOND)
    assert target.engine.keys() == [STAYING[SECOND_SHARD]]
    del target.node.users.engine._send_foreign_slots
    world.run_until(lambda: set(MOVING) < set(target.engine.keys()))


def test_script_and_cleanup_wait_until_the_source_knows_the_foreign_slots(
    world: World, undeclared_write
) -> None:
    source = world.primary(FIRST)
    users, client = source.node.users.engine, world.client(source)
    users._send_foreign_slots = lambda: None
    move(world, "b", FIRST, SECOND_SHARD)
    world.run(SECOND)
    assert set(MOVING) < set(source.engine.keys())
    client.send("EVAL", STRAY, 1, "{c}count", "c")
    world.run(SECOND // 4)
    assert not client.replies
    del users._send_foreign_slots
    world.run_until(lambda: client.replies == [1])


def test_foreign_random_key_is_replaced_and_a_repeated_key_is_counted_once() -> None:
    served = ServedKeys(None, frozenset({SLOT}))
    served.add_page(MOVING)
    assert served.correct_random_key(3, b"$1\r\nb\r\n") == b"_\r\n"
    served.add_page([b"a"])
    served.add_page([b"a", b"b"])
    assert served.correct_random_key(2, b"$1\r\nb\r\n") == b"$1\r\na\r\n"
    assert served.correct_random_key(2, b"$1\r\nc\r\n") == b"$1\r\nc\r\n"
    assert served.correct_size(b":7\r\n") == b":1\r\n"
    served.on_flush(b"+OK\r\n")
    assert served.correct_size(b":2\r\n") == b":2\r\n"


def test_replica_applies_the_log_although_its_timers_were_cancelled_during_a_change_of_filters(world):
    primary, replica = primary_and_replica(world, SECOND_SHARD)
    world.primary(FIRST).node.moves.start({SLOT}, SECOND_SHARD)
    world.run_until(lambda: not replica.node.clients.foreign_slots.is_current)
    replica.node._generation += 1  # as the installation of a snapshot does
    world.run(SECOND)
    assert set(replica.engine.keys()) == set(primary.engine.keys()) > set(MOVING)
