"""Test snapshots of a real engine: RDB compatibility, large files, slow disks and broken connections."""

import asyncio
import errno
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import google_crc32c
import hiredis
import pytest

from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.runtime.valkey import rdb_transfer
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine
from azimuth.cluster.runtime.valkey.rdb_transfer import PIECE_BYTES, move
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.types import Offset
from tests.support.engine_driver import (
    DEADLINE_S,
    KINDS,
    Client,
    Maker,
    digest_of,
    dumped,
    engines,
    feed_empty,
    new_primary,
    pack,
    redis_binary,
    run,
    snapshots_beside,
    until_loaded,
    until_offset,
)
from tests.support.keys import file_keys
from tests.support.stock_engine import redis8_binary

pytestmark = pytest.mark.process

REAL = KINDS[1:]
MANY = 150_000  # keys: a digest of them takes about half a second, or several on a slow machine
LATER_MS = 4102444800000
Send = Callable[[int, int, int, int], int]


async def populated(make: Maker, count: int, size: int, **options: Any) -> tuple[ValkeyEngine, int]:
    """Return a primary with `count` unreplicated values of `size` bytes, and its offset."""
    engine, _, client = await new_primary(make, **options)
    assert await client.call("DEBUG", "POPULATE", count, "k", size) == b"OK"
    assert isinstance(engine, ValkeyEngine)
    return engine, await client.role_offset()


