"""Compare the model engine with real Valkey, command by command: replies, effects and final data.

These inherently differ and are not compared: times to the millisecond, ids taken from the clock, the order of
unordered replies, and which members SPOP removes when it does not remove all.
"""

import asyncio
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import uvloop
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from azimuth.cluster.engine.protocol import Engine
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine
from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.types import Offset
from tests.support.engine_driver import (
    DEADLINE_S,
    Client,
    Recorder,
    digest_of,
    feed_empty,
    new_engine,
    pack,
    promoted,
    until_offset,
)

# The values for each placeholder in a template.
WORDS: dict[str, list[str]] = {
    "K": ["k1", "k2", "k3"],
    "V": ["a", "", "1", "-7", "10", "01", " 1", "9223372036854775807", "\r\n*1\r\n", "x" * 40],
    "M": ["a", "b", "c", "d"],
    "I": ["0", "1", "-1", "2", "-3", "100", "9223372036854775807", "-9223372036854775808", "a", "1.5", ""],
    "F": ["0", "1", "-2.5", "3.0", "1e3", "inf", "-inf", "+inf", "nan", "a", "0.1", ".5", "7."],
    "T": ["100", "5000", "0", "-1", "a", "9223372036854775807"],
    "Q": ["100000", "0", "-1", "a", "9223372036854775807"],
    "P": ["4102444800000", "1", "0", "-1", "x"],
    "O": ["NX", "XX", "GT", "LT", "nx", "FOO"],
    "X": ["1-1", "5", "5-*", "0-*", "0-0", "7-3", "*", "-", "18446744073709551615-1", "a-1"],
    "R": ["-", "+", "5", "(5-1", "1-1", "(7", "7-3", "x"],
    "C": ["NX", "XX", "GT", "LT", "CH", "INCR"],
    "LON": ["13.361389", "15.087269", "-180", "180", "180.1", "0", "a", "1e2"],
    "LAT": ["38.115556", "37.502669", "-85.05112878", "85.05112878", "86", "0", "a"],
    "KM": ["0", "200", "9000", "30000", "-1", "a"],
    "U": ["km", "KM", "m", "mi", "ft", "x"],
    "G": ["NX", "XX", "CH", "nx", "GT"],
    "W": ["WITHCOORD", "ASC", "desc", "FOO"],
    "B": ["*", "k*", "k?", "[a-k]1", "[^z]2", "k\\1", "nothing"],
}

TEMPLATES = """
GET K|SET K V|SET K V O|SET K V GET|SET K V O GET|SET K V EX T|SET K V PX Q O|SET K V PXAT P
SET K V EXAT T GET|SET K V KEEPTTL|SET K V KEEPTTL GET|set K V ex 100|SET K V EX|SET K V EX T PX Q|SETNX K V
MSET K V K V|MSET K V K|GETSET K V|GETDEL K|DEL K|DEL K K K|UNLINK K|EXISTS K K|EXPIRE K T|EXPIRE K T O
EXPIRE K T O O|PEXPIRE K Q|PEXPIREAT K P|PEXPIREAT K P O|pexpireat K P|EXPIREAT K T|TTL K|PERSIST K
INCR K|DECR K|INCRBY K I|DECRBY K I|APPEND K V|STRLEN K
RPUSH K V V|LPUSH K M|LPOP K|RPOP K|LPOP K I|RPOP K I|LPOP K I I|LRANGE K I I|LLEN K
SADD K M M|SREM K M M|SMEMBERS K|SISMEMBER K M|SCARD K|SPOP K 9|SPOP K 0|SPOP K -1|SPOP K a|SPOP K 1 1
HSET K M V|HSET K M V M V|HSET K M V M|HGET K M|HGETALL K|HDEL K M M|HINCRBY K M I|HLEN K
ZADD K F M|ZADD K F M F M|ZADD K C F M|ZADD K C C F M|ZADD K C F M F M|ZADD K F|ZADD K C F|ZSCORE K M
ZRANGE K I I|ZRANGE K I I WITHSCORES|ZRANGE K I I REV|ZRANGE K I I REV WITHSCORES|ZRANGE K I I FOO
ZREM K M M|ZCARD K|ZINCRBY K F M|ZINCRBY K F|ZINCRBY K 1 M
GEOADD K LON LAT M|GEOADD K LON LAT M LON LAT M|GEOADD K G LON LAT M|GEOADD K G G LON LAT M|GEOADD K LON LAT
GEOADD K 15.087269 37.502669 M|GEOPOS K M M|GEOPOS K|GEOSEARCH K FROMLONLAT LON LAT BYRADIUS KM U
GEOSEARCH K FROMLONLAT 15 37 BYRADIUS KM km W|GEOSEARCH K FROMLONLAT 15 37 BYRADIUS KM U W WITHCOORD
GEOSEARCH K FROMLONLAT LON LAT BYRADIUS 30000 km WITHCOORD|XADD K X M V|XADD K X M|XADD K NOMKSTREAM X M V
XLEN K|XRANGE K R R|XRANGE K R R COUNT I|XRANGE K R R FOO|XREVRANGE K R R|XREVRANGE K R R COUNT I
XREVRANGE K + -|XREVRANGE K + - COUNT 2
DBSIZE|FLUSHALL|FLUSHALL ASYNC|FLUSHDB SYNC|FLUSHALL FOO|TYPE K|KEYS B|SELECT 0|SELECT 1|SELECT a
PING|PING V|PING V V|ECHO V|ECHO|GET|GET K K|NOSUCH K V|CLIENT SETNAME M|CLIENT GETNAME|CLIENT NOSUCH|CLIENT
CLIENT SETINFO LIB-NAME M|CLIENT SETINFO M M|COMMAND NOSUCH|HELLO a|HELLO 9|HELLO 2 FOO|UNWATCH|WATCH K
WATCH K K|MULTI|MULTI|MULTI|EXEC|EXEC|EXEC|DISCARD|MULTI a|EXEC a
"""

