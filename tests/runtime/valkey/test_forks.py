"""Test snapshots from a fork of a serving engine, and the streaming check of their files."""

import asyncio
import shutil
import socket
import sys
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from azimuth.cluster.engine.forks import ENDED_BY_COMMAND
from azimuth.cluster.errors import EngineError
from azimuth.cluster.rdb.encoding import crc64
from azimuth.cluster.runtime.memory.limits import MemoryPool
from azimuth.cluster.runtime.valkey import forks as forks_module
from azimuth.cluster.runtime.valkey import rdb_version
from azimuth.cluster.runtime.valkey.forks import ValkeyForks
from azimuth.cluster.runtime.valkey.process import EngineProcess
from azimuth.cluster.runtime.valkey.rdb_transfer import open_data_file, receive_rdb
from azimuth.cluster.shard.snapshot.job import NO_SPACE
from tests.support.engine_driver import (
    DEADLINE_S,
    KINDS,
    Client,
    digest_of,
    dumped,
    engines,
    feed_empty,
    new_primary,
    pack,
    run,
    until_offset,
)
from tests.support.keys import file_keys

pytestmark = pytest.mark.process

NAME = "snapshot.tmp"
MB = 1 << 20


class Fork:
    """A started dump, with futures for its two callbacks."""

    def __init__(self, engine, forks=None):
        self.forks = forks or ValkeyForks(lambda: engine)
        self.engine, self.path = engine, engine.snapshot_path(NAME)
        self.forked, self.dumped = engine.loop.create_future(), engine.loop.create_future()
        self.forks.fork_dump(NAME, self.forked.set_result, self.dumped.set_result)

    async def error(self):
        return await asyncio.wait_for(self.dumped, DEADLINE_S)

    async def checked(self):
        """Wait for the file, check it, and return its decrypted content."""
        assert await self.error() == ""
        with closing(open_data_file(self.path, self.engine.keys)) as file:
            data = file.read(0, file.size())
        with closing(self.forks.new_check(self.forked.result())) as check:
            check.feed(data)
            assert check.finish()
        return data


async def until(holds):
    async with asyncio.timeout(DEADLINE_S):
        while not holds():  # noqa: ASYNC110  # processes and files signal no event
            await asyncio.sleep(0.005)


async def until_nothing_is_left(engine):
    await until(lambda: not psutil.Process(engine.pid).children())
    await until(lambda: not list(engine.snapshot_directory.iterdir()))


async def slow_down(client):
    """Add unreplicated keys, and make a child so slow that it needs a minute for them."""
    assert await client.call("DEBUG", "POPULATE", 60_000, "k", 100) == b"OK"
    assert await client.call("CONFIG", "SET", "rdb-key-save-delay", 1000) == b"OK"


@pytest.mark.parametrize("kind", KINDS[1:])
@pytest.mark.parametrize("encrypted", [False, True])
def test_fork_of_a_busy_primary_and_the_stream_after_its_offset_rebuild_the_data(tmp_path, kind, encrypted):
    async def test():
        options = {"keys": file_keys() if encrypted else None, "crc32c_of": lambda name: None}
        async with engines(kind, tmp_path) as make:
            engine, recorder, client = await new_primary(make, **options)
            await client.call("SELECT", 3)
            await client.call("SET", "secret-key", "v")
            await client.call("DEBUG", "POPULATE", 30_000, "k", 100)
            fork = Fork(engine)
            while not fork.dumped.done():
                await client.call("INCR", "counter")
            await client.call("INCR", "counter")
            data = await fork.checked()
            assert crc64(data[:-8]).to_bytes(8, "little") == data[-8:]
            assert (b"secret-key" in fork.path.read_bytes()) != encrypted
            assert not list(engine.directory.glob("*.rdb"))
            end = await client.role_offset()
            await recorder.until(lambda: recorder.position == end)

            copy, copy_recorder = await make(**options)
            await copy_recorder.until_event("feed_requested", None)
            copy.feed_full(fork.forked.result(), NAME)
            copy.feed(bytes(recorder.effects[fork.forked.result() - recorder.start :]))
            await until_offset(copy, copy_recorder, end)
            assert await digest_of(copy) == await digest_of(engine)

    run(test())