@contextmanager
def sending(by: Callable[[Send], Send]) -> Iterator[None]:
    """Replace sendfile with `by(os.sendfile)` for the thread that sends snapshots."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rdb_transfer, "_sendfile", by(os.sendfile))
        yield


# ---------------------------------------------------------------- for any Valkey or Redis


FUNCTIONS = """#!lua name=lib
redis.register_function{function_name='one', callback=function() return 1 end, flags={'no-writes'}}"""
WORDS: list[tuple[bytes | str | int, ...]] = [
    ("SELECT", 0),
    ("SET", "string", b"\x00\r\n\xff" * 100),
    ("SET", "number", -(2**63)),
    ("SET", "later", "v", "PXAT", LATER_MS),
    ("SETBIT", "bits", 100_003, 1),
    ("PFADD", "visitors", *range(1000)),
    ("RPUSH", "list", *range(500), "x" * 5000),
    ("SADD", "ints", 1, 2, 3),
    ("SADD", "set", *(f"m{n}" for n in range(500))),
    ("HSET", "small", "f", "v"),
    ("HSET", "hash", *(word for n in range(300) for word in (f"f{n}", "v" * 80))),
    ("PEXPIREAT", "hash", LATER_MS),
    ("ZADD", "zset", "-inf", "low", "1.5", "m", "+inf", "high"),
    ("ZADD", "long", *(word for n in range(300) for word in (str(n / 7), f"m{n}"))),
    ("GEOADD", "geo", "13.361389", "38.115556", "Palermo", "15.087269", "37.502669", "Catania"),
    ("XADD", "stream", "5-1", "f", "v", "g", "w"),
    ("XADD", "stream", "6-1", "f", "w"),
    ("XADD", "stream", "7-1", "f", "x"),
    ("XDEL", "stream", "6-1"),
    ("XGROUP", "CREATE", "stream", "group", "0"),
    ("XGROUP", "CREATECONSUMER", "stream", "group", "worker"),
    (
        "XCLAIM",
        "stream",
        "group",
        "worker",
        0,
        "5-1",
        "TIME",
        1700000000000,
        "RETRYCOUNT",
        3,
        "FORCE",
        "JUSTID",
    ),
    ("FUNCTION", "LOAD", FUNCTIONS),
]
QUESTIONS: list[tuple[bytes | str | int, ...]] = [
    ("DBSIZE",),
    ("GET", "string"),
    ("GET", "number"),
    ("PEXPIRETIME", "later"),
    ("BITCOUNT", "bits"),
    ("BITPOS", "bits", 1),
    ("PFCOUNT", "visitors"),
    ("LRANGE", "list", 0, -1),
    ("SORT_RO", "ints"),
    ("SORT_RO", "set", "ALPHA"),
    ("HGETALL", "small"),
    ("HLEN", "hash"),
    ("HGET", "hash", "f299"),
    ("PEXPIRETIME", "hash"),
    ("ZRANGE", "zset", 0, -1, "WITHSCORES"),
    ("ZRANGE", "long", 0, -1, "WITHSCORES"),
    ("GEOHASH", "geo", "Palermo", "Catania"),  # GEOPOS writes its digits differently in Redis 8
    ("GEODIST", "geo", "Palermo", "Catania"),
    ("XRANGE", "stream", "-", "+"),
    ("XLEN", "stream"),
    ("XINFO", "GROUPS", "stream"),
    ("XPENDING", "stream", "group"),
    ("FCALL", "one", 0),
    ("FUNCTION", "LIST", "WITHCODE"),
    ("DEBUG", "DIGEST"),
]


def own_answers(binary: Path, directory: Path, name: str) -> list[object]:
    """Start a stock server from the RDB file `name`, and return its replies to QUESTIONS."""
    socket = directory / "s"
    options = ["--port", "0", "--unixsocket", str(socket), "--dir", str(directory), "--dbfilename", name]
    log = directory / "stock.log"
    with log.open("wb") as output:
        process = subprocess.Popen(
            [binary, *options, "--save", "", "--enable-debug-command", "yes"], stdout=output
        )
    try:
        return asyncio.run(_answers(socket, process))
    finally:
        process.kill()
        process.wait()


async def _answers(socket: Path, process: subprocess.Popen[bytes]) -> list[object]:
    async with asyncio.timeout(DEADLINE_S):
        while True:
            assert process.poll() is None
            try:
                reader, writer = await asyncio.open_unix_connection(str(socket))
                break
            except OSError:
                await asyncio.sleep(0.01)
        parser = hiredis.Reader()
        replies: list[object] = []
        writer.write(b"".join(pack(*words) for words in QUESTIONS))
        while len(replies) < len(QUESTIONS):
            parser.feed(await reader.read(65536))
            while (reply := parser.gets()) is not False:
                replies.append(reply)
        writer.close()
        return replies


@pytest.mark.parametrize("kind", REAL)
@pytest.mark.parametrize("by", ["replica", "primary", "replica, encrypted"])
def test_a_dump_is_an_rdb_that_a_stock_server_loads(tmp_path: Path, kind: str, by: str) -> None:
    keys = file_keys() if "encrypted" in by else None
    stream = b"".join(pack(*words) for words in WORDS)
    seen: list[object] = []

    async def story() -> None:
        async with engines(kind, tmp_path) as make:
            if by != "primary":
                engine, recorder = await make(keys=keys)
                await feed_empty(engine, recorder)
                engine.feed(stream)
                await until_offset(engine, recorder, len(stream))
                client = Client(engine)
            else:
                engine, _, client = await new_primary(make)
                for words in WORDS:
                    assert not isinstance(await client.call(*words), hiredis.ReplyError), words
            assert await dumped(engine, "one") == ""
            for words in QUESTIONS:
                seen.append(await client.call(*words))
            # Loading the file through a feed gives the same replies.
            second, recorder = await make(keys=keys)
            await recorder.until_event("feed_requested", None)
            second.feed_full(Offset(9), "one")
            await until_loaded(second)
            again = Client(second)
            assert [await again.call(*words) for words in QUESTIONS] == seen

    run(story())
    binary = find_engine(None) if kind == "valkey" else redis_binary()
    assert binary is not None
    directory = snapshots_beside(tmp_path / "0")
    if keys is not None:
        encrypted = (directory / "one").read_bytes()
        assert b"x" * 100 not in encrypted and b"visitors" not in encrypted
        (directory / "one").write_bytes(b"".join(DataFile(directory / "one", keys).pieces()))
    redis_8 = redis8_binary() if kind == "valkey" else None
    for stock in (binary, *([Path(redis_8)] if redis_8 else ())):
        answers = own_answers(stock, directory, "one")
        for words, got, wanted in zip(QUESTIONS, answers, seen, strict=True):
            assert not isinstance(got, hiredis.ReplyError), (words, got)
            assert got == wanted, (stock, words)


async def test_valkey_snapshot_contains_expiring_hash_fields(tmp_path: Path) -> None:
    """Expired fields are included too, because only a primary may delete them."""
    stream = b"".join(
        [
            pack("SELECT", 0),
            pack("HSET", "h", "a", 1, "b", 2, "c", 3),
            pack("HPEXPIREAT", "h", LATER_MS, "FIELDS", 1, "a"),
            pack("SET", "past", "v", "PXAT", 1),
        ]
    )
    async with engines("valkey", tmp_path) as make:
        first, recorder = await make()
        await feed_empty(first, recorder)
        first.feed(stream)
        await until_offset(first, recorder, len(stream))
        delay_ms, left_ms = 100, 0
        while left_ms <= 0:  # retry until the engine gets the expiry time of "b" before it passes
            delay_ms *= 2
            end_ms = int(time.time() * 1000) + delay_ms
            more = pack("HSET", "h", "b", 2) + pack("HPEXPIREAT", "h", end_ms, "FIELDS", 1, "b")
            first.feed(more)
            stream += more
            await until_offset(first, recorder, len(stream))
            left_ms = end_ms - int(time.time() * 1000)
        await asyncio.sleep(left_ms / 1000 + 0.1)  # "b" has expired now
        assert await dumped(first, "one") == ""
        second, second_recorder = await make()
        await second_recorder.until_event("feed_requested", None)
        second.feed_full(Offset(len(stream)), "one")
        await until_offset(second, second_recorder, len(stream))
        assert await digest_of(second) == await digest_of(first)
        more = pack("HPERSIST", "h", "FIELDS", 1, "a") + pack("HDEL", "h", "b") + pack("UNLINK", "past")
        for engine in (first, second):
            engine.feed(more)
        await until_offset(first, recorder, len(stream + more))
        await until_offset(second, second_recorder, len(stream + more))
        assert await digest_of(second) == await digest_of(first)
        assert await Client(second).call("HGETALL", "h") == [b"a", b"1", b"c", b"3"]
        assert await Client(second).call("DBSIZE") == 1


async def test_the_last_digest_does_not_change_when_something_expires(kind: str, make: Maker) -> None:
    """A digest from before a dump can then be compared with a digest from after a load, at any later time."""

    def stream(expires_ms: int) -> bytes:
        words = [("SELECT", 0), ("HSET", "h", "a", 1, "b", 2), ("SET", "key", "v", "PXAT", expires_ms)]
        if kind == "valkey":
            words.append(("HPEXPIREAT", "h", expires_ms, "FIELDS", 1, "b"))
        return b"".join(pack(*each) for each in words)

    fed = []
    for expires_ms in (LATER_MS, 1_000_000_000_000):  # the second time is long past
        engine, recorder = await make()
        await feed_empty(engine, recorder)
        engine.feed(stream(expires_ms))
        await until_offset(engine, recorder, len(stream(expires_ms)))
        fed.append((engine, recorder, await digest_of(engine), await digest_of(engine, last=True)))
    (_, _, before, last_before), (engine, recorder, after, last_after) = fed
    assert before == last_before
    if kind == "valkey":
        assert before == last_after != after, "the engine's own leaves out what has expired"
    assert await dumped(engine, "one") == ""
    loaded, recorder_loaded = await make()
    await recorder_loaded.until_event("feed_requested", None)
    loaded.feed_full(Offset(last_after[0]), "one")
    assert await digest_of(loaded, last=True) == last_after
    events = [event[0] for each in (recorder, recorder_loaded) for event in each.log]
    assert "feed_lost" not in events and "died" not in events


@pytest.mark.skipif("redis" not in KINDS, reason="no Redis here")
async def test_unknown_rdb_version_kills_the_engine_with_its_error_message(tmp_path: Path) -> None:
    async with engines("valkey", tmp_path) as make:
        engine, recorder = await make()
        await feed_empty(engine, recorder)
        assert await dumped(engine, "new") == ""
    async with engines("redis", tmp_path) as make:
        engine, recorder = await make()
        while (event := await recorder.until_event())[0] != "died":
            if event == ("feed_requested", None):
                engine.feed_full(Offset(5), "new")
        assert "new" in str(event[1]) and "Can't handle RDB format version 11" in str(event[1])


# ---------------------------------------------------------------- compared by the node


@pytest.mark.parametrize("at", [100, PIECE_BYTES + 5, -3], ids=["first piece", "next piece", "checksum"])
async def test_node_detects_a_damaged_snapshot_by_its_crc32c(make_valkey: Maker, at: int) -> None:
    """The values are random, so an engine that skips the checksum would load them even if they were
    damaged."""
    engine, _, client = await new_primary(make_valkey)
    for number in range(3):
        assert await client.call("SET", f"k{number}", os.urandom(PIECE_BYTES)) == b"OK"
    assert isinstance(engine, ValkeyEngine)
    offset, digest = await client.role_offset(), await digest_of(engine)
    assert await dumped(engine, "good") == ""
    good = snapshots_beside(engine.directory) / "good"
    raw = bytearray(good.read_bytes())
    crc32c = {name: google_crc32c.value(bytes(raw)) for name in ("good", "bad")}
    raw[at] ^= 1
    good.with_name("bad").write_bytes(raw)

    second, recorder = await make_valkey(crc32c_of=crc32c.__getitem__)
    await recorder.until_event("feed_requested")
    second.feed_full(Offset(offset), "good")
    assert await digest_of(second) == digest

    third, recorder = await make_valkey(crc32c_of=crc32c.__getitem__)
    await recorder.until_event("feed_requested")
    third.feed_full(Offset(offset), "bad")
    event = await recorder.until_event("died")
    assert "snapshot bad: is not what its manifest says" in str(event)


# ---------------------------------------------------------------- large ones


@pytest.mark.parametrize("kind", REAL)
async def test_long_digest_dump_or_load_is_not_treated_as_a_hang(memory_path: Path, kind: str) -> None:
    async with engines(kind, memory_path) as make:
        first, offset = await populated(make, MANY, 100, ping_interval_s=0.02)
        begun = time.monotonic()
        before = await digest_of(first)
        # Make the timeout shorter than a digest takes, whatever the speed of this machine.
        first.hung_after_s = (time.monotonic() - begun) / 2
        assert await digest_of(first) == before
        assert await dumped(first, "one") == ""
        second, recorder = await make(ping_interval_s=0.02)
        assert isinstance(second, ValkeyEngine)
        await recorder.until_event("feed_requested", None)
        second.hung_after_s = first.hung_after_s
        second.feed_full(Offset(offset), "one")
        await until_offset(second, recorder, offset)
        assert await digest_of(second) == before
        assert recorder.log == [("feed_drained",)]


async def test_an_engine_that_hangs_in_a_dump_is_killed(make_valkey: Maker) -> None:
    engine, recorder, client = await new_primary(make_valkey, ping_interval_s=0.02)
    await client.call("PING")
    assert isinstance(engine, ValkeyEngine) and engine.pid is not None
    answers: list[str] = []
    os.kill(engine.pid, signal.SIGSTOP)
    engine.hung_after_s = 0.3  # not earlier: a slow start must not count as a hang
    engine._incarnation._long_commands += 1  # type: ignore[union-attr]  # as if a SAVE had just been sent
    engine.dump("one", answers.append)
    _, reason = await recorder.until_event("died")
    assert str(reason).startswith("hung")
    assert answers == []


async def test_engine_waiting_for_a_slow_disk_is_not_treated_as_hung(make_valkey: Maker) -> None:
    def slowly(send: Send) -> Send:
        def slow_send(connection: int, file: int, position: int, size: int) -> int:
            time.sleep(0.4)
            return send(connection, file, position, size)

        return slow_send

    first, offset = await populated(make_valkey, 3000, 1000)
    assert await dumped(first, "one") == ""
    second, recorder = await make_valkey(ping_interval_s=0.02)
    assert isinstance(second, ValkeyEngine)
    await recorder.until_event("feed_requested", None)
    usual_s, second.hung_after_s = second.hung_after_s, 0.2
    with sending(slowly):
        second.feed_full(Offset(offset), "one")
        await until_offset(second, recorder, offset)
    second.hung_after_s = usual_s
    assert await digest_of(second) == await digest_of(first)


@pytest.mark.parametrize("kind", REAL)
async def test_engine_requests_the_snapshot_again_if_the_feed_breaks_midway(make: Maker, kind: str) -> None:
    sent = breaks = 0

    def watched(send: Send) -> Send:
        def watching_send(connection: int, file: int, position: int, size: int) -> int:
            nonlocal sent, breaks
            sent += 1
            if sent in (3, 10):
                breaks += 1
                with socket.socket(fileno=os.dup(connection)) as ours:
                    ours.shutdown(socket.SHUT_RDWR)
            return send(connection, file, position, size)

        return watching_send

    first, offset = await populated(make, 300, 100_000)
    # Incompressible values make the file large.
    client = Client(first)
    for n in range(30):
        await client.call("SET", f"big{n}", os.urandom(1_000_000))
    offset = await client.role_offset()
    assert await dumped(first, "one") == ""
    second, recorder = await make()
    more = pack("SELECT", 0) + pack("SET", "k", 1)
    with sending(watched):
        for n in range(3):
            assert await recorder.until_event("feed_requested") == ("feed_requested", None), n
            second.feed_full(Offset(offset), "one")
            second.feed(more)
        await until_offset(second, recorder, offset + len(more))
    assert breaks == 2
    assert await Client(second).call("GET", "k") == b"1"
    assert await Client(second).call("STRLEN", "big29") == 1_000_000
    assert ("died",) not in [event[:1] for event in recorder.log]


async def test_engine_killed_while_receiving_a_snapshot_boots_and_loads_it_again(make_valkey: Maker) -> None:
    first, offset = await populated(make_valkey, 50_000, 100)
    assert await dumped(first, "one") == ""
    second, recorder = await make_valkey()
    for _ in range(3):
        await recorder.until_event("feed_requested", None)
        second.feed_full(Offset(offset), "one")
        second.kill()
        second.boot()
    await recorder.until_event("feed_requested", None)
    second.feed_full(Offset(offset), "one")
    await until_offset(second, recorder, offset)
    assert await digest_of(second) == await digest_of(first)


# ---------------------------------------------------------------- files


def test_a_file_is_moved_across_file_systems_whole_or_not_at_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, target = tmp_path / "dump.rdb", tmp_path / "one"
    source.write_bytes(b"new")
    target.write_bytes(b"old")
    replace = Path.replace

    def other_system(path: Path, to: Path) -> Path:
        if path == source:
            raise OSError(errno.EXDEV, "another file system")
        return replace(path, to)

    monkeypatch.setattr(Path, "replace", other_system)
    move(source, target)
    assert target.read_bytes() == b"new"
    assert list(tmp_path.iterdir()) == [target]
    with pytest.raises(FileNotFoundError):
        move(source, target)
    assert target.read_bytes() == b"new"
    assert list(tmp_path.iterdir()) == [target]
