"""Compare the model engine with real Valkey, command by command: replies, effects and final data.

These inherently differ and are not compared: times to the millisecond, ids taken from the clock, the order of
unordered replies, and which members SPOP removes when it does not remove all.
"""

import asyncio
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
from tests.support.command_templates import TEMPLATES, WORDS, without_times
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

pytestmark = pytest.mark.process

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
    def __init__(self, runner: asyncio.Runner, directory: Path) -> None:
        self.runner, self.directory = runner, directory
        runner.run(self.boot())

    async def boot(self) -> None:
        self.sides = []
        for kind in ("model", "valkey"):
            recorder = Recorder()
            engine = new_engine(kind, self.directory / kind, recorder)
            self.sides.append(Side(engine, recorder))
            if isinstance(engine, ModelEngine):
                engine.has_functions = True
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


def library(name: str, function: str) -> str:
    return f"#!lua name={name}\nredis.register_function('{function}', function() return 1 end)"


@pytest.mark.parametrize("resp3", [False, True])
def test_function_commands_match_valkey(pair: Pair, resp3: bool) -> None:
    story = [
        ("FLUSH",),
        ("LOAD", library("a", "f")),
        ("LOAD", library("a", "g")),
        ("LOAD", library("b", "f")),
        ("LOAD", "REPLACE", library("a", "g")),
        ("LOAD", "return 1"),
        ("LOAD", "#!lua name=c\nlocal a = 1"),
        ("LIST", "WITHCODE"),
        ("DELETE", "b"),
        ("LOAD", library("b", "f")),
        ("DELETE", "a"),
        ("RESTORE", "a damaged payload"),
        ("LIST",),
    ]
    pair.runner.run(pair.compare([(0, ("FUNCTION", *words)) for words in story], resp3))


@pytest.mark.parametrize("policy", [(), ("APPEND",), ("REPLACE",), ("FLUSH",)])
def test_function_restore_matches_valkey(pair: Pair, policy: tuple[str, ...]) -> None:
    async def restore(side: Side) -> list[object]:
        await side.begin(resp3=False)
        call = side.clients[0].call
        await call("FUNCTION", "FLUSH")
        empty = await call("FUNCTION", "DUMP")
        await call("FUNCTION", "LOAD", library("a", "f"))
        payload = await call("FUNCTION", "DUMP")
        await call("FUNCTION", "LOAD", "REPLACE", library("a", "g"))
        await call("FUNCTION", "LOAD", library("b", "h"))
        reply = await call("FUNCTION", "RESTORE", payload, *policy)
        listed = await call("FUNCTION", "LIST", "WITHCODE")
        side.end()
        return [len(empty), str(reply), sorted(listed), payload in await side.effects()]

    model, valkey = (pair.runner.run(restore(side)) for side in pair.sides)
    assert model == valkey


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
