"""Test the `Engine` contract on every engine: the model, the bundled Valkey, and a Redis from PATH if
present."""

import asyncio

import pytest

from azimuth.cluster.engine.protocol import EXPIRY_PROBE, Engine
from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.sim.model.scripts import NUMBERED, PUSH_UNDECLARED
from azimuth.cluster.types import Offset
from tests.engine.feeds import settled
from tests.support.engine_driver import (
    Client,
    Maker,
    Recorder,
    digest_of,
    feed_empty,
    new_primary,
    pack,
    promoted,
    until_loaded,
    until_offset,
)

pytestmark = pytest.mark.process

STREAM = b"".join(
    [
        pack("SELECT", "0"),
        pack("SET", "k", "v"),
        pack("SET", "later", "v", "PXAT", 4102444800000),
        pack("MULTI"),
        pack("RPUSH", "l", "a", "b"),
        pack("INCR", "n"),
        pack("EXEC"),
        pack("SADD", "s", "x", "y"),
        pack("SREM", "s", "x"),
        pack("UNLINK", "k"),
        pack("XADD", "st", "5-1", "f", b"\r\n*1\r\n"),
    ]
)


async def fed(engine: Engine, recorder: Recorder, pieces: list[bytes]) -> None:
    await feed_empty(engine, recorder)
    for piece in pieces:
        engine.feed(piece)
    await until_offset(engine, recorder, sum(len(piece) for piece in pieces))


def in_pieces(stream: bytes, size: int) -> list[bytes]:
    return [stream[at : at + size] for at in range(0, len(stream), size)]


async def test_new_engine_reports_version_and_commands_and_requests_a_full_sync(make: Maker) -> None:
    _, recorder = await make()
    assert recorder.version
    assert isinstance(recorder.command_table, list)
    get = next(entry for entry in recorder.command_table if entry[0] == b"get")
    assert get[1:6] == [2, [b"readonly", b"fast"], 1, 1, 1]
    await recorder.until_event("feed_requested", None)


@pytest.mark.parametrize("size", [1, 7, 4096])
async def test_stream_split_anywhere_gives_the_same_data_and_offset(make: Maker, size: int) -> None:
    engine, recorder = await make()
    await fed(engine, recorder, in_pieces(STREAM, size))
    whole, whole_recorder = await make()
    await fed(whole, whole_recorder, [STREAM])
    assert await digest_of(engine) == await digest_of(whole)
    assert (await digest_of(engine))[0] == len(STREAM)
    client = Client(engine)
    assert await client.call("LRANGE", "l", 0, -1) == [b"a", b"b"]
    assert await client.call("GET", "n") == b"1"
    assert await client.call("EXISTS", "k") == 0


async def test_transaction_without_exec_changes_neither_data_nor_offset(make: Maker) -> None:
    engine, recorder = await make()
    before = pack("SELECT", 0) + pack("SET", "a", 1)
    await fed(engine, recorder, [before])
    dangling = pack("MULTI") + pack("SET", "a", 2) + pack("SET", "b", 2)
    engine.feed(dangling)
    client = Client(engine)
    for _ in range(20):
        assert await client.call("GET", "a") == b"1"
    recorder.offset = -1
    engine.ask_offset()
    await recorder.until(lambda: recorder.offset >= 0)
    assert recorder.offset == len(before)
    engine.feed(pack("EXEC"))
    await until_offset(engine, recorder, len(before) + len(dangling + pack("EXEC")))
    assert await client.call("GET", "b") == b"2"


async def test_promotion_discards_an_incomplete_transaction(make: Maker) -> None:
    engine, recorder = await make()
    before = pack("SELECT", 0) + pack("SET", "a", 1)
    await fed(engine, recorder, [before])
    engine.feed(pack("MULTI") + pack("SET", "a", 2))
    engine.promote()
    assert await recorder.until_event("promoted") == ("promoted", len(before))
    client = Client(engine)
    assert await client.call("GET", "a") == b"1"
    assert await client.call("INCR", "n") == 1
    assert await settled(recorder, client) == pack("SELECT", 0) + pack("INCR", "n")


