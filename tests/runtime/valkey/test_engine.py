"""Test behaviour that needs a real engine process: crashes, hangs, a killed node, and a wrong executable."""

import asyncio
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from azimuth.cluster.runtime.valkey.connections import Tap
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine
from azimuth.cluster.runtime.valkey.process import SOCKET_NAME
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.types import NullLog, Offset
from tests.support.engine_driver import (
    DEADLINE_S,
    REPLICATION_ID,
    Client,
    Maker,
    Recorder,
    digest_of,
    engines,
    fake_engine,
    feed_empty,
    new_primary,
    pack,
    promoted,
    run,
    until_offset,
)

pytestmark = pytest.mark.process

HOST = """
import asyncio, sys
from pathlib import Path
from tests.support.engine_driver import Recorder, new_engine

async def main():
    recorder = Recorder()
    engine = new_engine("valkey", Path(sys.argv[1]), recorder, guard=sys.argv[2])
    engine.boot()
    await recorder.until_event("booted")
    print(engine.pid, flush=True)
    await asyncio.sleep(600)

asyncio.run(main())
"""


def valkey(engine: object) -> ValkeyEngine:
    assert isinstance(engine, ValkeyEngine)
    return engine


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


async def until_gone(pid: int) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while is_running(pid):  # noqa: ASYNC110 (not our child)
            await asyncio.sleep(0.005)


@pytest.fixture
def short_path() -> Iterator[Path]:
    """Yield a directory whose path is short enough for a socket. Otherwise a killed node would leave a
    temporary socket directory behind."""
    with tempfile.TemporaryDirectory(prefix="az-test-") as directory:
        yield Path(directory)


# ---------------------------------------------------------------- death


@pytest.mark.parametrize("guard", ["signal", "pipe"])
async def test_a_killed_process_is_reported_once_and_its_lanes_close(make_valkey: Maker, guard: str) -> None:
    if guard == "signal" and sys.platform != "linux":
        pytest.skip("PR_SET_PDEATHSIG is Linux's")
    engine, recorder, _ = await new_primary(make_valkey, guard=guard)
    pid = valkey(engine).pid
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    _, reason = await recorder.until_event("died")
    assert "SIGKILL" in str(reason)
    assert valkey(engine).pid is None
    closed = Client(engine)
    await asyncio.wait_for(closed.closed.wait(), DEADLINE_S)
    engine.boot()
    await recorder.until_event("booted")
    assert ("died",) not in [event[:1] for event in recorder.log]


@pytest.mark.parametrize("guard", ["signal", "pipe"])
async def test_kill_ends_the_process_and_is_reaped(make_valkey: Maker, guard: str) -> None:
    if guard == "signal" and sys.platform != "linux":
        pytest.skip("PR_SET_PDEATHSIG is Linux's")
    engine, recorder = await make_valkey(guard=guard)
    pid = valkey(engine).pid
    assert pid is not None
    recorder.log.clear()
    engine.kill()
    await valkey(engine).wait_ended()
    await until_gone(pid)
    assert recorder.log == []


async def test_a_stopped_process_is_killed_as_hung(make_valkey: Maker) -> None:
    engine, recorder = await make_valkey(ping_interval_s=0.02)
    pid = valkey(engine).pid
    assert pid is not None
    os.kill(pid, signal.SIGSTOP)
    valkey(engine).hung_after_s = 0.2  # not earlier: a slow start must not count as a hang
    _, reason = await recorder.until_event("died")
    assert str(reason).startswith("hung")
    await valkey(engine).wait_ended()
    await until_gone(pid)


async def test_a_process_that_answers_is_not_hung(make_valkey: Maker) -> None:
    engine, recorder, client = await new_primary(make_valkey, ping_interval_s=0.005)
    valkey(engine).hung_after_s = 1.0
    for n in range(200):
        assert await client.call("SET", "k", n) == b"OK"
        await asyncio.sleep(0)
    assert valkey(engine).pid is not None
    assert recorder.log == []


