"""Test on every engine that a snapshot loads completely and at its offset, or not at all."""

from collections.abc import Callable
from pathlib import Path

import pytest

from azimuth.cluster.engine.protocol import Engine
from azimuth.cluster.errors import EngineError
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine
from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.types import Offset
from tests.engine.feeds import break_feed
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
    snapshots_beside,
    until_offset,
)

pytestmark = pytest.mark.process

LATER_MS = 4102444800000
STREAM = b"".join(
    pack(*words)
    for words in [
        ("SELECT", "0"),
        ("SET", "string", b"\x00\r\n\xff"),
        ("SET", "number", "12345"),
        ("SET", "later", "v", "PXAT", LATER_MS),
        ("SET", "past", "v", "PXAT", 1),
        ("RPUSH", "list", "a", "", "b"),
        ("SADD", "set", "x", "y", "1"),
        ("HSET", "hash", "f", "v", "g", ""),
        ("PEXPIREAT", "hash", LATER_MS),
        ("ZADD", "zset", "-inf", "low", "1.5", "m", "3479099956230698", "place"),
        ("XADD", "stream", "5-1", "f", "v"),
        ("XADD", "stream", "18446744073709551615-18446744073709551614", "f", "v", "g", "w"),
        *(("SET", f"k{n}", n) for n in range(300)),
    ]
)
MORE = b"".join(
    pack(*words)
    for words in [
        ("RPUSH", "list", "c"),
        ("INCR", "number"),
        ("UNLINK", "past"),
        ("XADD", "stream", "18446744073709551615-18446744073709551615", "f", "v"),
        ("ZADD", "zset", "2", "m"),
        ("SREM", "set", "x", "y", "1"),
    ]
)
BEGIN = 10**12


async def fed(make: Maker, stream: bytes = STREAM) -> tuple[Engine, Recorder]:
    engine, recorder = await make()
    await recorder.until_event("feed_requested", None)
    engine.feed_full(Offset(BEGIN), None)
    engine.feed(stream)
    await until_offset(engine, recorder, BEGIN + len(stream))
    return engine, recorder


async def loaded(make: Maker, name: str, offset: int) -> tuple[Engine, Recorder]:
    engine, recorder = await make()
    await recorder.until_event("feed_requested", None)
    engine.feed_full(Offset(offset), name)
    await until_offset(engine, recorder, offset)
    return engine, recorder


async def test_dumped_snapshot_loads_completely_and_the_feed_continues(make: Maker) -> None:
    first, first_recorder = await fed(make)
    before = await digest_of(first)
    assert await dumped(first, "one") == ""
    assert await digest_of(first) == before
    at = BEGIN + len(STREAM)
    second, recorder = await loaded(make, "one", at)
    assert await digest_of(second) == before
    for engine in (first, second):
        engine.feed(MORE)
    await until_offset(first, first_recorder, at + len(MORE))
    await until_offset(second, recorder, at + len(MORE))
    assert await digest_of(second) == await digest_of(first)
    await promoted(second, recorder)
    assert recorder.start == at + len(MORE)
    client = Client(second)
    assert await client.call("LRANGE", "list", 0, -1) == [b"a", b"", b"b", b"c"]
    assert await client.call("GET", "string") == b"\x00\r\n\xff"
    assert await client.call("GET", "number") == b"12346"
    assert await client.call("TTL", "later") > 10**6
    assert recorder.log == []


async def test_effects_follow_the_snapshot_without_waiting(make: Maker) -> None:
    first, first_recorder = await fed(make)
    assert await dumped(first, "one") == ""
    first.feed(MORE)
    at = BEGIN + len(STREAM)
    await until_offset(first, first_recorder, at + len(MORE))
    second, recorder = await make()
    await recorder.until_event("feed_requested", None)
    second.feed_full(Offset(at), "one")
    assert second.feed_full_up()
    second.feed(MORE)
    second.feed(MORE[:0])
    await recorder.until_event("feed_drained")
    assert not second.feed_full_up()
    await until_offset(second, recorder, at + len(MORE))
    assert await digest_of(second) == await digest_of(first)


async def test_engine_can_be_promoted_immediately_after_it_is_sent_a_snapshot(make: Maker) -> None:
    first, _ = await fed(make)
    assert await dumped(first, "one") == ""
    second, recorder = await make()
    await recorder.until_event("feed_requested", None)
    second.feed_full(Offset(77), "one")
    second.promote()
    await recorder.until_event("promoted", 77)
    assert await Client(second).call("DBSIZE") > 300


async def test_a_primary_may_be_dumped(make: Maker) -> None:
    first, _, client = await new_primary(make)
    await client.call("SET", "k", "v")
    offset = await client.role_offset()
    assert await dumped(first, "one") == ""
    second, _ = await loaded(make, "one", offset)
    assert await digest_of(second) == await digest_of(first)


async def test_an_empty_data_set_has_a_snapshot_too(make: Maker) -> None:
    engine, recorder = await make()
    await feed_empty(engine, recorder)
    assert await dumped(engine, "one") == ""
    assert await dumped(engine, "one") == ""  # overwrites the first file
    second, _ = await loaded(make, "one", 5)
    assert await digest_of(second) == (5, "0" * 40) or isinstance(second, ModelEngine)
    assert await Client(second).call("DBSIZE") == 0