@pytest.mark.parametrize("kind", KINDS[1:])
def test_fork_of_a_replica_records_the_selected_database_and_omits_an_open_transaction(tmp_path, kind):
    async def test():
        async with engines(kind, tmp_path) as make:
            engine, recorder = await make()
            await feed_empty(engine, recorder)
            first = pack("SELECT", 5) + pack("SET", "a", 1)
            opened, rest = pack("MULTI") + pack("INCR", "a"), pack("EXEC")
            engine.feed(first + opened)
            await until_offset(engine, recorder, len(first))
            fork = Fork(engine)
            await fork.checked()
            assert fork.forked.result() == len(first)

            copy, copy_recorder = await make()
            await copy_recorder.until_event("feed_requested", None)
            copy.feed_full(len(first), NAME)
            copy.feed(opened + rest)
            await until_offset(copy, copy_recorder, len(first + opened + rest))
            client = Client(copy)
            await client.call("SELECT", 5)
            assert await client.call("GET", "a") == b"2"

    run(test())


@pytest.mark.parametrize("kind", KINDS[1:])
def test_encrypted_engine_drops_its_old_data_before_it_loads_a_file(tmp_path, kind):
    """The default `maxmemory` leaves no memory for both."""

    async def test():
        async with engines(kind, tmp_path) as make:
            engine, recorder, client = await new_primary(make, keys=file_keys(), crc32c_of=lambda name: None)
            await client.call("SELECT", 3)
            await client.call("DEBUG", "POPULATE", 20_000, "k", 100)
            await client.call("SET", "a", 1)
            fork = Fork(engine)
            await fork.checked()
            await client.call("SELECT", 7)
            await client.call("SET", "uncommitted", 1)
            await client.call("CONFIG", "SET", "loading-process-events-interval-bytes", 1024)
            await client.call("CONFIG", "SET", "key-load-delay", 10_000)
            recorder.log.clear()
            engine.demote()
            await recorder.until_event("feed_requested")
            engine.feed_full(fork.forked.result(), NAME)
            client = Client(engine)
            async with asyncio.timeout(DEADLINE_S):
                while b"db3:keys=20001" in (info := await client.call("INFO", "keyspace")):  # noqa: ASYNC110
                    await asyncio.sleep(0.005)
            assert b"db7" not in info
            await client.call("CONFIG", "SET", "key-load-delay", 0)
            engine.feed(more := pack("INCR", "a"))
            await until_offset(engine, recorder, fork.forked.result() + len(more))
            await client.call("SELECT", 3)
            assert (await client.call("GET", "a"), await client.call("DBSIZE")) == (b"2", 20_001)
            assert not [path for path in engine.directory.glob("*.rdb") if path.is_file()]

    run(test())


def test_only_expiring_hash_fields_need_the_new_rdb_version(tmp_path):
    async def test():
        async with engines("valkey", tmp_path) as make:
            engine, _, client = await new_primary(make)
            await client.call("HSET", "hash", "field", "v")
            assert (await Fork(engine).checked()).startswith(b"REDIS0011")
            await client.call("HEXPIRE", "hash", 1000, "FIELDS", 1, "field")
            assert (await Fork(engine).checked()).startswith(b"VALKEY080")

    run(test())


def test_field_that_gets_an_expiry_time_just_before_the_fork_repeats_it_in_the_new_version(
    tmp_path, monkeypatch
):
    async def test():
        async with engines("valkey", tmp_path) as make:
            engine, _, client = await new_primary(make)

            def add_field_after_the_decision(keyspace):
                with engine.connect() as connection:
                    connection.settimeout(DEADLINE_S)
                    connection.sendall(pack("HSETEX", "hash", "EX", 1000, "FIELDS", 1, "field", "v"))
                    assert connection.recv(100) == b":1\r\n"
                return False

            with monkeypatch.context() as patch:
                patch.setattr(rdb_version, "needs_new_version", add_field_after_the_decision)
                first = Fork(engine)
                assert await first.error() == ENDED_BY_COMMAND
                assert (await Fork(engine, first.forks).checked()).startswith(b"VALKEY080")
            await client.call("DEL", "hash")
            assert (await Fork(engine, first.forks).checked()).startswith(b"REDIS0011")

    run(test())


