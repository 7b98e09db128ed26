"""Real engines with modules: loading one while the engine runs, slow loads of indexes, and loads by pipe."""

import asyncio
import random
import struct
from pathlib import Path

import hiredis
import pytest

from azimuth.cluster.search.queries.replies import as_map
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import find_modules
from azimuth.cluster.system.valkey.trial import identify_modules
from azimuth.cluster.types import Offset
from tests.support.engine_driver import (
    Client,
    dumped,
    engines,
    feed_empty,
    new_primary,
    pack,
    promoted,
    run,
    until_offset,
)
from tests.support.keys import file_keys
from tests.support.modules import BLOOM, JSON, SEARCH, needs_modules
from tests.support.waiting import DEADLINE_S

pytestmark = [pytest.mark.process, needs_modules]
VECTORS = 1500
SLOW_INDEX = (
    "FT.CREATE i SCHEMA v VECTOR HNSW 10 TYPE FLOAT32 DIM 256 DISTANCE_METRIC L2 M 64 EF_CONSTRUCTION 2000"
)


async def write_snapshot(make, stream: bytes, **options) -> None:
    """Apply `stream` to a new engine, and save its data as the snapshot "one"."""
    engine, recorder = await make(**options)
    await feed_empty(engine, recorder)
    engine.feed(stream)
    await until_offset(engine, recorder, len(stream))
    assert await dumped(engine, "one") == ""
    engine.kill()


def test_module_is_loaded_after_the_script_that_blocks_the_engine(tmp_path: Path) -> None:
    installed = identify_modules(find_engine(None), find_modules([JSON, BLOOM]))

    async def story() -> None:
        async with engines("valkey", tmp_path) as make:
            tables: asyncio.Queue = asyncio.Queue()
            engine, _, client = await new_primary(
                make, installed_modules=installed, on_modules_loaded=tables.put_nowait
            )
            assert "unknown command" in str(await client.call("JSON.SET", "a", "$", "1"))
            await client.call("CONFIG", "SET", "busy-reply-threshold", 1)
            Client(engine).lane.write(pack("EVAL", "while true do end", 0))
            while not isinstance(await client.call("PING"), hiredis.ReplyError):
                pass
            engine.use_modules(["ReJSON"])
            await client.call("PING")
            assert engine.loaded_modules == {}
            assert await client.call("SCRIPT", "KILL") == b"OK"
            table = await asyncio.wait_for(tables.get(), DEADLINE_S)
            assert b"json.set" in {row[0].lower() for row in table} and engine.loaded_modules == {
                "ReJSON": 20803
            }
            assert await client.call("JSON.SET", "a", "$", "1") == b"OK"

    run(story())


@pytest.mark.nightly
@pytest.mark.parametrize("encrypted", [False, True])
def test_engine_that_builds_an_index_while_loading_is_not_taken_for_hung(
    tmp_path: Path, encrypted: bool
) -> None:
    rng = random.Random(1)
    vectors = (struct.pack("256f", *(rng.random() for _ in range(256))) for _ in range(VECTORS))
    stream = pack(*SLOW_INDEX.split()) + b"".join(
        pack("HSET", key, "v", it) for key, it in enumerate(vectors)
    )
    options = {"modules": find_modules([SEARCH, BLOOM]), "keys": file_keys() if encrypted else None}

    async def story() -> None:
        async with engines("valkey", tmp_path) as make:
            await write_snapshot(make, stream, **options)
            engine, recorder = await make(**options, ping_interval_s=0.1)
            await recorder.until_event("feed_requested", None)
            engine.hung_after_s, engine.busy_timeout_s = 1.0, 0.01  # far less than the load takes
            engine.feed_full(Offset(9), "one")
            await until_offset(engine, recorder, 9)
            engine.hung_after_s = DEADLINE_S
            assert engine.deaths == 0 and engine.loaded_bytes > VECTORS * 1024
            assert (await Client(engine).call("FT.SEARCH", "i", "*", "LIMIT", 0, 0))[0] == VECTORS

    run(story())


def test_engine_never_reports_the_offset_of_a_snapshot_that_fails_to_load_by_pipe(tmp_path: Path) -> None:
    options = {"modules": find_modules([BLOOM]), "keys": file_keys()}

    async def story() -> None:
        async with engines("valkey", tmp_path) as make:
            await write_snapshot(make, pack("BF.ADD", "seen", "x"), **options)
            engine, recorder = await make(**options, crc32c_of=lambda name: 1)
            await recorder.until_event("feed_requested", None)
            engine.feed_full(Offset(9), "one")
            engine.ask_offset()
            _, reason = await recorder.until_event("died")
            assert "not what its manifest says" in reason and recorder.offset == 0

    run(story())


@pytest.mark.parametrize(
    ("schema", "write", "expiry", "renewal"),
    [
        ("SCHEMA n NUMERIC", "HSET a:k n 1", "PEXPIREAT a:k 1000", "PERSIST a:k"),
        ("FILTER @n>0 SCHEMA n NUMERIC", "HSET a:k n 1", "PEXPIREAT a:k 1000", f"PEXPIREAT a:k {2**45}"),
        ("ON JSON SCHEMA $.n AS n NUMERIC", 'JSON.SET a:k $ {"n":1}', "PEXPIREAT a:k 1000", "PERSIST a:k"),
        ("SCHEMA n NUMERIC", "HSET a:k n 1 m 2", "HPEXPIREAT a:k 1000 FIELDS 1 n", "HPERSIST a:k FIELDS 1 n"),
    ],
)
async def test_promoted_engine_finds_a_key_that_looked_expired_while_it_was_indexed(
    tmp_path, schema, write, expiry, renewal
):
    async with engines("valkey", tmp_path) as make:
        engine, recorder = await make(modules=find_modules([JSON, SEARCH]))
        await feed_empty(engine, recorder)
        client, offset = Client(engine), 0

        async def feed(*commands):
            nonlocal offset
            stream = b"".join(pack(*command.split()) for command in commands)
            engine.feed(stream)
            await until_offset(engine, recorder, offset := offset + len(stream))

        async def found_in(index):
            while int(as_map(await client.call("FT.INFO", index))[b"indexing"]):
                pass
            return await client.call("FT.SEARCH", index, "@n:[1 1]", "NOCONTENT")

        await feed(
            "SELECT 0",
            write,
            expiry,
            "HSET b:invalid n text",
            f"FT.CREATE a {schema.replace('SCHEMA', 'PREFIX 1 a: SCHEMA')}",
            "FT.CREATE b PREFIX 1 b: SCHEMA n NUMERIC",
        )
        assert await found_in("a") == await found_in("b") == [0]
        await feed(renewal)
        assert await found_in("a") == [0]
        await promoted(engine, recorder)
        assert await found_in("a") == [1, b"a:k"]
        if "FIELDS" not in renewal:
            assert await client.call("FT.SYNDUMP", "b") == [], "an invalid value causes no scan"
        assert b"FT." not in recorder.effects.upper() and recorder.start == offset
        assert await client.call("CONFIG", "GET", "replica-read-only") == [b"replica-read-only", b"yes"]