async def test_promotion_offset_is_the_end_of_the_fed_stream(make: Maker) -> None:
    engine, recorder = await make()
    await fed(engine, recorder, [STREAM])
    engine.promote()
    assert await recorder.until_event("promoted") == ("promoted", len(STREAM))
    client = Client(engine)
    assert await client.role_offset() == len(STREAM)


Commands = list[tuple[str, ...]]
COMMANDS_AND_EFFECTS: list[tuple[Commands, Commands]] = [
    ([("SET", "k", "v")], [("SELECT", "0"), ("SET", "k", "v")]),
    ([("GET", "k")], []),
    ([("SET", "k", "w", "NX")], []),
    ([("SET", "k", "w", "GET")], [("SET", "k", "w")]),
    ([("PEXPIREAT", "k", "4102444800000")], [("PEXPIREAT", "k", "4102444800000")]),
    ([("SET", "gone", "v", "PXAT", "4102444800000")], [("SET", "gone", "v", "PXAT", "4102444800000")]),
    ([("SADD", "s", "one")], [("SADD", "s", "one")]),
    ([("SPOP", "s")], [("SREM", "s", "one")]),
    ([("GETSET", "k", "x")], [("SET", "k", "x")]),
    ([("GETDEL", "k")], [("DEL", "k")]),
    ([("DEL", "nothing")], []),
    ([("MULTI",), ("INCR", "n"), ("EXEC",)], [("INCR", "n")]),
    (
        [("MULTI",), ("INCR", "n"), ("GET", "n"), ("LPUSH", "l", "a"), ("EXEC",)],
        [("MULTI",), ("INCR", "n"), ("LPUSH", "l", "a"), ("EXEC",)],
    ),
    ([("MULTI",), ("SET", "n", "0"), ("DISCARD",)], []),
    ([("ZINCRBY", "z", "2", "m")], [("ZINCRBY", "z", "2", "m")]),
    ([("XADD", "st", "7-*", "f", "v")], [("XADD", "st", "7-0", "f", "v")]),
    ([("FLUSHALL",)], [("FLUSHALL",)]),
]


async def test_commands_produce_the_expected_effects(make: Maker) -> None:
    _, recorder, client = await new_primary(make)
    seen = b""
    for commands, effects in COMMANDS_AND_EFFECTS:
        for command in commands:
            await client.call(*command)
        everything = await settled(recorder, client)
        assert everything == seen + b"".join(pack(*effect) for effect in effects), commands
        seen = everything


async def test_geoadd_is_propagated_as_zadd(make: Maker) -> None:
    _, recorder, client = await new_primary(make)
    for place in (("13.361389", "38.115556"), ("13.361389", "38.115556"), ("-180", "85.05112878")):
        await client.call("GEOADD", "g", "CH", *place, "m")
    scores = ("3479099956230698", "4503599627370496")
    effects = [pack("SELECT", 0), *(pack("zadd", "g", "CH", score, "m") for score in scores)]
    assert (await settled(recorder, client)).lower() == b"".join(effects).lower()


async def test_expired_key_produces_a_delete_effect(make: Maker) -> None:
    engine, recorder, client = await new_primary(make)
    await client.call("SET", "k", "v", "PX", 1)
    deletions = (pack("UNLINK", "k"), pack("DEL", "k"))
    async with asyncio.timeout(60):
        while not bytes(recorder.effects).endswith(deletions):
            if isinstance(engine, ModelEngine):
                engine.tick()
            await asyncio.sleep(0.001)
    await settled(recorder, client)


async def test_role_on_a_lane_covers_everything_before_it(make: Maker) -> None:
    _, recorder, client = await new_primary(make)
    client.lane.write(b"".join(pack("RPUSH", "l", n) for n in range(50)) + pack("ROLE"))
    for n in range(50):
        assert await client.reply() == n + 1
    role = await client.reply()
    await recorder.until(lambda: recorder.position >= role[1])
    assert recorder.position == role[1]
    assert bytes(recorder.effects).endswith(pack("RPUSH", "l", 49))