async def test_an_engine_that_a_script_keeps_busy_without_end_is_killed(make_valkey: Maker) -> None:
    """SCRIPT KILL cannot end a script that has written."""
    engine, recorder, client = await new_primary(make_valkey, busy_timeout_s=0.2, ping_interval_s=0.02)
    await client.call("CONFIG", "SET", "busy-reply-threshold", 10)
    client.lane.write(pack("EVAL", "redis.call('SET', KEYS[1], 1) while true do end", 1, "k"))
    _, reason = await recorder.until_event("died")
    assert reason == "a script has kept the engine busy for 0.2 s"
    await valkey(engine).wait_ended()


async def test_offset_requested_during_a_long_script_is_reported_afterwards(
    make_valkey: Maker,
) -> None:
    """`azimuth status` makes this request."""
    engine, recorder, client = await new_primary(make_valkey)
    await client.call("CONFIG", "SET", "busy-reply-threshold", 10)
    client.lane.write(pack("EVAL", "while true do end", 0))
    other = Client(engine)
    while "BUSY" not in str(await other.call("PING")):
        pass
    recorder.offset = Offset(-1)
    engine.ask_offset()
    await asyncio.sleep(0.05)
    assert await other.call("SCRIPT", "KILL") == b"OK"
    await recorder.until(lambda: recorder.offset >= 0)
    assert recorder.log == []


async def test_a_parameter_that_changes_during_a_long_script_is_not_lost(make_valkey: Maker) -> None:
    engine, _, client = await new_primary(make_valkey, ping_interval_s=0.02)
    await client.call("CONFIG", "SET", "busy-reply-threshold", 10)
    client.lane.write(pack("EVAL", "while true do end", 0))
    other = Client(engine)
    while "BUSY" not in str(await other.call("PING")):
        pass
    valkey(engine).set_parameters({"slowlog-max-len": "77"})
    for _ in range(3):  # by then the engine has refused CONFIG SET
        await other.call("PING")
    assert await other.call("SCRIPT", "KILL") == b"OK"
    async with asyncio.timeout(20):
        while await other.call("CONFIG", "GET", "slowlog-max-len") != [b"slowlog-max-len", b"77"]:
            pass


@pytest.mark.parametrize("guard", ["signal", "pipe"])
def test_an_engine_dies_with_its_killed_node(short_path: Path, guard: str) -> None:
    if guard == "signal" and sys.platform != "linux":
        pytest.skip("PR_SET_PDEATHSIG is Linux's")
    host = subprocess.Popen(
        [sys.executable, "-c", HOST, str(short_path), guard],
        stdout=subprocess.PIPE,
        cwd=Path(__file__).parents[3],
        text=True,
    )
    try:
        assert host.stdout is not None
        pid = int(host.stdout.readline())
        assert is_running(pid)
        host.kill()
        host.wait()
        run(until_gone(pid))
    finally:
        host.kill()
        host.wait()


def test_the_guard_does_not_start_a_program_for_a_dead_parent(tmp_path: Path) -> None:
    guard = Path(find_engine.__code__.co_filename).parents[2] / "runtime" / "guard.py"
    mark = tmp_path / "started"
    argv = [sys.executable, "-I", "-S", str(guard), "signal", "1", "/usr/bin/touch", str(mark)]
    if sys.platform != "linux":
        pytest.skip("PR_SET_PDEATHSIG is Linux's")
    assert subprocess.run(argv, check=False).returncode == 113
    assert not mark.exists()


# ---------------------------------------------------------------- starting


async def test_a_long_directory_gets_a_short_private_socket_directory(tmp_path: Path) -> None:
    async with engines("valkey", tmp_path / ("d" * 120)) as make:
        engine, _, client = await new_primary(make)
        assert await client.call("PING") == b"PONG"
        assert not (tmp_path / ("d" * 120) / "0" / SOCKET_NAME).exists()
        assert valkey(engine).directory.stat().st_mode & 0o777 == 0o700