def test_fork_of_an_engine_with_newer_types_is_repeated_in_its_own_version(tmp_path, monkeypatch):
    async def test():
        async with engines("valkey", tmp_path) as make:
            engine, _, client = await new_primary(make)
            engine.format = engine.format._replace(version=81)
            # Like an unknown type, this field is older than the fork, and no statistic shows it.
            await client.call("HSETEX", "hash", "EX", 1000, "FIELDS", 1, "field", "v")
            monkeypatch.setattr(rdb_version, "needs_new_version", lambda keyspace: False)
            first = Fork(engine)
            assert await first.error() == ENDED_BY_COMMAND
            assert (await Fork(engine, first.forks).checked()).startswith(b"VALKEY080")

    run(test())


@pytest.mark.parametrize("kind", KINDS[1:])
def test_flushall_repeats_a_fork_unless_it_has_ended_too_many_in_a_row(tmp_path, kind, monkeypatch):
    monkeypatch.setattr(forks_module, "REPEATS_MAX", 1)

    async def test():
        async with engines(kind, tmp_path) as make:
            engine, _, client = await new_primary(make)
            forks = ValkeyForks(lambda: engine)

            async def flush_during_fork():
                await slow_down(client)
                fork = Fork(engine, forks)
                await fork.forked
                await client.call("FLUSHALL")
                return await fork.error()

            assert await flush_during_fork() == ENDED_BY_COMMAND
            assert "2 times in a row" in await flush_during_fork()
            await Fork(engine, forks).checked()
            assert await flush_during_fork() == ENDED_BY_COMMAND

    run(test())


def test_killed_child_is_a_failure_even_after_an_earlier_flushall(tmp_path):
    async def test():
        async with engines("valkey", tmp_path) as make:
            engine, _, client = await new_primary(make)
            await client.call("FLUSHALL")
            await slow_down(client)
            fork = Fork(engine)
            await until(lambda: psutil.Process(engine.pid).children())
            psutil.Process(engine.pid).children()[0].kill()
            assert "child process exited before the end" in await fork.error()

    run(test())


@pytest.mark.parametrize(("version", "is_configured"), [(0x010201, True), (21005, False)])
def test_only_valkey_search_is_configured_to_keep_indexing_during_a_fork(
    tmp_path, monkeypatch, version, is_configured
):
    # The module is not installed, so an option of the engine stands in for its option.
    monkeypatch.setattr(forks_module, "_KEEP_INDEXING", pack("CONFIG", "SET", "hz", 11))

    async def test():
        async with engines("valkey", tmp_path) as make:
            engine, _, client = await new_primary(make)
            engine.loaded_modules = {"search": version}
            await Fork(engine).checked()
            assert (await client.call("CONFIG", "GET", "hz") == [b"hz", b"11"]) == is_configured

    run(test())


@pytest.mark.parametrize("kind", KINDS[1:])
def test_cancelled_fork_leaves_no_child_and_no_file_and_the_next_one_succeeds(tmp_path, kind):
    async def test():
        async with engines(kind, tmp_path) as make:
            engine, _, client = await new_primary(make)
            await slow_down(client)
            early = Fork(engine)
            early.forks.cancel_dump()
            late = Fork(engine, early.forks)
            await until(lambda: list(engine.snapshot_directory.iterdir()))
            await until(psutil.Process(engine.pid).children)  # the engine answers PSYNC before it forks
            late.forks.cancel_dump()
            await until_nothing_is_left(engine)
            await client.call("FLUSHALL")
            await Fork(engine, late.forks).checked()
            assert not early.forked.done() and not early.dumped.done() and not late.dumped.done()

    run(test())


def test_death_of_the_engine_fails_the_dump_and_ends_the_child(tmp_path):
    async def test():
        async with engines("valkey", tmp_path) as make:
            engine, _, client = await new_primary(make)
            await slow_down(client)
            fork = Fork(engine)
            await until(lambda: psutil.Process(engine.pid).children())
            (child,) = psutil.Process(engine.pid).children()
            engine.kill()
            assert await fork.error()
            await until(lambda: not child.is_running() or child.status() == psutil.STATUS_ZOMBIE)
            assert not list(engine.snapshot_directory.iterdir())

    run(test())