async def test_replaying_the_tapped_stream_gives_an_identical_engine(make: Maker) -> None:
    first, recorder, client = await new_primary(make)
    for n in range(20):
        await client.call("SET", f"k{n % 7}", n, "EX", 100)
        await client.call("HSET", "h", f"f{n % 5}", n)
        await client.call("ZADD", "z", n, f"m{n % 6}")
        await client.call("XADD", "st", "*", "n", n)
        await client.call("SADD", "s", n)
    await client.call("SPOP", "s", 5)
    stream = await settled(recorder, client)
    second, second_recorder = await make()
    await fed(second, second_recorder, in_pieces(stream, 11))
    assert await digest_of(second) == await digest_of(first)
    await promoted(second, second_recorder)
    assert second_recorder.start == recorder.position


async def test_a_clean_demotion_continues_and_can_be_promoted_again(make: Maker) -> None:
    engine, recorder, client = await new_primary(make)
    await client.call("SET", "k", 1)
    stream = await settled(recorder, client)
    engine.demote()
    assert await recorder.until_event("feed_requested") == ("feed_requested", len(stream))
    await asyncio.wait_for(client.closed.wait(), 60)
    engine.feed_continue(Offset(len(stream)))
    more = pack("SELECT", 0) + pack("SET", "k", 2)
    engine.feed(more)
    await until_offset(engine, recorder, len(stream + more))
    await promoted(engine, recorder)
    assert recorder.start == len(stream + more)
    client = Client(engine)
    assert await client.call("GET", "k") == b"2"
    assert await client.call("SET", "k", 3) == b"OK"
    assert await settled(recorder, client) == pack("SELECT", 0) + pack("SET", "k", 3)


async def test_full_sync_after_demotion_discards_uncommitted_writes(make: Maker) -> None:
    engine, recorder, client = await new_primary(make)
    await client.call("SET", "never-committed", 1)
    stream = await settled(recorder, client)
    engine.demote()
    assert await recorder.until_event("feed_requested") == ("feed_requested", len(stream))
    engine.feed_full(Offset(0), None)
    engine.feed(STREAM)
    await until_offset(engine, recorder, len(STREAM))
    client = Client(engine)
    assert await client.call("GET", "never-committed") is None
    other, other_recorder = await make()
    await fed(other, other_recorder, [STREAM])
    assert await digest_of(engine) == await digest_of(other)


async def test_a_full_feed_may_begin_at_any_offset(make: Maker) -> None:
    engine, recorder = await make()
    await recorder.until_event("feed_requested", None)
    engine.feed_full(Offset(10**12), None)
    engine.feed(STREAM)
    await until_offset(engine, recorder, 10**12 + len(STREAM))


async def test_a_replica_reads_but_refuses_writes(make: Maker) -> None:
    engine, recorder = await make()
    await fed(engine, recorder, [STREAM])
    client = Client(engine)
    assert await client.call("GET", "n") == b"1"
    assert str(await client.call("SET", "n", 2)).startswith("READONLY")
    assert (await digest_of(engine))[0] == len(STREAM)


async def test_a_demotion_closes_lanes_and_no_more_effects_come(make: Maker) -> None:
    engine, recorder, client = await new_primary(make)
    other = Client(engine)
    await other.call("PING")
    await settled(recorder, client)
    client.lane.write(pack("SET", "k", "in flight"))
    before = recorder.position
    engine.demote()
    await asyncio.wait_for(client.closed.wait(), 60)
    await asyncio.wait_for(other.closed.wait(), 60)
    event = await recorder.until_event("feed_requested")
    assert event[1] in (before, before + len(pack("SELECT", 0) + pack("SET", "k", "in flight")))
    assert recorder.position == before
    client.lane.write(pack("PING"))  # ignored


async def test_lane_closed_by_the_node_gets_no_more_callbacks(make: Maker) -> None:
    engine, _, client = await new_primary(make)
    client.lane.write(pack("PING"))
    client.lane.close()
    client.lane.close()
    other = Client(engine)
    for _ in range(5):
        await other.call("PING")
    assert not client.closed.is_set()
    assert not client.raw