async def test_the_socket_directory_of_a_killed_node_is_removed_at_the_next_boot(tmp_path: Path) -> None:
    long = tmp_path / ("d" * 120)
    async with engines("valkey", long) as make:
        left = Path(tempfile.mkdtemp(prefix="azimuth-"))
        (long / "0").mkdir(parents=True)
        (long / "0" / "socket").symlink_to(left)
        await make()
        assert not left.exists()
        used = (long / "0" / "socket").resolve()
        assert (used / SOCKET_NAME).exists()
    assert not used.exists()


async def test_the_directory_is_private_and_the_command_line_holds_no_secret(
    make_valkey: Maker, tmp_path: Path
) -> None:
    engine, _, client = await new_primary(make_valkey)
    pid = valkey(engine).pid
    secret = (await client.call("CONFIG", "GET", "masterauth"))[1].decode()
    assert len(secret) == 64
    assert secret not in " ".join(psutil.Process(pid).cmdline())
    assert secret not in (tmp_path / "0" / "engine.log").read_text()
    assert (tmp_path / "0").stat().st_mode & 0o777 == 0o700
    assert psutil.Process(pid).net_connections("tcp") == [
        connection
        for connection in psutil.Process(pid).net_connections("tcp")
        if connection.status != psutil.CONN_LISTEN
    ]


async def test_data_left_in_the_directory_is_not_loaded(make_valkey: Maker, tmp_path: Path) -> None:
    _, _, client = await new_primary(make_valkey)
    await client.call("SET", "k", 1)
    await client.call("SAVE")
    assert (tmp_path / "0" / "dump.rdb").exists()
    old = tmp_path / "1"
    old.mkdir()
    (tmp_path / "0" / "dump.rdb").rename(old / "dump.rdb")
    engine, recorder = await make_valkey()
    assert await Client(engine).call("DBSIZE") == 0
    await recorder.until_event("feed_requested", None)


def failed_start(binary: Path, directory: Path, **options: str) -> str:
    """Boot an engine that fails, and return the reported reason."""
    reasons = []

    async def story() -> None:
        recorder = Recorder()
        engine = ValkeyEngine(
            binary=binary,
            directory=directory / "e",
            replication_id=REPLICATION_ID,
            events=recorder,
            log=NullLog(),
            loop=asyncio.get_running_loop(),
            **options,
        )
        engine.boot()
        reasons.append((await recorder.until_event("died"))[1])
        await engine.wait_ended()

    run(story())
    return str(reasons[0])


def test_a_program_that_is_no_engine_is_reported_as_dead(tmp_path: Path) -> None:
    assert "exit code 0" in failed_start(fake_engine(tmp_path, "I am no engine"), tmp_path)


def test_failed_start_reports_the_last_log_line(tmp_path: Path) -> None:
    assert "exit code 1; it said: " in failed_start(find_engine(None), tmp_path, backlog="nonsense")


def test_a_directory_that_cannot_be_made_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    assert "Not a directory" in failed_start(find_engine(None), tmp_path / "file")


# ---------------------------------------------------------------- which binary


# ---------------------------------------------------------------- feed and tap


async def feed_port(engine: object) -> int:
    """Return the feed port, which the engine reports as its primary's port."""
    info = (await Client(valkey(engine)).call("INFO", "replication")).decode()
    return int(info.split("master_port:")[1].split("\r\n")[0])


@pytest.mark.parametrize(
    ("sent", "answer"),
    [
        (pack("AUTH", "guess"), b""),
        (pack("REPLCONF", "capa", "psync2"), b""),
        (pack("PSYNC", "?", "-1"), b""),
        (pack("PING") + pack("PSYNC", "?", "-1"), b"-NOAUTH Authentication required.\r\n"),
        (b"GET / HTTP/1.1\r\n\r\n", b""),
        (b"*1\r\n$100\r\n" + bytes(5000), b""),
    ],
)
async def test_unauthenticated_connection_to_the_feed_port_is_closed(
    make_valkey: Maker, sent: bytes, answer: bytes
) -> None:
    engine, recorder = await make_valkey()
    await recorder.until_event("feed_requested", None)
    reader, writer = await asyncio.open_connection("127.0.0.1", await feed_port(engine))
    writer.write(sent)
    got = b""
    try:
        while piece := await asyncio.wait_for(reader.read(1000), DEADLINE_S):
            got += piece
    except ConnectionResetError:
        pass
    assert got in (answer, b"")
    writer.close()
    assert recorder.log == []