async def stopped_child(engine):
    """Wait until the engine's child is the OOM killer's first choice, and stop it so that it cannot exit."""
    await until(lambda: psutil.Process(engine.pid).children())
    (child,) = psutil.Process(engine.pid).children()
    await until(lambda: Path(f"/proc/{child.pid}/oom_score_adj").read_bytes() == b"1000\n")
    child.suspend()
    return child


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize("cause", ["no memory", "cancelled", "engine died", "node was killed"])
def test_abandoned_child_is_killed_without_the_help_of_the_engine(tmp_path, monkeypatch, cause):
    async def test():
        async with engines("valkey", tmp_path) as make:
            engine, _, client = await new_primary(make)
            await slow_down(client)
            set_available(monkeypatch, 400)
            fork = Fork(engine)
            child = await stopped_child(engine)
            parent = psutil.Process(engine.pid)
            parent.suspend()  # as during a long command
            if cause == "no memory":
                set_available(monkeypatch, 50)
            elif cause == "cancelled":
                fork.forks.cancel_dump()
            elif cause == "engine died":
                parent.kill()
            else:
                EngineProcess(engine.directory, engine.loop).prepare()  # as the next start does
            await until(lambda: has_ended(child))
            fork.forks.cancel_dump()

    run(test())


def test_failed_fork_names_the_overcommit_setting(tmp_path):
    with socket.socket() as unused, pytest.raises(EngineError, match=r"not fork.*vm\.overcommit_memory"):
        receive_rdb(unused, b"-ERR BGSAVE failed, replication can't continue\r\n", tmp_path / NAME, None)


def test_engine_that_has_no_data_yet_refuses_to_fork(tmp_path):
    async def test():
        async with engines("valkey", tmp_path) as make:
            engine, recorder = await make()
            await recorder.until_event("feed_requested", None)
            fork = Fork(engine)
            assert "NOMASTERLINK" in await fork.error()
            assert not fork.forked.done()

    run(test())


def set_available(monkeypatch, megabytes):
    monkeypatch.setattr(forks_module, "memory_pools", lambda: [MemoryPool("/box", 1000 * MB, megabytes * MB)])


def test_low_memory_pauses_the_feed_of_a_replica_until_the_fork_ends(tmp_path, monkeypatch):
    async def test():
        async with engines("valkey", tmp_path) as make:
            engine, recorder = await make()
            await feed_empty(engine, recorder)
            await digest_of(engine)
            await slow_down(Client(engine))
            set_available(monkeypatch, 400)
            fork = Fork(engine)
            await fork.forked
            assert not engine.feed_full_up()
            set_available(monkeypatch, 150)
            await until(engine.feed_full_up)
            recorder.log.clear()
            fork.forks.cancel_dump()
            await recorder.until_event("feed_drained")
            assert not engine.feed_full_up()

    run(test())


def test_exhausted_memory_abandons_the_fork_of_a_primary(tmp_path, monkeypatch):
    async def test():
        async with engines("valkey", tmp_path) as make:
            engine, _, client = await new_primary(make)
            await slow_down(client)
            set_available(monkeypatch, 400)
            fork = Fork(engine)
            await fork.forked
            assert fork.forks.has_memory_for_replay(200 * MB)
            assert not fork.forks.has_memory_for_replay(350 * MB)
            set_available(monkeypatch, 50)
            assert "copy-on-write: cgroup /box had only 50 MB left" in await fork.error()
            await until_nothing_is_left(engine)
            assert await client.call("SET", "a", 1) == b"OK"

    run(test())


@pytest.mark.parametrize("method", ["fork", "save", "encrypted save"])
def test_dump_stops_at_the_reserve_although_nobody_cancels_it(tmp_path, method):
    if method == "save" and sys.platform != "linux":
        pytest.skip("only Linux can limit the files of another process")

    def all_but_one_megabyte():
        return shutil.disk_usage(tmp_path).free - MB

    async def test():
        async with engines(KINDS[1], tmp_path) as make:
            keys = file_keys() if method == "encrypted save" else None
            engine, _, client = await new_primary(make, keys=keys)
            await client.call("CONFIG", "SET", "rdbcompression", "no")
            await client.call("DEBUG", "POPULATE", 100, "k", 200_000)
            engine.disk_reserve_bytes = all_but_one_megabyte if method == "save" else lambda: 1 << 60
            error = await (Fork(engine).error() if method == "fork" else dumped(engine, NAME))
            assert NO_SPACE in error
            await until_nothing_is_left(engine)
            assert not list(engine.directory.glob("*.rdb"))

    run(test())
