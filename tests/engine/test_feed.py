"""Whose answer is it? A feed's connection can break at any time, so a request may be dead before its answer.

For every engine, as in `test_contract`. The node answers what it was last asked; what it says to a connection
that is gone goes nowhere, and must not be taken for the answer to the next request.
"""

from collections.abc import Callable

import pytest

from azimuth.cluster.engine.protocol import Engine
from azimuth.cluster.runtime.valkey.connections import Feed
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine
from azimuth.cluster.runtime.valkey.instance import EngineInstance
from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.types import Offset
from tests.support.engine_driver import (
    KINDS,
    Client,
    Maker,
    Recorder,
    feed_empty,
    new_primary,
    pack,
    promoted,
    until_offset,
)

FIRST = pack("SELECT", 0) + pack("SET", "k", 1)
SECOND = pack("SET", "k", 2)
THIRD = pack("SET", "k", 3)


def break_feed(engine: Engine) -> None:
    """The feed's connection is lost, if there is one."""
    if isinstance(engine, ModelEngine):
        engine.break_feed()
    elif (feed := life_of(engine)._feed) is not None:
        feed.close()


def life_of(engine: Engine) -> EngineInstance:
    assert isinstance(engine, ValkeyEngine)
    assert engine._incarnation is not None
    return engine._incarnation


def when_lost(recorder: Recorder, act: Callable[[], None]) -> None:
    """In the very turn in which the node is told, so before the engine asks again."""
    told = recorder.on_feed_lost

    def on_feed_lost() -> None:
        told()
        act()

    recorder.on_feed_lost = on_feed_lost  # type: ignore[method-assign]


async def dirty_replica(make: Maker) -> tuple[Engine, Recorder, int]:
    """It was primary, has executed what was never committed, and asks for the stream from behind that."""
    engine, recorder, client = await new_primary(make)
    await client.call("SET", "never-committed", 1)
    offset = await client.role_offset()
    engine.demote()
    assert await recorder.until_event("feed_requested") == ("feed_requested", offset)
    return engine, recorder, offset


async def wiped(engine: Engine, recorder: Recorder) -> None:
    """It asks for everything, gets it, and nothing of the old is left."""
    assert await recorder.until_event("feed_requested") == ("feed_requested", None)
    engine.feed_full(Offset(0), None)
    engine.feed(FIRST)
    await until_offset(engine, recorder, len(FIRST))
    client = Client(engine)
    assert await client.call("EXISTS", "never-committed") == 0
    assert await client.call("GET", "k") == b"1"
    await promoted(engine, recorder)
    assert recorder.log == []


async def test_a_primary_has_no_feed_that_could_break(make: Maker) -> None:
    engine, recorder, client = await new_primary(make)
    await client.call("SET", "k", 1)
    offset = await client.role_offset()
    break_feed(engine)
    engine.demote()
    assert await recorder.until_event("feed_requested") == ("feed_requested", offset)
    engine.feed_continue(Offset(offset))
    engine.feed(SECOND)
    await until_offset(engine, recorder, offset + len(SECOND))
    assert recorder.log == []


async def test_bytes_for_a_feed_that_broke_are_not_applied(make: Maker) -> None:
    engine, recorder = await make()
    await feed_empty(engine, recorder)
    engine.feed(FIRST)
    await until_offset(engine, recorder, len(FIRST))

    def go_on() -> None:
        engine.feed(SECOND)
        engine.feed_continue(Offset(len(FIRST)))
        engine.feed(SECOND)

    when_lost(recorder, go_on)
    break_feed(engine)
    assert await recorder.until_event("feed_requested") == ("feed_requested", len(FIRST))
    engine.feed_continue(Offset(len(FIRST)))
    engine.feed(THIRD)
    await until_offset(engine, recorder, len(FIRST + THIRD))
    assert await Client(engine).call("GET", "k") == b"3"
    assert recorder.log == []


async def test_an_offset_asked_while_the_feed_is_down_is_told_when_it_is_up(make: Maker) -> None:
    engine, recorder = await make()
    await feed_empty(engine, recorder)
    engine.feed(FIRST)
    await until_offset(engine, recorder, len(FIRST))
    break_feed(engine)
    await recorder.until_event("feed_requested", len(FIRST))
    recorder.offset = -1
    engine.ask_offset()
    await Client(engine).call("PING")
    assert recorder.offset == -1
    engine.feed_continue(Offset(len(FIRST)))
    await recorder.until(lambda: recorder.offset == len(FIRST))


async def test_an_engine_to_be_wiped_whose_feed_is_down_asks_for_everything(make: Maker) -> None:
    """Else it would be fed on, with what was never committed."""
    engine, recorder, _ = await dirty_replica(make)
    when_lost(recorder, lambda: engine.feed_full(Offset(0), None))
    break_feed(engine)
    await wiped(engine, recorder)


@pytest.mark.parametrize("kind", KINDS[1:])
async def test_a_late_answer_is_not_taken_for_the_answer_to_a_request_that_was_not_seen(
    make: Maker, kind: str
) -> None:
    """The engine has asked on a new connection, and the node is about to be told."""
    engine, recorder, _ = await dirty_replica(make)
    incarnation = life_of(engine)
    on_psync = incarnation.on_psync

    def then_answer(feed: Feed, replication_id: bytes, position: bytes) -> None:
        on_psync(feed, replication_id, position)
        del incarnation.on_psync
        engine.feed_full(Offset(0), None)

    incarnation.on_psync = then_answer  # type: ignore[method-assign]
    break_feed(engine)
    await wiped(engine, recorder)
