"""Modules' values that exceed one command go from a snapshot to a real engine and its replica."""

import random
from contextlib import contextmanager
from pathlib import Path

import pytest
import redis

from azimuth.cluster.rdb import exact_copy
from azimuth.cluster.rdb.exact_copy import RESTORE_STAGED, STAGE, ExactReader
from azimuth.cluster.slot_moves import pieces
from azimuth.cluster.slot_moves.effects import outside_pieces
from azimuth.cluster.slot_moves.pieces import engine_commands
from tests.support import modules
from tests.support.source_servers import source_server
from tests.support.stock_engine import valkey_binary
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.process, modules.needs_modules]

LIMIT_BYTES = 1 << 20  # the lowest limit on strings that the engine accepts


@contextmanager
def primary_and_replica(json_module):
    options = ("--loadmodule", modules.BLOOM, "--loadmodule", json_module, "--enable-debug-command", "yes")
    options += ("--proto-max-bulk-len", str(LIMIT_BYTES), "--rdbcompression", "no")
    with (
        source_server(valkey_binary(), *options, "--repl-diskless-sync", "no") as primary,
        source_server(valkey_binary(), *options, "--replicaof", "127.0.0.1", str(primary.port)) as replica,
    ):
        wait_until(lambda: replica.client.info()["master_link_status"] == "up", "the replica's copy")
        yield primary.client, replica.client


@pytest.fixture(autouse=True)
def _low_limits(monkeypatch):
    monkeypatch.setattr(exact_copy, "PAYLOAD_BYTES_MAX", LIMIT_BYTES)
    monkeypatch.setattr(pieces, "VALUE_BYTES_MAX", LIMIT_BYTES)


def snapshot_commands(client):
    client.save()
    data = Path(client.config_get("dir")["dir"], "dump.rdb").read_bytes()
    reader = ExactReader(lambda key: True, lambda key: (b"IDLETIME", b"5000"), restore_bytes_max=0)
    while not reader.is_complete:
        for event in reader.feed(data[reader.position : reader.position + 100_003]):
            yield from map(tuple, event.commands)


def execute(client, write):
    """Execute a piece with one write, and return the number of bytes that it adds to the replication
    stream."""
    before, pipeline = client.role()[1], client.pipeline(transaction=False)
    pipeline.response_callbacks = {}
    for command in engine_commands([write]):
        pipeline.execute_command(*command)
    pipeline.execute()
    return client.role()[1] - before


def wait_for_replica(primary, replica):
    primary.set("end", 1)
    wait_until(lambda: replica.exists("end"), "the replica's last write")
    assert replica.info()["unexpected_error_replies"] == 0 and primary.info()["sync_full"] == 1


@pytest.mark.parametrize(
    "json_module",
    [modules.JSON, pytest.param(modules.VALKEY_JSON, marks=[modules.needs_valkey_json, pytest.mark.nightly])],
    ids=["RedisJSON", "valkey-json"],
)
def test_values_above_the_limit_reach_a_replica_in_small_writes(json_module):
    with primary_and_replica(json_module) as (primary, replica):
        run = primary.execute_command
        run("BF.INSERT", "bloom", "CAPACITY", 1_000_000, "ITEMS", *range(100))
        run("CF.INSERT", "cuckoo", "CAPACITY", 2_000_000, "ITEMS", *range(100))
        run("CMS.INITBYDIM", "sketch", 200_000, 2)
        run("CMS.INCRBY", "sketch", "item", 7)
        run("TOPK.RESERVE", "top", 3, 100_000, 2, 0.9)
        run("JSON.SET", "document", "$", "[]")
        for _ in range(3):
            run("JSON.ARRAPPEND", "document", "$", f'"{random.randbytes(250_000).hex()}"')
        run("JSON.SET", "small", "$", "[1]")
        expected = {key: primary.dump(key) for key in primary.scan_iter()}
        writes = list(snapshot_commands(primary))
        assert {write[1] for write in writes if write[0] == RESTORE_STAGED} == expected.keys() - {b"small"}
        primary.mset(dict.fromkeys(expected, "replaced"))
        assert max(execute(primary, write) for write in writes) < LIMIT_BYTES // 2
        wait_for_replica(primary, replica)
        expected.pop(b"top")  # its payload contains pointers
        for client in (primary, replica):
            assert all(client.object("idletime", key) >= 5000 for key in expected)
            assert [key for key in expected if client.dump(key) != expected[key]] == []
            assert client.type("top") == b"TopK-TYPE"
        with pytest.raises(redis.ResponseError, match="maximum allowed size"):
            primary.setrange("string", LIMIT_BYTES, "x")


@pytest.mark.nightly
def test_payload_that_the_primary_rejects_is_deleted_without_an_error_at_the_replica():
    with primary_and_replica(modules.JSON) as (primary, replica):
        execute(primary, (STAGE, b"damaged", b"not a payload"))
        for key in (b"damaged", b"flushed"):
            with pytest.raises(redis.ResponseError, match="checksum"):
                execute(primary, (RESTORE_STAGED, key))
        wait_for_replica(primary, replica)
        assert primary.keys() == replica.keys() == [b"end"]


def test_logged_script_does_not_count_as_a_write_of_a_client():
    _, (_, _, *logged) = engine_commands([(RESTORE_STAGED, b"key")])
    assert list(outside_pieces([logged, [b"DEL", b"key"]])) == [[b"DEL", b"key"]]
