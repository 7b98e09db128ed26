"""Large keys, restores, exports and followers on real nodes, with each engine that is tested."""

import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.shard.routing.slots import key_slot
from tests.e2e.followers import follow, is_linked, stock_server
from tests.e2e.point_in_time import compact_log, pass_a_second, restored
from tests.rdb.samples import ENGINES, contents, fill, server_of
from tests.support.programs import azimuth, azimuth_json, refusal
from tests.support.running_cluster import RunningCluster
from tests.support.selection import needs_tool
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

VALUE = b"x" * 16_378  # engines encode this length differently
ENTRIES = [[b"1-1", [b"body", VALUE]], [b"1-2", [b"body", b"last"]]]


def binary_of(kind):
    return ENGINES[kind]() or pytest.skip(needs_tool(kind))


def add_entries(client, key):
    for entry_id, (field, value) in ENTRIES:
        client.xadd(key, {field: value}, id=entry_id)


def has_entries(client, key):
    return [[it, [b"body", fields[b"body"]]] for it, fields in client.xrange(key)] == ENTRIES


@pytest.mark.parametrize("kind", ENGINES)
@pytest.mark.feature("install")
def test_large_keys_move_with_all_their_state_while_they_are_written(make_cluster, kind):
    cluster, rng = make_cluster(shards=2, replicas=0, engine=binary_of(kind)), random.Random(1)
    with cluster.client(decode_responses=False) as client, ThreadPoolExecutor(1) as pool:

        def add(number, value):
            producer = ("IDMP", "producer", number) if kind == "redis8" else ()
            return client.execute_command("XADD", "{b}stream", *producer, "*", "body", value)

        for first in range(0, 100_000, 10_000):
            client.hset("{b}hash", mapping={f"field:{first + n}": n for n in range(10_000)})
        client.hexpire("{b}hash", 9000, "field:1")
        ids = [add(number, rng.randbytes(len(VALUE))) for number in range(400)]
        client.xgroup_create("{b}stream", "group", id="0")
        client.xreadgroup("group", "consumer", {"{b}stream": ">"}, count=5)

        def read():
            (group,) = client.xinfo_stream("{b}stream", full=True)["groups"]
            return group["consumers"], client.hlen("{b}hash"), client.hpexpiretime("{b}hash", "field:1")

        before = read()
        move = pool.submit(azimuth_json, cluster, "slots", "move", str(key_slot(b"b")), "--to", "0002")
        while not move.done() and len(ids) < 490:  # Redis remembers a producer's last 100 messages
            ids.append(add(len(ids), "more"))
            wait_until(lambda: move.done() or rng.random() < 0.3, "the next write is due")
        assert move.result()["moved"] == 1
        assert read() == before and client.xlen("{b}stream") == len(ids)
        if kind == "redis8":
            assert [add(number, "again") for number in range(399, len(ids))] == ids[399:]


@pytest.mark.parametrize(
    ("old", "new", "shards"),
    [("valkey90", "valkey", 1), ("valkey", "valkey90", 2), ("redis8", "redis8", 2)],
)
@pytest.mark.feature("install")
def test_snapshot_is_restored_on_another_engine(make_cluster, short_path, old, new, shards):
    source, store = make_cluster(replicas=0, engine=binary_of(old)), short_path / "store"
    with source.client(decode_responses=False) as client:
        add_entries(client, "events")
    azimuth(source, "snapshot", "create", "before", "--store", store)
    source.close()
    target = RunningCluster(Launcher(short_path / "new"))
    options = ("--shards", shards, "--replicas", 0, "--port", free_base_port(3, 2, DEFAULT_AZS))
    try:
        azimuth(
            target, "snapshot", "restore", "before", "--store", store, "--engine", binary_of(new), *options
        )
        with target.client(decode_responses=False) as client:
            assert has_entries(client, "events")
    finally:
        target.close()


