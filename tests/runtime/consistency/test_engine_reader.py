"""The consistency check reads from the engine without blocking the event loop, and retries failed reads."""

import asyncio
import socket
from unittest.mock import AsyncMock, Mock

import pytest
import uvloop

from azimuth.cluster.runtime.consistency.compare import FOR_EACH
from azimuth.cluster.runtime.consistency.engine_reads import (
    MGET_KEYS_MAX,
    WRITE_BYTES,
    EngineReader,
    ReadFailed,
)
from azimuth.cluster.runtime.valkey.connections import command
from tests.support.stock_engine import stock_engine, valkey_binary

COMMANDS = [(b"MEMORY", b"USAGE", b"%d" % number + bytes(WRITE_BYTES)) for number in range(3)]


def open_writer(**methods):
    return Mock(is_closing=lambda: False, **{"drain": AsyncMock(), **methods})


async def test_other_work_runs_between_the_parts_of_a_large_batch():
    events, reader = [], asyncio.StreamReader()
    reader.feed_data(b":1\r\n:2\r\n:3\r\n")

    def write(data):
        events.append(data)
        asyncio.get_running_loop().call_soon(events.append, "other work")

    assert await EngineReader(reader, open_writer(write=write)).pipeline(COMMANDS) == [1, 2, 3]
    first, second, third = (command(*words) for words in COMMANDS)
    assert events[:5] == [first, "other work", second, "other work", third]


async def test_concurrent_reads_get_their_own_replies():
    replies = asyncio.StreamReader()
    reader = EngineReader(replies, open_writer())
    reads = asyncio.gather(reader.pipeline(COMMANDS), reader.pipeline([(b"DBSIZE",)]))
    asyncio.get_running_loop().call_later(0, replies.feed_data, b":1\r\n:0\r\n$-1\r\n:4\r\n")
    assert await reads == [[1, 0, None], [4]]


@pytest.mark.process
async def test_command_for_each_key_has_one_list_of_replies_also_in_a_transaction():
    keys = [b"", b"%d$0\r\n", *(b"%d" % number for number in range(40))]
    commands = [(FOR_EACH, b"STRLEN", *keys), (b"DBSIZE",), (FOR_EACH, b"OBJECT ENCODING", keys[1])]
    with stock_engine(valkey_binary()) as engine:
        reader = EngineReader(*await asyncio.open_unix_connection(engine._path))
        await reader.pipeline([(b"SET", key, b"v" + key) for key in keys])
        expected = [[len(key) + 1 for key in keys], len(keys), [b"embstr"]]
        assert await reader.read(0, commands) == expected
        assert (await reader.read_as_primary(0, commands))[1] == expected


@pytest.mark.process
async def test_long_mget_is_split_and_has_one_list_of_replies_also_in_a_transaction():
    keys = [b"%d" % number for number in range(2 * MGET_KEYS_MAX + 1)]
    commands = [(b"MGET", *keys), (b"DBSIZE",), (b"MGET", b"absent", keys[0])]
    with stock_engine(valkey_binary()) as engine:
        reader = EngineReader(*await asyncio.open_unix_connection(engine._path))
        await reader.pipeline([(b"SET", key, key) for key in keys])
        expected = [keys, len(keys), [None, keys[0]]]
        assert await reader.read(0, commands) == expected
        assert b"cmdstat_mget:calls=4," in (await reader.read(0, [(b"INFO", b"commandstats")]))[0]
        assert (await reader.read_as_primary(0, commands))[1] == expected


async def test_engine_that_stops_during_a_large_batch_fails_the_read():
    writer = open_writer(drain=AsyncMock(side_effect=ConnectionResetError))
    with pytest.raises(ReadFailed, match="has stopped"):
        await EngineReader(asyncio.StreamReader(), writer).pipeline(COMMANDS)


@pytest.mark.parametrize("error", [b"BUSY", b"LOADING"])
async def test_retry_gets_no_reply_of_the_failed_read(error):
    replies = asyncio.StreamReader()
    replies.feed_data(b"+OK\r\n-%s now\r\n+old\r\n+OK\r\n+list\r\n+set\r\n" % error)
    reader, commands = EngineReader(replies, open_writer()), [(b"TYPE", b"a"), (b"TYPE", b"b")]
    with pytest.raises(ReadFailed, match="long script"):
        await reader.read(0, commands)
    assert await reader.read(0, commands) == [b"list", b"set"]


def test_retry_after_the_engine_has_stopped_fails_the_read():
    async def read_twice():
        ours, engine = socket.socketpair()
        reader = EngineReader(*await asyncio.open_unix_connection(sock=ours))
        engine.close()
        for _ in range(2):
            with pytest.raises(ReadFailed, match="has stopped"):
                await reader.pipeline(COMMANDS)

    uvloop.run(read_twice())
