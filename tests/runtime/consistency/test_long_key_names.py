"""The consistency check sends a batch of long key names without blocking the node's event loop."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from azimuth.cluster.runtime.consistency.engine_reads import WRITE_BYTES, EngineReader, ReadFailed
from azimuth.cluster.runtime.valkey.connections import command

COMMANDS = [(b"MEMORY", b"USAGE", b"%d" % number + bytes(WRITE_BYTES)) for number in range(3)]


async def test_other_work_runs_between_the_parts_of_a_large_batch():
    events, reader = [], asyncio.StreamReader()
    reader.feed_data(b":1\r\n:2\r\n:3\r\n")

    def write(data):
        events.append(data)
        asyncio.get_running_loop().call_soon(events.append, "other work")

    assert await EngineReader(reader, Mock(write=write, drain=AsyncMock())).pipeline(COMMANDS) == [1, 2, 3]
    first, second, third = (command(*words) for words in COMMANDS)
    assert events[:5] == [first, "other work", second, "other work", third]


async def test_engine_that_stops_during_a_large_batch_fails_the_read():
    writer = Mock(drain=AsyncMock(side_effect=ConnectionResetError))
    with pytest.raises(ReadFailed, match="has stopped"):
        await EngineReader(asyncio.StreamReader(), writer).pipeline(COMMANDS)