UNORDERED = (b"KEYS", b"SMEMBERS", b"HGETALL", b"SPOP", b"EXEC", b"GEOSEARCH")

SCORES_THAT_ARE_NO_PLACES = (
    "ZADD k1 inf a -inf b -2.5 c -0.5 d 3 e 9300000000000000000 f",
    "GEOPOS k1 a b c d e f",
    "GEOSEARCH k1 FROMLONLAT 15 37 BYRADIUS 30000 km",
)

Command = tuple[int, tuple[str, ...]]  # (client 0 or 1, command words)


def filled(template: str) -> st.SearchStrategy[tuple[str, ...]]:
    name, *rest = template.split()
    return st.tuples(st.just(name), *(st.sampled_from(WORDS.get(word, [word])) for word in rest))


commands = st.lists(
    st.tuples(
        st.sampled_from([0, 0, 0, 1]),
        st.sampled_from([one for line in TEMPLATES.split("\n") for one in line.split("|") if one]).flatmap(
            filled
        ),
    ),
    min_size=1,
    max_size=25,
)


def without_times(data: bytes) -> bytes:
    """Replace current Unix times in milliseconds, and stream ids made from them, with T."""
    return re.sub(rb"\b1[0-9]{12}(-[0-9]+)?\b", b"T", data)


def comparable(command: tuple[str, ...], reply: bytes) -> object:
    reply = without_times(reply)
    return sorted(reply.split(b"\r\n")) if command[0].upper().encode() in UNORDERED else reply


async def answered(client: Client, command: tuple[str, ...]) -> bytes:
    client.raw.clear()
    await client.call(*command)
    return bytes(client.raw)


async def dump(client: Client) -> dict[bytes, object]:
    """Return the type, TTL and content of every key, in a form that is equal for equal data."""
    reads = {
        b"string": ("GET", "{}"),
        b"list": ("LRANGE", "{}", "0", "-1"),
        b"set": ("SMEMBERS", "{}"),
        b"hash": ("HGETALL", "{}"),
        b"zset": ("ZRANGE", "{}", "0", "-1", "WITHSCORES"),
        b"stream": ("XRANGE", "{}", "-", "+"),
    }
    found: dict[bytes, object] = {}
    for key in await client.call("KEYS", "*"):
        kind = await client.call("TYPE", key)
        words = [key if word == "{}" else word for word in reads[kind]]
        await answered(client, ("PING",))
        client.raw.clear()
        await client.call(*words)
        lines = without_times(bytes(client.raw)).split(b"\r\n")
        found[key] = (
            kind,
            await client.call("TTL", key),
            sorted(lines) if kind in (b"set", b"hash") else lines,
        )
    return found


class Side:
    """One of the two compared engines, with its recorded events."""

    def __init__(self, engine: Engine, recorder: Recorder) -> None:
        self.engine, self.recorder = engine, recorder
        self.start = 0

    async def begin(self, resp3: bool) -> None:
        """Reset the engine to an empty, newly promoted primary, so that its first effect has a SELECT."""
        self.engine.demote()
        await self.recorder.until_event("feed_requested")
        self.engine.feed_full(Offset(0), None)
        await promoted(self.engine, self.recorder)
        self.clients = [Client(self.engine), Client(self.engine)]
        if resp3:
            for client in self.clients:
                await client.call("HELLO", 3)

    async def effects(self) -> bytes:
        watcher = Client(self.engine)
        offset = await watcher.role_offset()
        await self.recorder.until(lambda: self.recorder.position >= offset)
        watcher.lane.close()
        return bytes(self.recorder.effects)

    def end(self) -> None:
        for client in self.clients:
            client.lane.close()