async def test_a_killed_engine_is_silent_and_boots_again_empty(make: Maker) -> None:
    engine, recorder, client = await new_primary(make)
    await client.call("SET", "k", 1)
    client.lane.write(pack("SET", "k", 2))
    recorder.log.clear()
    engine.kill()
    engine.kill()
    engine.boot()
    await recorder.until_event("booted")
    assert recorder.log == [] or recorder.log[0][0] == "feed_requested"
    await feed_empty(engine, recorder)
    await until_loaded(engine)
    await promoted(engine, recorder)
    assert recorder.start == 0
    assert await Client(engine).call("DBSIZE") == 0
    assert not client.closed.is_set()


async def test_a_lane_of_a_stopped_engine_is_closed(make: Maker) -> None:
    engine, _ = await make()
    engine.kill()
    await asyncio.wait_for(Client(engine).closed.wait(), 60)
    ours = Client(engine)
    ours.lane.close()
    await asyncio.wait_for(Client(engine).closed.wait(), 60)
    assert not ours.closed.is_set(), "we know that we have closed it"


async def test_promotion_before_any_feed_kills_the_engine(make: Maker) -> None:
    engine, recorder = await make()
    await recorder.until_event("feed_requested", None)
    engine.promote()
    died = await recorder.until_event("died")
    assert died == ("died", "promoted before it was fed")


async def test_a_promotion_overtaken_by_a_demotion_is_not_reported(make: Maker) -> None:
    engine, recorder = await make()
    await fed(engine, recorder, [STREAM])
    engine.promote()
    engine.demote()
    assert await recorder.until_event("feed_requested") == ("feed_requested", len(STREAM))
    engine.feed_continue(Offset(len(STREAM)))
    await promoted(engine, recorder)
    assert recorder.start == len(STREAM)
    assert recorder.log == []


async def test_an_engine_may_be_promoted_again_without_being_fed(make: Maker) -> None:
    engine, recorder, client = await new_primary(make)
    await client.call("SET", "k", 1)
    stream = await settled(recorder, client)
    engine.demote()
    await recorder.until_event("feed_requested", len(stream))
    await promoted(engine, recorder)
    assert recorder.start == len(stream)
    client = Client(engine)
    await client.call("INCR", "k")
    assert await settled(recorder, client) == pack("SELECT", 0) + pack("INCR", "k")


async def test_engine_can_be_promoted_immediately_after_feed_full(make: Maker) -> None:
    engine, recorder = await make()
    await recorder.until_event("feed_requested", None)
    engine.feed_full(Offset(100), None)
    engine.promote()
    assert await recorder.until_event("promoted") == ("promoted", 100)


async def test_feed_reports_that_it_is_full_and_when_it_has_drained(make: Maker) -> None:
    engine, recorder = await make()
    await feed_empty(engine, recorder)
    engine.feed(pack("SELECT", 0))
    assert not engine.feed_full_up()
    fed_bytes = len(pack("SELECT", 0))
    big = pack("SET", "k", bytes(1024 * 1024))
    while not engine.feed_full_up():
        engine.feed(big)
        fed_bytes += len(big)
    await recorder.until_event("feed_drained")
    assert not engine.feed_full_up()
    await until_offset(engine, recorder, fed_bytes)


async def test_a_watched_key_that_changed_stops_the_transaction(make: Maker) -> None:
    engine, _, client = await new_primary(make)
    other = Client(engine)
    await client.call("WATCH", "k")
    await other.call("SET", "k", 1)
    await client.call("MULTI")
    await client.call("SET", "k", 2)
    assert await client.call("EXEC") is None
    assert await client.call("GET", "k") == b"1"


