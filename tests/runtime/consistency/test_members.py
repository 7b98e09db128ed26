"""Tests of the exchange between a primary and a replica during one read of the consistency check."""

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock, MagicMock

import msgpack
import pytest

from azimuth.cluster.runtime.consistency import members
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.version import VERSION


def node_that_is(serving):
    state = {"replica.serving": serving, "raft.term": 1, "shard_version.lowest": VERSION}
    return MagicMock(**state, **{"settings.raft.round_trip_ms": 0})


class ReplicaCall:
    """A `ReadAtOffset` call that runs the replica's side in memory."""

    def __init__(self, timeout):
        self.requests = asyncio.Queue()
        self.result = None

    async def exchange(self, request):
        if self.result is not None:
            self.requests.put_nowait(request)
            return (await self.result).replies
        replica, added_s = node_that_is(Serving.REPLICA), request.added_ms / 1000
        replies = members.serve_reads(replica, MagicMock(), self.requests.get, added_s)
        await anext(replies)
        self.result = asyncio.ensure_future(anext(replies))
        return b""

    def cancel(self):
        self.result.cancel()


def test_replica_is_compared_although_the_read_of_the_primary_exceeds_its_usual_pause(monkeypatch):
    async def read_slowly(database, commands):
        await asyncio.sleep(0.05)
        return 0, [b"value"]

    replica_reader = AsyncMock(**{"read.return_value": [b"value"]})
    monkeypatch.setattr(members, "PAUSE_S_MAX", 0.01)
    monkeypatch.setattr(members, "SLOW_READ_FACTOR", 1000)
    monkeypatch.setattr(members, "connect", lambda engine: nullcontext(replica_reader))
    monkeypatch.setattr(members, "refresh_in_handler", lambda node: None)
    monkeypatch.setattr(members, "_open_channel", lambda spec, identity: None)
    monkeypatch.setattr(members, "_make_stub", lambda channel: MagicMock(ReadAtOffset=ReplicaCall))
    monkeypatch.setattr(members, "_exchange", ReplicaCall.exchange)
    primary = node_that_is(Serving.PRIMARY)
    primary.settings.raft.round_trip_ms = 10_000  # so that only the replica's timeout is short
    shard = members.ShardMembers(
        primary, MagicMock(read_as_primary=read_slowly), [MagicMock(id="replica")], None,
        lock=asyncio.Lock(), mismatches=list, throttle=AsyncMock(), retry_for_s=0,
        reads_during_client_pause=True,
    )  # fmt: skip
    readings = asyncio.run(shard.read_all(0, [(b"GETRANGE", b"key", b"0", b"-1")]))
    assert readings.replicas == {"replica": [b"value"]} and not shard.skipped


@pytest.mark.parametrize("reads_during_client_pause", [False, True])
def test_client_pause_that_begins_just_before_a_read_delays_only_the_background_check(
    monkeypatch, reads_during_client_pause
):
    primary, reads = node_that_is(Serving.PRIMARY), []

    async def pause_clients_once(call, request):
        primary.clients.is_paused = not throttle.await_count
        return msgpack.packb([b"value"])

    async def read(database, commands):
        reads.append(primary.clients.is_paused)
        return 0, [b"value"]

    throttle = AsyncMock()
    monkeypatch.setattr(members, "RETRY_S", 0)
    monkeypatch.setattr(members, "_open_channel", lambda spec, identity: None)
    monkeypatch.setattr(members, "_make_stub", lambda channel: MagicMock())
    monkeypatch.setattr(members, "_exchange", pause_clients_once)
    shard = members.ShardMembers(
        primary, MagicMock(read_as_primary=read), [MagicMock(id="replica")], None, lock=asyncio.Lock(),
        mismatches=list, throttle=throttle, retry_for_s=600,
        reads_during_client_pause=reads_during_client_pause,
    )  # fmt: skip
    readings = asyncio.run(shard.read_all(0, [(b"GETRANGE", b"key", b"0", b"-1")]))
    assert reads == [reads_during_client_pause]
    assert readings.replicas == {"replica": [b"value"]}