class Pair:
    def __init__(self, runner: "asyncio.Runner", directory: Path) -> None:
        self.runner, self.directory = runner, directory
        runner.run(self.boot())

    async def boot(self) -> None:
        self.sides = []
        for kind in ("model", "valkey"):
            recorder = Recorder()
            engine = new_engine(kind, self.directory / kind, recorder)
            self.sides.append(Side(engine, recorder))
            engine.boot()
            await feed_empty(engine, recorder)
            await promoted(engine, recorder)

    async def shut(self) -> None:
        for side in self.sides:
            side.engine.kill()
            if isinstance(side.engine, ValkeyEngine):
                await asyncio.wait_for(side.engine.wait_ended(), DEADLINE_S)

    async def compare(self, story: list[Command], resp3: bool) -> None:
        failing_at_once()
        for side in self.sides:
            await side.begin(resp3)
        for client, command in story:
            replies = [
                comparable(command, await answered(side.clients[client], command)) for side in self.sides
            ]
            effects = [without_times(await side.effects()) for side in self.sides]
            assert replies[0] == replies[1], (command, replies)
            assert effects[0] == effects[1], (command, effects)
        fresh = [Client(side.engine) for side in self.sides]
        assert await dump(fresh[0]) == await dump(fresh[1])
        for side, client in zip(self.sides, fresh, strict=True):
            await self.check_replica_of(side, client)
            client.lane.close()
            side.end()

    async def check_replica_of(self, side: Side, client: Client) -> None:
        """Check that a model replica fed with the side's effects in small pieces holds the same data."""
        stream = await side.effects()
        recorder = Recorder()
        replica = new_engine("model", self.directory, recorder)
        replica.boot()
        await feed_empty(replica, recorder)
        for at in range(0, len(stream), 13):
            replica.feed(stream[at : at + 13])
        await until_offset(replica, recorder, len(stream))
        assert await dump(Client(replica)) == await dump(client)
        if isinstance(side.engine, ModelEngine):
            assert await digest_of(replica) == await digest_of(side.engine)
        replica.kill()


def failing_at_once() -> None:
    """Cancel the test as soon as a model callback raises, instead of waiting for a reply that never comes."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().set_exception_handler(lambda _, context: task.cancel(str(context)))


def new_runner() -> asyncio.Runner:
    return asyncio.Runner(loop_factory=uvloop.new_event_loop)


@pytest.fixture(scope="module")
def pair() -> Iterator[Pair]:
    with tempfile.TemporaryDirectory() as directory, new_runner() as runner:
        made = Pair(runner, Path(directory))
        try:
            yield made
        finally:
            runner.run(made.shut())


@settings(max_examples=60, deadline=None, suppress_health_check=list(HealthCheck))
@given(story=commands, resp3=st.booleans())
@example(
    story=[
        (0, ("MULTI",)),
        (0, ("SET", "k1", "v", "NX", "EX", "100")),
        (0, ("INCR", "k2")),
        (0, ("EXEC",)),
        (0, ("WATCH", "k1")),
        (1, ("SET", "k1", "w")),
        (0, ("MULTI",)),
        (0, ("GET", "k1")),
        (0, ("EXEC",)),
    ],
    resp3=False,
)
@example(story=[(0, tuple(line.split())) for line in SCORES_THAT_ARE_NO_PLACES], resp3=False)
def test_model_matches_valkey(pair: Pair, story: list[Command], resp3: bool) -> None:
    try:
        pair.runner.run(pair.compare(story, resp3))
    except asyncio.CancelledError as error:
        raise AssertionError(error) from None


@pytest.mark.parametrize(
    "command",
    [
        ("GET", "k"),
        ("SET", "k", "new", "NX"),
        ("SET", "k", "new", "KEEPTTL"),
        ("INCR", "k"),
        ("RPUSH", "k", "a"),
        ("SADD", "k", "a"),
        ("HSET", "k", "a", "b"),
        ("ZADD", "k", "1", "a"),
        ("XADD", "k", "1-1", "a", "b"),
        ("EXPIRE", "k", "100"),
        ("PERSIST", "k"),
        ("GETDEL", "k"),
        ("DEL", "k", "other"),
        ("MSET", "other", "1", "k", "2"),
        ("TTL", "k"),
        ("EXISTS", "k"),
        ("APPEND", "k", "x"),
        ("TYPE", "k"),
    ],
)
def test_command_that_accesses_an_expired_key_deletes_it_first(pair: Pair, command: tuple[str, ...]) -> None:
    """Valkey's active expiry is disabled, so that the command itself finds the expired key."""

    async def story() -> None:
        replies_and_effects = []
        for side in pair.sides:
            await side.begin(resp3=False)
            client = side.clients[0]
            if isinstance(side.engine, ValkeyEngine):
                assert await client.call("DEBUG", "SET-ACTIVE-EXPIRE", 0) == b"OK"
            await client.call("SET", "k", "v", "PX", 1)
            await client.call("SET", "other", "v", "PX", 1)
            async with asyncio.timeout(DEADLINE_S):
                while await client.call("KEYS", "*"):  # noqa: ASYNC110 (only asking tells)
                    await asyncio.sleep(0.001)
            reply = await answered(client, command)
            replies_and_effects.append((reply, without_times(await side.effects())))
            side.end()
        assert replies_and_effects[0] == replies_and_effects[1]
        assert pack("UNLINK", "k") in replies_and_effects[0][1]

    pair.runner.run(story())