async def test_engine_resumes_from_its_offset_after_the_feed_breaks(make_valkey: Maker) -> None:
    engine, recorder = await make_valkey()
    await feed_empty(engine, recorder)
    stream = pack("SELECT", 0) + pack("SET", "k", 1)
    engine.feed(stream + pack("MULTI") + pack("SET", "k", 2))
    await until_offset(engine, recorder, len(stream))
    client = Client(engine)
    killed = await client.call("CLIENT", "KILL", "TYPE", "master")
    assert killed == 1
    await recorder.until_event("feed_lost")
    assert await recorder.until_event("feed_requested") == ("feed_requested", len(stream))
    engine.feed_continue(Offset(len(stream)))
    engine.feed(pack("SET", "k", 3))
    await until_offset(engine, recorder, len(stream + pack("SET", "k", 3)))
    assert await client.call("GET", "k") == b"3"


async def test_stale_answer_makes_the_engine_request_the_feed_again(make_valkey: Maker) -> None:
    engine, recorder = await make_valkey()
    await recorder.until_event("feed_requested", None)
    engine.feed_continue(Offset(17))
    await recorder.until_event("feed_lost")
    await feed_empty(engine, recorder)
    await until_offset(engine, recorder, 0)


async def test_a_broken_tap_resumes_without_a_gap(make_valkey: Maker) -> None:
    _, recorder, client = await new_primary(make_valkey)
    await client.call("SET", "k", 0)
    client.lane.write(
        b"".join(pack("INCR", "k") for _ in range(100))
        + pack("CLIENT", "KILL", "TYPE", "replica")
        + b"".join(pack("INCR", "k") for _ in range(100))
    )
    for _ in range(201):
        await client.reply()
    offset = await client.role_offset()
    await recorder.until(lambda: recorder.position >= offset)
    expected = pack("SELECT", 0) + pack("SET", "k", 0) + pack("INCR", "k") * 200
    assert bytes(recorder.effects) == expected
    assert recorder.log == []


async def test_a_death_is_reported_although_the_dying_engine_accepted_the_tap_again(
    make_valkey: Maker, monkeypatch: pytest.MonkeyPatch
) -> None:
    def break_before_the_exit(tap, transport):
        transport.abort()
        asyncio.get_running_loop().call_later(0.01, os.kill, engine.pid, signal.SIGKILL)

    engine, recorder, client = await new_primary(make_valkey)
    monkeypatch.setattr(Tap, "connection_made", break_before_the_exit)
    client.lane.write(pack("CLIENT", "KILL", "TYPE", "replica"))
    await recorder.until(lambda: bool(recorder.log))
    assert recorder.log[0][0] == "died"


async def test_a_tap_that_cannot_resume_is_lost(make_valkey: Maker) -> None:
    """A backlog of the smallest size (16 kB) cannot bridge a megabyte."""
    engine, recorder, client = await new_primary(make_valkey, backlog="16kb")
    value = bytes(100_000)
    client.lane.write(
        pack("CLIENT", "KILL", "TYPE", "replica") + b"".join(pack("SET", "k", value) for _ in range(10))
    )
    await recorder.until_event("tap_lost")
    engine.demote()
    event = await recorder.until_event("feed_requested")
    assert isinstance(event[1], int)
    assert event[1] > recorder.position
    engine.feed_full(Offset(0), None)
    await until_offset(engine, recorder, 0)
    assert (await digest_of(engine))[0] == 0
    await promoted(engine, recorder)