def test_archive_of_valkey_9_0_is_restored_on_a_newer_engine(make_cluster, short_path):
    store = short_path / "store"
    source = make_cluster(plain=True, replicas=0, engine=binary_of("valkey90"))
    with redis.Redis(*source.addresses[0]) as client:
        add_entries(client, "in the base")
        compact_log(source, client)
        azimuth(source, "snapshot", "schedule", "--archive-days", 1, "--store", store)
        wait_until(lambda: any(store.rglob("*.base*")), "archiving begins")
        pass_a_second()
        client.restore("in the log", 0, client.dump("in the base"))
        then = pass_a_second()
    options = ("--engine", binary_of("valkey"), "--replicas", "0")
    with restored(short_path / "new", store, then, *options) as new, redis.Redis(*new.addresses[0]) as client:
        assert has_entries(client, "in the base") and has_entries(client, "in the log")


@pytest.mark.parametrize("kind", ["valkey90", "redis8"])
def test_engine_gets_payloads_and_imported_files_in_its_own_form(make_cluster, tmp_path, kind):
    cluster = make_cluster(plain=True, replicas=0, engine=binary_of(kind))
    source_kind = "valkey" if kind == "valkey90" else "redis7"
    with server_of(source_kind, tmp_path) as source, redis.Redis(*cluster.addresses[0]) as client:
        fill(source.client, source_kind)
        source.client.save()
        azimuth(cluster, "snapshot", "import", source.directory / "dump.rdb")
        client.restore("padded hash", 0, source.client.dump("padded hash"), replace=True)
        assert contents(client) == contents(source.client)


def test_exports_and_followers_get_the_form_that_they_read(make_cluster, short_path):
    cluster, old = make_cluster(plain=True, replicas=0, engine=binary_of("valkey")), binary_of("valkey90")
    with redis.Redis(*cluster.addresses[0]) as client:
        add_entries(client, "events")
        azimuth(cluster, "snapshot", "create", "one")
        export = ("snapshot", "export", "one", "--to", short_path / "rdb")
        assert "key 'events' has a value of 16,378" in refusal(cluster, *export)
        azimuth(cluster, *export, "--for", old)
        with stock_server(
            "--dir", str(short_path / "rdb"), "--dbfilename", "one-0001.rdb", binary=old
        ) as server:
            assert server.call(b"XRANGE", b"events", b"-", b"+") == ENTRIES

        with stock_server(binary=old) as server:
            follow(server, cluster, cluster.primary())
            wait_until(lambda: is_linked(server), "the link is up")
            client.restore("copy", 0, client.dump("events"))
            wait_until(lambda: server.call(b"EXISTS", b"copy") == 1, "a new copy has brought the key")
            assert [server.call(b"XRANGE", key, b"-", b"+") for key in (b"events", b"copy")] == [ENTRIES] * 2


def test_redis_8_8_follows_data_whose_form_matters(make_cluster):
    cluster = make_cluster(plain=True, replicas=0, engine=binary_of("valkey"))
    with redis.Redis(*cluster.addresses[0]) as client, stock_server(binary=binary_of("redis8")) as server:
        add_entries(client, "events")
        follow(server, cluster, cluster.primary())
        wait_until(lambda: is_linked(server), "the link is up")
        assert server.call(b"XRANGE", b"events", b"-", b"+") == ENTRIES

        client.restore("copy", 0, client.dump("events"))
        log = Path(server.call(b"CONFIG", b"GET", b"dir")[1].decode()) / "log"
        wait_until(lambda: b"repl-diskless-load swapdb" in log.read_bytes(), "a second copy is refused")
        assert server.call(b"KEYS", b"*") == [b"events"]
        server.call(b"CONFIG", b"SET", b"repl-diskless-load", b"swapdb")
        wait_until(lambda: server.call(b"EXISTS", b"copy") == 1, "the key has arrived")
        assert [server.call(b"XRANGE", key, b"-", b"+") for key in (b"events", b"copy")] == [ENTRIES] * 2
