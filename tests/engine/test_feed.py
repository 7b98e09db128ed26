"""Test races between feed requests and their answers, on every engine.

The feed's connection can break at any time, so a request may be obsolete before it is answered. An answer for
a lost connection must be dropped, and must not be taken as the answer to the next request.
"""

from collections.abc import Callable

import pytest

from azimuth.cluster.engine.protocol import Engine
from azimuth.cluster.runtime.valkey.connections import Feed
from azimuth.cluster.types import Offset
from tests.engine.feeds import break_feed, instance_of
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

pytestmark = pytest.mark.process

FIRST = pack("SELECT", 0) + pack("SET", "k", 1)
SECOND = pack("SET", "k", 2)
THIRD = pack("SET", "k", 3)


def when_lost(recorder: Recorder, act: Callable[[], None]) -> None:
    """Call `act` in the same loop turn as `on_feed_lost`, before the engine can reconnect."""
    original = recorder.on_feed_lost

    def on_feed_lost() -> None:
        original()
        act()

    recorder.on_feed_lost = on_feed_lost  # type: ignore[method-assign]


async def dirty_replica(make: Maker) -> tuple[Engine, Recorder, int]:
    """Return a demoted primary that holds an uncommitted write and requests the stream after it."""
    engine, recorder, client = await new_primary(make)
    await client.call("SET", "never-committed", 1)
    offset = await client.role_offset()
    engine.demote()
    assert await recorder.until_event("feed_requested") == ("feed_requested", offset)
    return engine, recorder, offset


async def wiped(engine: Engine, recorder: Recorder) -> None:
    """Assert that the engine requests a full sync, and that no old data remains after that sync."""
    assert await recorder.until_event("feed_requested") == ("feed_requested", None)
    engine.feed_full(Offset(0), None)
    engine.feed(FIRST)
    await until_offset(engine, recorder, len(FIRST))
    client = Client(engine)
    assert await client.call("EXISTS", "never-committed") == 0
    assert await client.call("GET", "k") == b"1"
    await promoted(engine, recorder)
    assert recorder.log == []


async def test_breaking_the_feed_of_a_primary_has_no_effect(make: Maker) -> None:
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


async def test_offset_requested_while_the_feed_is_down_is_reported_after_it_resumes(make: Maker) -> None:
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


async def test_feed_full_on_a_lost_connection_forces_a_full_sync(make: Maker) -> None:
    """Otherwise the engine would continue with uncommitted data."""
    engine, recorder, _ = await dirty_replica(make)
    when_lost(recorder, lambda: engine.feed_full(Offset(0), None))
    break_feed(engine)
    await wiped(engine, recorder)


@pytest.mark.parametrize("kind", KINDS[1:])
async def test_late_answer_is_not_applied_to_an_unreported_request(make: Maker, kind: str) -> None:
    """The answer comes after the engine has sent PSYNC on a new connection, but before the node is
    notified."""
    engine, recorder, _ = await dirty_replica(make)
    incarnation = instance_of(engine)
    on_psync = incarnation.on_psync

    def then_answer(feed: Feed, replication_id: bytes, position: bytes) -> None:
        on_psync(feed, replication_id, position)
        del incarnation.on_psync
        engine.feed_full(Offset(0), None)

    incarnation.on_psync = then_answer  # type: ignore[method-assign]
    break_feed(engine)
    await wiped(engine, recorder)