async def test_blocked_clients_are_served_in_order_and_propagated_as_pops(make: Maker) -> None:
    engine, recorder, other = await new_primary(make)
    first, second = Client(engine), Client(engine)
    first.lane.write(pack("BLPOP", "q", "empty", 0) + pack("ROLE"))
    assert await other.call("ECHO", "a turn") == b"a turn"
    second.lane.write(pack("BLPOP", "q", 30))
    assert await other.call("ECHO", "a turn") == b"a turn"
    assert await other.call("RPUSH", "q", "a", "b", "c") == 3
    assert await first.reply() == [b"q", b"a"]
    assert (await first.reply())[0] == b"master", "what follows waited"
    assert await second.reply() == [b"q", b"b"]
    assert await other.call("BLPOP", "q", 0) == [b"q", b"c"]
    if isinstance(engine, ModelEngine):  # the model's clock advances only on tick()
        asyncio.get_running_loop().call_later(0.1, engine.tick)
    assert await other.call("BLPOP", "q", "0.01") is None
    number = await second.call("CLIENT", "ID")
    for how, expected in (("TIMEOUT", None), ("ERROR", "UNBLOCKED client unblocked via CLIENT UNBLOCK")):
        second.lane.write(pack("BLPOP", "q", 0))
        while await other.call("CLIENT", "UNBLOCK", number, how) == 0:
            pass
        assert (reply := await second.reply()) is None or str(reply) == expected
    assert await other.call("MULTI") == b"OK"
    assert await other.call("BLPOP", "q", 0) == b"QUEUED"
    assert await other.call("EXEC") == [None], "in a transaction no client waits"
    pushed = pack("RPUSH", "q", "a", "b", "c")
    assert (await settled(recorder, other)).endswith(pushed + 3 * pack("LPOP", "q"))


async def test_expiry_probe_finds_keys_that_a_replica_hides_or_that_expire_soon(make: Maker) -> None:
    replica, recorder = await make()
    await feed_empty(replica, recorder)
    later_ms = 4102444800000
    stream = (
        pack("SET", "k", "v")
        + pack("SET", "hidden", "v", "PXAT", 1)
        + pack("SET", "later", "v", "PXAT", later_ms)
    )
    replica.feed(stream)
    await until_offset(replica, recorder, len(stream))
    client, keys = Client(replica), [b"k", b"absent", b"later"]
    assert await client.call("EVAL_RO", EXPIRY_PROBE, 3, *keys, later_ms - 1) == keys
    assert await client.call("EVAL_RO", EXPIRY_PROBE, 3, *keys, later_ms) is None
    assert await client.call("EVAL_RO", EXPIRY_PROBE, 2, "k", "hidden", 0) is None


async def test_script_effects_are_wrapped_in_a_transaction(make: Maker) -> None:
    _, recorder, client = await new_primary(make)
    assert await client.call("EVAL", NUMBERED, 2, "n", "entries", "x") == 1
    assert await client.call("EVAL", NUMBERED, 2, "n", "entries", "y") == 2
    assert await client.call("LRANGE", "entries", 0, -1) == [b"x:1", b"y:2"]
    parts = [("MULTI",), ("INCR", "n"), ("RPUSH", "entries", "y:2"), ("EXEC",)]
    assert (await settled(recorder, client)).endswith(b"".join(pack(*words) for words in parts))


async def test_script_writes_a_key_that_it_does_not_declare(make: Maker) -> None:
    _, recorder, client = await new_primary(make)
    assert await client.call("EVAL", PUSH_UNDECLARED, 0, "entries", "x") == 0
    await client.call("RPUSH", "entries", "x")
    assert await client.call("EVAL", PUSH_UNDECLARED, 1, "other", "entries", "y") == 2
    assert (await settled(recorder, client)).endswith(pack("RPUSH", "entries", "y"))


@pytest.mark.parametrize("prefix", ["", "S"])
async def test_published_messages_reach_subscribers_on_primary_and_replica(make: Maker, prefix: str) -> None:
    engine, recorder, client = await new_primary(make)
    listener = Client(engine)
    name = f"{prefix}subscribe".lower().encode()
    assert await listener.call(f"{prefix}SUBSCRIBE", "news") == [name, b"news", 1]
    assert await client.call(f"{prefix}PUBLISH", "news", "x") == 1
    assert await client.call(f"{prefix}PUBLISH", "others", "x") == 0
    message = [f"{prefix}message".lower().encode(), b"news", b"x"]
    assert await listener.reply() == message
    stream = await settled(recorder, client)
    replica, replica_recorder = await make()
    far = Client(replica)
    await feed_empty(replica, replica_recorder)
    assert await far.call(f"{prefix}SUBSCRIBE", "news") == [name, b"news", 1]
    replica.feed(stream)
    assert await far.reply() == message
    assert await listener.call(f"{prefix}UNSUBSCRIBE", "news") == [
        name.replace(b"sub", b"unsub"),
        b"news",
        0,
    ]
    assert await client.call(f"{prefix}PUBLISH", "news", "x") == 0