async def test_replica_hides_expired_keys_but_does_not_delete_them(make_valkey: Maker) -> None:
    engine, recorder = await make_valkey()
    await feed_empty(engine, recorder)
    stream = pack("SELECT", 0) + pack("SET", "old", 1, "PXAT", 1)
    engine.feed(stream)
    await until_offset(engine, recorder, len(stream))
    client = Client(engine)
    assert await client.call("DBSIZE") == 1
    assert await client.call("GET", "old") is None
    assert await client.call("DBSIZE") == 1


async def test_expiry_at_a_promotion_cannot_overflow_the_backlog_before_the_tap_opens(
    make_valkey: Maker, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, recorder = await make_valkey(backlog="16kb")
    await feed_empty(engine, recorder)
    keys = [b"%d" % number * 100_000 for number in range(10)]
    stream = b"".join(pack("SET", key, 1, "PXAT", 1) for key in keys)
    engine.feed(stream)
    await until_offset(engine, recorder, len(stream))
    incarnation = valkey(engine)._incarnation
    assert incarnation is not None
    open_tap = incarnation._open_tap
    # The tap opens only after a command has read the expired keys.
    monkeypatch.setattr(
        incarnation, "_open_tap", lambda tap: incarnation._call(lambda _: open_tap(tap), "EXISTS", *keys)
    )
    await promoted(engine, recorder)
    await recorder.until(lambda: all(key in recorder.effects for key in keys))


async def test_script_with_random_results_replicates_exactly(make_valkey: Maker) -> None:
    """The stream holds the script's effects, so a replica draws no random values of its own."""
    script = """
        local now = server.call('TIME')
        server.call('SET', 'at', now[1] .. '.' .. now[2])
        server.call('RPUSH', 'drawn', server.call('RANDOMKEY'), math.random(1000000))
        server.call('RPUSH', 'drawn', server.call('SPOP', 'lots'), server.call('SRANDMEMBER', 'lots'))
        server.call('XADD', 'stream', '*', 'time', now[2])
    """
    first, recorder, client = await new_primary(make_valkey)
    await client.call("SADD", "lots", *range(100))
    for _ in range(10):
        assert await client.call("EVAL", script, 0) is None
    assert await client.call("LLEN", "drawn") == 40
    offset, digest = await digest_of(first)
    await recorder.until(lambda: recorder.position >= offset)
    second, second_recorder = await make_valkey()
    await feed_empty(second, second_recorder)
    second.feed(bytes(recorder.effects))
    await until_offset(second, second_recorder, offset)
    assert await digest_of(second) == (offset, digest)


async def test_a_script_cannot_migrate_keys_away(make_valkey: Maker) -> None:
    _, _, client = await new_primary(make_valkey)
    script = "return server.call('MIGRATE', '127.0.0.1', '1', 'k', '0', '10')"
    reply = await client.call("EVAL", script, 0)
    assert isinstance(reply, Exception) and "Unknown command" in str(reply)


@pytest.mark.parametrize("order", ["promote", "demote"])
async def test_promote_and_demote_are_harmless_after_the_instance_has_failed(
    make_valkey: Maker, order: str
) -> None:
    """The engine is dead, but `on_died` has not been called yet."""
    engine, recorder, _ = await new_primary(make_valkey)
    incarnation = valkey(engine)._incarnation
    assert incarnation is not None
    incarnation.fail("the test")
    getattr(engine, order)()
    await recorder.until_event("died")


async def test_effects_for_an_older_feed_are_not_sent_before_the_psync_answer(
    make_valkey: Maker,
) -> None:
    engine, recorder = await make_valkey()
    await recorder.until_event("feed_requested", None)
    engine.feed(pack("SELECT", 0) + pack("SET", "k", "wrong"))
    engine.feed_full(Offset(0), None)
    engine.feed(pack("SELECT", 0) + pack("SET", "k", "right"))
    await until_offset(engine, recorder, len(pack("SELECT", 0) + pack("SET", "k", "right")))
    assert await Client(engine).call("GET", "k") == b"right"