async def test_snapshot_replaces_the_existing_data(make: Maker) -> None:
    first, _ = await fed(make)
    assert await dumped(first, "one") == ""
    second, recorder, client = await new_primary(make)
    await client.call("SET", "never-committed", 1)
    offset = await client.role_offset()
    second.demote()
    await recorder.until_event("feed_requested", offset)
    at = BEGIN + len(STREAM)
    second.feed_full(Offset(at), "one")
    await until_offset(second, recorder, at)
    assert await digest_of(second) == await digest_of(first)
    assert await Client(second).call("EXISTS", "never-committed") == 0


async def test_engine_requests_a_full_sync_again_if_the_feed_breaks_during_a_load(make: Maker) -> None:
    first, _ = await fed(make)
    assert await dumped(first, "one") == ""
    second, recorder = await make()
    at = BEGIN + len(STREAM)
    for _ in range(2):
        await recorder.until_event("feed_requested", None)
        second.feed_full(Offset(at), "one")
        second.feed(MORE)
        if isinstance(second, ModelEngine):
            second._feed = None  # break in the middle, losing the data in flight
            second._connect_feed()
        else:
            break_feed(second)
    await recorder.until_event("feed_requested", None)
    second.feed_full(Offset(at), "one")
    await until_offset(second, recorder, at)
    assert await digest_of(second) == await digest_of(first)


async def test_missing_snapshot_kills_the_engine(make: Maker) -> None:
    engine, recorder = await make()
    await recorder.until_event("feed_requested", None)
    engine.feed_full(Offset(5), "nowhere")
    engine.ask_offset()
    _, reason = await recorder.until_event("died")
    assert "nowhere" in str(reason) and "No such file" in str(reason)
    assert recorder.offset == 0
    engine.boot()
    await recorder.until_event("feed_requested", None)


DAMAGES: dict[str, Callable[[bytes], bytes]] = {
    "empty": lambda raw: b"",
    "half": lambda raw: raw[: len(raw) // 2],
    "without a middle": lambda raw: raw[: len(raw) // 2] + raw[-9:],
    "short by one": lambda raw: raw[:-1],
    "head only": lambda raw: raw[:12],
    "text": lambda raw: b"no snapshot at all\r\n" * 50,
    "flipped at the start": lambda raw: flipped(raw, 3),
    "flipped in the middle": lambda raw: flipped(raw, len(raw) // 2),
    "flipped near the end": lambda raw: flipped(raw, len(raw) - 12),
    "flipped checksum": lambda raw: flipped(raw, len(raw) - 2),
    "longer": lambda raw: raw + b"*1\r\n$4\r\nPING\r\n" * 3,
    "zeros in the middle": lambda raw: raw[: len(raw) // 2] + bytes(64) + raw[len(raw) // 2 + 64 :],
}


def flipped(raw: bytes, at: int) -> bytes:
    return raw[:at] + bytes([raw[at] ^ 0x55]) + raw[at + 1 :]


@pytest.mark.parametrize("damage", DAMAGES)
async def test_damaged_snapshot_kills_the_engine(make: Maker, tmp_path: Path, damage: str) -> None:
    writer, _ = await fed(make)
    assert await dumped(writer, "good") == ""
    good = snapshots_beside(tmp_path / "0") / "good"
    good.with_name("bad").write_bytes(DAMAGES[damage](good.read_bytes()))
    engine, recorder = await make()
    while True:
        event = await recorder.until_event()
        if event[0] == "died":
            break
        if event == ("feed_requested", None):
            engine.feed_full(Offset(5), "bad")
            engine.feed(MORE)
            engine.ask_offset()
    assert "bad" in str(event[1]), event
    assert recorder.offset == 0


async def test_failed_dump_is_reported_and_the_engine_keeps_running(make: Maker) -> None:
    engine, recorder = await fed(make)
    where = places(engine)
    for snapshot in where.iterdir():
        snapshot.unlink()
    where.rmdir()
    assert "one" in await dumped(engine, "one")
    where.mkdir()
    assert await dumped(engine, "one") == ""
    assert recorder.log == []


def places(engine: Engine) -> Path:
    if isinstance(engine, ValkeyEngine):
        assert engine.snapshot_directory is not None
        return engine.snapshot_directory
    assert isinstance(engine, ModelEngine)
    return engine._files._directory  # type: ignore[union-attr,no-any-return]  # the test's `Files`


@pytest.mark.parametrize("name", ["", ".", "..", "a/b", "/etc/passwd", "a\0b"])
async def test_snapshot_names_cannot_escape_the_directory(make: Maker, name: str) -> None:
    engine, _ = await fed(make)
    with pytest.raises(EngineError):
        engine.feed_full(Offset(0), name)
    with pytest.raises(EngineError):
        engine.dump(name, lambda reason: None)


async def test_a_killed_engine_does_not_answer_a_dump(make: Maker) -> None:
    engine, recorder = await fed(make)
    answers: list[str] = []
    engine.dump("one", answers.append)
    engine.kill()
    engine.boot()
    await recorder.until_event("feed_requested", None)
    engine.feed_full(Offset(5), None)
    await until_offset(engine, recorder, 5)
    assert answers == []
    assert await Client(engine).call("DBSIZE") == 0
