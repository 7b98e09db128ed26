"""Test that every engine tracks the selected database of the effect stream.

The stream contains SELECT only when the database changes. A replica that resumes in the middle must know the
selected database, or its writes go to the wrong one.
"""

import asyncio

import pytest

from azimuth.cluster.engine.protocol import DATABASES, Engine
from azimuth.cluster.types import Offset
from tests.engine.feeds import break_feed, settled
from tests.support.engine_driver import (
    Client,
    Maker,
    Recorder,
    digest_of,
    dumped,
    feed_empty,
    new_primary,
    pack,
    promoted,
    until_offset,
)
from tests.support.keys import file_keys

pytestmark = pytest.mark.process

IN_THREE = pack("SELECT", 0) + pack("SET", "k", "zero") + pack("SELECT", 3) + pack("SET", "k", "three")
MORE = pack("APPEND", "k", "!")  # the same primary continues without another SELECT


async def fed(make: Maker, stream: bytes = IN_THREE, **options: object) -> tuple[Engine, Recorder]:
    engine, recorder = await make(**options)
    await feed_empty(engine, recorder)
    engine.feed(stream)
    await until_offset(engine, recorder, len(stream))
    return engine, recorder


async def values(engine: Engine, key: str = "k") -> dict[int, bytes]:
    """Return the value of `key` in each database that has it."""
    client = Client(engine)
    found = {}
    for database in range(DATABASES):
        assert await client.call("SELECT", database) == b"OK"
        if (value := await client.call("GET", key)) is not None:
            found[database] = value
    return found


async def test_effects_contain_select_when_the_database_changes(make: Maker) -> None:
    engine, recorder, zero = await new_primary(make)
    three = Client(engine)
    assert await three.call("SELECT", 3) == b"OK"
    assert str(await three.call("SELECT", DATABASES)) == "ERR DB index is out of range"
    for client in (three, three, zero):
        await client.call("INCR", "n")
    for words in (("MULTI",), ("INCR", "n"), ("SELECT", 5), ("INCR", "n"), ("EXEC",), ("INCR", "n")):
        await three.call(*words)
    stream = await settled(recorder, zero)
    multi, three_again = pack("MULTI"), pack("SELECT", 3)
    before = pack("SELECT", 3) + 2 * pack("INCR", "n") + pack("SELECT", 0) + pack("INCR", "n")
    after = pack("INCR", "n") + pack("SELECT", 5) + pack("INCR", "n") + pack("EXEC") + pack("INCR", "n")
    # Redis puts the first SELECT before MULTI.
    assert stream in (before + multi + three_again + after, before + three_again + multi + after)
    assert await values(engine, "n") == {0: b"1", 3: b"3", 5: b"2"}
    other, _ = await fed(make, stream)
    assert await values(other, "n") == {0: b"1", 3: b"3", 5: b"2"}
    assert await digest_of(other) == await digest_of(engine)


async def test_a_key_expires_in_its_own_database(make: Maker) -> None:
    engine, recorder, zero = await new_primary(make)
    three = Client(engine)
    await three.call("SELECT", 3)
    await zero.call("SET", "k", "stays")
    await three.call("SET", "k", "goes", "PX", 1)
    await asyncio.sleep(0.005)
    assert await three.call("GET", "k") is None
    assert await values(engine) == {0: b"stays"}
    other, _ = await fed(make, await settled(recorder, zero))
    assert await values(other) == {0: b"stays"}


async def test_resumed_feed_keeps_the_selected_database(make: Maker) -> None:
    engine, recorder = await fed(make)
    break_feed(engine)
    assert await recorder.until_event("feed_requested") == ("feed_requested", len(IN_THREE))
    engine.feed_continue(Offset(len(IN_THREE)))
    engine.feed(MORE)
    await until_offset(engine, recorder, len(IN_THREE + MORE))
    assert await values(engine) == {0: b"zero", 3: b"three!"}


@pytest.mark.parametrize("last_digest", [False, True])
@pytest.mark.parametrize("encrypted", [False, True])
async def test_snapshot_keeps_the_selected_database(make: Maker, last_digest: bool, encrypted: bool) -> None:
    """The digest is taken before the dump, as in a node."""
    options = {"keys": file_keys()} if encrypted else {}
    first, _ = await fed(make, **options)
    digest = await digest_of(first, last=last_digest)
    assert await dumped(first, "one") == ""
    second, recorder = await make(**options)
    await recorder.until_event("feed_requested", None)
    second.feed_full(Offset(len(IN_THREE)), "one")
    await until_offset(second, recorder, len(IN_THREE))
    assert await digest_of(second) == digest
    second.feed(MORE)
    await until_offset(second, recorder, len(IN_THREE + MORE))
    assert await values(second) == {0: b"zero", 3: b"three!"}


async def test_new_primary_starts_its_stream_with_select(make: Maker) -> None:
    """The replicas of a new primary may have any database selected."""
    engine, recorder = await fed(make)
    await promoted(engine, recorder)
    client = Client(engine)
    await client.call("SELECT", 3)
    await client.call("APPEND", "k", "!")
    assert await settled(recorder, client) == pack("SELECT", 3) + MORE
    engine.demote()
    at = recorder.position
    assert await recorder.until_event("feed_requested") == ("feed_requested", at)
    engine.feed_continue(Offset(at))
    engine.feed(pack("SELECT", 3) + MORE)
    await until_offset(engine, recorder, at + len(pack("SELECT", 3) + MORE))
    assert await values(engine) == {0: b"zero", 3: b"three!!"}
